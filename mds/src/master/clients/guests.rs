//! Guests that have lost their disks or wait for them, as the disk daemons report them. These reports need no session,
//! because a fenced host gets none.

use crate::server::{Context, Requester};
use crate::state::Refusal;
use shards::{Timestamp, plural};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;
use wire::mds_api::{GuestReport, MAX_ATTACHMENTS, MAX_HOST_NAME_BYTES, VolumeReply, is_host_name};
use wire::{FileId, Status};

/// Daemons repeat their reports every second.
const REPORT_LASTS: Duration = Duration::from_secs(5);
/// A daemon that runs has reported so long after its host's fence has begun, or after an election.
pub const GUESTS_REPORTED_AFTER: Duration = Duration::from_secs(3);
/// Senders choose their own names.
const MAX_REPORTS: usize = 4096;

/// The host in lower case, the daemon, and its address. So no report replaces one from another machine.
type Source = (String, String, Option<IpAddr>);

#[derive(Default)]
pub struct GuestReports(BTreeMap<Source, (Timestamp, GuestReport)>);

impl GuestReports {
    pub fn report(
        &mut self,
        requester: Requester,
        mut report: GuestReport,
        cx: &Context<'_>,
    ) -> Result<VolumeReply, Refusal> {
        if !is_host_name(&report.host) || report.daemon.len() > MAX_HOST_NAME_BYTES {
            let detail = format!("the names of a host and a daemon have at most {MAX_HOST_NAME_BYTES} bytes");
            return Err(Refusal { status: Status::InvalidArgument, detail });
        }
        let sender = cx.net.sender(requester.conn);
        for files in [&mut report.lost, &mut report.waiting] {
            files.truncate(MAX_ATTACHMENTS);
            files.retain(|file| sender.sees(cx.state, *file));
            files.shrink_to_fit();
        }
        let is_fenced = cx.state.leases().fences().of(&report.host).is_some();
        let address = cx.net.addr_of(requester.conn).map(|addr| addr.ip());
        let source = (report.host.to_ascii_lowercase(), report.daemon.clone(), address);
        if self.0.len() < MAX_REPORTS || self.0.contains_key(&source) {
            self.0.insert(source, (cx.now(), report));
        }
        Ok(VolumeReply::GuestsNoted { is_fenced })
    }

    pub fn expire(&mut self, now: Timestamp) {
        self.0.retain(|_, (at, _)| now.since(*at) < REPORT_LASTS);
    }

    fn all(&self) -> impl Iterator<Item = &GuestReport> {
        self.0.values().map(|(_, report)| report)
    }

    fn of_host(&self, host: &str) -> impl Iterator<Item = &GuestReport> {
        let host = host.to_ascii_lowercase();
        let rest = self.0.range((host.clone(), String::new(), None)..);
        rest.take_while(move |((its, ..), _)| *its == host).map(|(_, (_, report))| report)
    }

    pub fn has_report(&self, host: &str, daemon: &str) -> bool {
        self.of_host(host).any(|report| report.daemon == daemon)
    }

    /// Each disk with its guest's host.
    pub fn lost(&self) -> impl Iterator<Item = (FileId, &str)> {
        self.all().flat_map(|report| report.lost.iter().map(|file| (*file, &*report.host)))
    }

    pub fn waiting(&self) -> impl Iterator<Item = (FileId, &str)> {
        self.all().flat_map(|report| report.waiting.iter().map(|file| (*file, &*report.host)))
    }

    /// Refuses to unfence a host on which old guests run. The role `fence` may not learn their paths.
    pub fn check_none_lost(&self, host: &str) -> Result<(), Refusal> {
        let count: usize = self.of_host(host).map(|report| report.lost.len()).sum();
        if count == 0 {
            return Ok(());
        }
        let detail = format!(
            "old guests still run on {host}, and have lost {}: end them ('pstorage volume guest-status' lists the disks \
             there), or add --force",
            plural(count as u64, "disk")
        );
        // A command repeats such a request for some seconds, in which the end of a guest is reported.
        Err(Refusal { status: Status::FileBusy, detail })
    }
}
