//! `ETC/iscsi/config`: where the cluster has the records, and the prefix of target names. The same on all hosts.

use crate::{Error, Result};
use shards::input::{self, Line, TextFile};
use std::path::Path;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Settings {
    /// Directory in the cluster.
    pub root: String,
    pub iqn_prefix: String,
}

impl Default for Settings {
    fn default() -> Self {
        Settings { root: "/iscsi".into(), iqn_prefix: "iqn.2026-11.local.pstorage".into() }
    }
}

pub fn load(etc: &Path) -> Result<Settings> {
    let path = etc.join("iscsi").join("config");
    TextFile::read_or_empty(&path).map_err(String::from).and_then(|file| parse(&file)).map_err(Error::Refused)
}

fn parse(file: &TextFile) -> std::result::Result<Settings, String> {
    let mut settings = Settings::default();
    file.settings(Line::shell_content, |key, value| {
        match key {
            "iscsi_root" => settings.root = value.into(),
            "iqn_prefix" => settings.iqn_prefix = value.into(),
            other => {
                return Err(format!(
                    "'{}' is not known: ISCSI_ROOT and IQN_PREFIX are",
                    input::excerpt(other)
                ));
            }
        }
        Ok(())
    })?;
    crate::legacy::warn_of_other_root(file, &settings.root);
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> std::result::Result<Settings, String> {
        super::parse(&TextFile::from_text("config", text))
    }

    #[test]
    fn an_edited_file_reads_the_same() {
        let read =
            parse("\u{feff}iscsi_root='/san#1' # ours\rIQN_PREFIX\u{a0}= iqn.2020-01.org.x # too\r").unwrap();
        assert_eq!(read, Settings { root: "/san#1".into(), iqn_prefix: "iqn.2020-01.org.x".into() });
        assert!(parse("\nROOT=1").unwrap_err().starts_with("config: line 2: "));
    }

    #[test]
    fn settings_have_defaults() {
        let read = parse("# ours\nISCSI_ROOT = \"/san\"\n\nIQN_PREFIX=iqn.2020-01.org.x\n").unwrap();
        assert_eq!(read, Settings { root: "/san".into(), iqn_prefix: "iqn.2020-01.org.x".into() });
        assert_eq!(parse("").unwrap(), Settings::default());
        assert!(parse("ROOT=1").unwrap_err().contains("ISCSI_ROOT"));
        assert_eq!(load(Path::new("/nonexistent")).unwrap(), Settings::default());
    }
}
