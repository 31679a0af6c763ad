//! The cluster's license: loaded, watched, reported. An expired one only stops new chunks (`wire::license`).

use crate::master::servers::Servers;
use crate::server::Context;
use shards::Timestamp;
use std::time::Duration;
use wire::license::{LicenseStatus, SignedLicense};
use wire::mds_api::{LicenseInfo, Severity};

/// A licence that expires while this master watches it is tolerated for this long: the clock may have jumped ahead.
const CLOCK_DOUBTED: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub struct LicenseWatch {
    status: LicenseStatus,
    /// The last license seen valid, and when that was.
    held: (Option<SignedLicense>, Timestamp),
}

impl LicenseWatch {
    pub fn status(&self) -> LicenseStatus {
        self.status
    }

    /// Whether new chunks may be created.
    pub fn lets_grow(&self) -> bool {
        self.status.lets_grow()
    }

    fn judge(&self, servers: Servers<'_>, wall_ms: u64) -> LicenseInfo {
        let used_bytes = servers.fs_stat().used_bytes;
        let license = servers.state.cluster().license().cloned();
        // The status of another license says nothing of this one.
        let before = if self.held.0 == license { self.status } else { LicenseStatus::Free };
        let status = license
            .as_ref()
            .map_or(LicenseStatus::Free, |l| l.license.status_after(before, wall_ms / 1000, used_bytes));
        LicenseInfo { status, license, used_bytes }
    }

    pub fn info(&self, servers: Servers<'_>, wall_ms: u64) -> LicenseInfo {
        let mut info = self.judge(servers, wall_ms);
        // The same status as in `stat` (see `watch`).
        if info.status == LicenseStatus::Expired && self.status == LicenseStatus::Graced {
            info.status = LicenseStatus::Graced;
        }
        info
    }

    /// Updates the status of the licence, and logs when it gets worse or recovers.
    pub fn watch(&mut self, servers: Servers<'_>, cx: &mut Context<'_>) {
        let mut status = match cx.state.cluster().license() {
            None => LicenseStatus::Free,
            Some(_) => self.judge(servers, cx.wall_ms()).status,
        };
        let now = cx.now();
        let (held, at) = &self.held;
        if status != LicenseStatus::Expired {
            self.held = (cx.state.cluster().license().cloned(), now);
        } else if held.as_ref() == cx.state.cluster().license() && now.since(*at) < CLOCK_DOUBTED {
            status = LicenseStatus::Graced;
        }
        let before = std::mem::replace(&mut self.status, status);
        if before == status || (status.is_well() && before.is_well()) {
            return;
        }
        let severity = match status {
            _ if status.is_well() => Severity::Info,
            LicenseStatus::Graced => Severity::Warn,
            _ => Severity::Err,
        };
        cx.log_event("MDS", severity, format!("The license is {}", status.explained()));
    }
}

/// The license in a text, if this cluster accepts it.
pub fn verify(text: &str, cx: &Context<'_>) -> Result<SignedLicense, String> {
    let signed = SignedLicense::parse(text).map_err(|why| format!("this is not a valid license: {why}"))?;
    if !cx.config.license_makers.contains(&signed.maker) {
        return Err(format!(
            "this license was signed by an unknown issuer, with key {}. If that is your software provider, \
                 add the key to ETC/license-makers on the hosts of the metadata servers, and restart these one by one",
            shards::text::hex(&signed.maker)
        ));
    }
    let (cluster, mine) = (&signed.license.cluster, &cx.config.control.cluster);
    if !cluster.is_empty() && cluster != mine {
        return Err(format!("this license is for cluster '{cluster}', not for '{mine}'"));
    }
    Ok(signed)
}
