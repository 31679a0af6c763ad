//! The drives of a chunk server, as it reports them and as the cluster remembers them.

use rkyv::{Archive, Deserialize, Serialize};

/// Servers in one answer to [`crate::mds_api::MdsRequest::Drives`].
pub const MAX_SERVERS_PER_PAGE: usize = 256;
const MAX_DIR_BYTES: usize = 1024;
const MAX_TEXT_BYTES: usize = 200;
const MAX_WARNINGS: usize = 8;

/// A directory, and the hardware below it. What is not known is empty. Several drives below one directory, as with RAID,
/// are listed with commas between them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct Drive {
    pub dir: String,
    /// Such as `/dev/sdb`, when the server last ran.
    pub device: String,
    pub model: String,
    pub serial: String,
    /// `None`: SMART was not read.
    pub smart_warnings: Option<Vec<String>>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct ServerDrives {
    #[serde(flatten)]
    pub data: Drive,
    /// If the journals are in a directory of their own.
    pub journal: Option<Drive>,
}

impl Drive {
    pub fn warnings(&self) -> &[String] {
        self.smart_warnings.as_deref().unwrap_or_default()
    }

    /// Device, model and serial number, for people.
    pub fn hardware(&self) -> String {
        let serial = if self.serial.is_empty() { String::new() } else { format!("serial {}", self.serial) };
        let known = [&self.device, &self.model, &serial].into_iter().filter(|text| !text.is_empty());
        known.map(String::as_str).collect::<Vec<_>>().join(", ")
    }

    fn truncate(&mut self) {
        let cut = |text: &mut String, bytes: usize| text.truncate(text.floor_char_boundary(bytes));
        cut(&mut self.dir, MAX_DIR_BYTES);
        self.smart_warnings.iter_mut().for_each(|warnings| warnings.truncate(MAX_WARNINGS));
        let names = [&mut self.device, &mut self.model, &mut self.serial];
        names
            .into_iter()
            .chain(self.smart_warnings.iter_mut().flatten())
            .for_each(|text| cut(text, MAX_TEXT_BYTES));
    }

    fn keep_warnings(&mut self, known: &Drive) {
        // Behind some controllers only SMART tells the serial number.
        let is_same =
            if self.serial.is_empty() { self.dir == known.dir } else { self.serial == known.serial };
        if self.smart_warnings.is_none() && is_same {
            self.serial.clone_from(&known.serial);
            self.smart_warnings.clone_from(&known.smart_warnings);
        }
    }
}

impl std::fmt::Display for Drive {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &*self.hardware() {
            "" => f.write_str(&self.dir),
            hardware => write!(f, "{} ({hardware})", self.dir),
        }
    }
}

impl ServerDrives {
    pub fn all(&self) -> impl Iterator<Item = &Drive> {
        std::iter::once(&self.data).chain(&self.journal)
    }

    /// What the cluster remembers after this report. A drive keeps its warnings while SMART can't be read: after a start,
    /// and when it fails so badly that it no longer answers.
    pub fn merged_with(mut self, known: Option<&ServerDrives>) -> ServerDrives {
        for drive in std::iter::once(&mut self.data).chain(&mut self.journal) {
            drive.truncate();
            known.into_iter().flat_map(ServerDrives::all).for_each(|known| drive.keep_warnings(known));
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(serial: &str, smart_warnings: Option<Vec<String>>) -> ServerDrives {
        let data = Drive { dir: "/cs".into(), serial: serial.into(), smart_warnings, ..Drive::default() };
        ServerDrives { data, journal: None }
    }

    #[test]
    fn warnings_stay_with_their_drive_until_smart_says_otherwise() {
        let failing = report("A", Some(vec!["failed".into()]));
        let after = |new: ServerDrives| new.merged_with(Some(&failing)).data.warnings().len();
        assert_eq!([report("A", None), report("A", Some(vec![])), report("B", None)].map(after), [1, 0, 0]);
        assert_eq!(report("", None).merged_with(Some(&failing)), failing);
    }

    #[test]
    fn a_page_of_the_largest_reports_fits_into_a_frame() {
        let long = "€".repeat(5000);
        let [dir, device, model, serial] = [(); 4].map(|()| long.clone());
        let data = Drive { dir, device, model, serial, smart_warnings: Some(vec![long; 100]) };
        let largest = ServerDrives { journal: Some(data.clone()), data }.merged_with(None);
        let page = crate::mds_api::MdsReply::Drives(vec![(crate::CsId(1), largest); MAX_SERVERS_PER_PAGE]);
        assert!(encode!(&page).len() < crate::frame::MAX_META_BYTES);
    }
}
