//! The cluster's licence: loaded, watched, reported. An expired one only stops new chunks (`wire::license`).

use crate::server::Server;
use crate::state::{Command, Op};
use shards::{ConnId, Io};
use std::time::Duration;
use wire::license::{LicenseStatus, SignedLicense};
use wire::mds_api::{LicenseInfo, MdsReply, Severity};
use wire::{ClientId, Head, Status};

/// A licence that expires while this master watches it is tolerated for this long: the clock may have jumped ahead.
const CLOCK_DOUBTED: Duration = Duration::from_secs(3600);

impl Server {
    pub(crate) fn load_license(
        &mut self,
        conn: ConnId,
        head: Head,
        text: &str,
        renew: bool,
        io: &mut dyn Io,
    ) {
        match self.believed(text) {
            Ok(license) => {
                let op = Op::LoadLicense { license: Box::new(license), renew };
                let (client, request) = (ClientId(0), head.request);
                let command = Command::Client { client, request, time_ms: io.wall_ms(), op };
                self.mutate(conn, head, &command, io);
            }
            Err(detail) => self.refuse(conn, head, Status::InvalidArgument, detail, io),
        }
    }

    fn believed(&self, text: &str) -> Result<SignedLicense, String> {
        let signed =
            SignedLicense::parse(text).map_err(|why| format!("this is not a valid license: {why}"))?;
        if !self.config.license_makers.contains(&signed.maker) {
            return Err(format!(
                "this license was signed by an unknown issuer, with key {}. If that is your software provider, \
                 add the key to ETC/license-makers on the hosts of the metadata servers, and restart these one by one",
                shards::text::hex(&signed.maker)
            ));
        }
        let (cluster, mine) = (&signed.license.cluster, &self.config.control.cluster);
        if !cluster.is_empty() && cluster != mine {
            return Err(format!("this license is for cluster '{cluster}', not for '{mine}'"));
        }
        Ok(signed)
    }

    fn license_info(&self, io: &mut dyn Io) -> LicenseInfo {
        let used_bytes = self.fs_stat(io.now()).used_bytes;
        let license = self.state.license().cloned();
        // The status of another licence says nothing of this one.
        let same = self.master.as_ref().filter(|m| m.license_held.0 == license);
        let before = same.map_or(LicenseStatus::Free, |m| m.license);
        let status = license
            .as_ref()
            .map_or(LicenseStatus::Free, |l| l.license.status_after(before, io.wall_ms() / 1000, used_bytes));
        LicenseInfo { status, license, used_bytes }
    }

    pub(crate) fn get_license(&self, io: &mut dyn Io) -> MdsReply {
        let mut info = self.license_info(io);
        // The same status as in `stat` (see `watch_license`).
        let is_graced = self.master.as_ref().is_some_and(|m| m.license == LicenseStatus::Graced);
        if info.status == LicenseStatus::Expired && is_graced {
            info.status = LicenseStatus::Graced;
        }
        MdsReply::License(Box::new(info))
    }

    /// Updates the status of the licence, and logs when it gets worse or recovers.
    pub(crate) fn watch_license(&mut self, io: &mut dyn Io) {
        let mut status = match self.state.license() {
            None => LicenseStatus::Free,
            Some(_) => self.license_info(io).status,
        };
        let now = io.now();
        let Some(master) = &mut self.master else { return };
        let (held, at) = &master.license_held;
        if status != LicenseStatus::Expired {
            master.license_held = (self.state.license().cloned(), now);
        } else if held.as_ref() == self.state.license() && now.since(*at) < CLOCK_DOUBTED {
            status = LicenseStatus::Graced;
        }
        let before = std::mem::replace(&mut master.license, status);
        if before == status || (status.is_well() && before.is_well()) {
            return;
        }
        let severity = match status {
            _ if status.is_well() => Severity::Info,
            LicenseStatus::Graced => Severity::Warn,
            _ => Severity::Err,
        };
        self.log_event("MDS", severity, format!("The license is {}", status.explained()), io);
    }
}
