//! The attached disks, as their daemons report them, and the resizes that wait for a daemon's next report.

use super::guests::GuestReports;
use super::hosts::DaemonExports;
use crate::server::{Context, Requester};
use crate::state::{Refusal, State, queries};
use shards::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;
use wire::mds_api::{
    AttachedVolume, MAX_ATTACHMENTS, MAX_SLOW_REQUESTS, MAX_VOLUME_TEXT_BYTES, MdsReply, VolumeReply,
    VolumeReport, VolumeRequest, VolumeResize,
};
use wire::{ClientId, FileId, Status};

/// Daemons report every second.
const REPORT_LASTS: Duration = Duration::from_secs(5);
/// A new master has heard from all daemons after this time.
pub const ALL_REPORTED_AFTER: Duration = Duration::from_millis(2500);
/// With the longest paths, a page takes half a frame.
const VOLUMES_PER_PAGE: usize = 256;

#[derive(Default)]
pub struct Volumes {
    daemons: BTreeMap<ClientId, Daemon>,
    exports: DaemonExports,
    /// With the time of the last report.
    quarantined: BTreeMap<ClientId, (Timestamp, Vec<FileId>)>,
    pub guests: GuestReports,
}

struct Daemon {
    reported_at: Timestamp,
    /// Sorted by their files.
    volumes: Vec<VolumeReport>,
    resizes: BTreeMap<FileId, VolumeResize>,
}

impl Volumes {
    pub fn on_request(&mut self, requester: Requester, request: VolumeRequest, cx: &mut Context<'_>) {
        let reply = match request {
            VolumeRequest::Report { client, mut volumes, writable } => {
                let sender = cx.net.sender(requester.conn);
                let is_seen =
                    |file: &FileId| cx.state.leases().session_exists(client) && sender.sees(cx.state, *file);
                volumes.truncate(MAX_ATTACHMENTS);
                volumes.retain(|volume| is_seen(&volume.file));
                if !sender.is_read_only() {
                    self.exports
                        .report(client, writable.into_iter().take(MAX_ATTACHMENTS).filter(is_seen).collect());
                }
                Ok(VolumeReply::Resizes(self.report(client, volumes, cx.now())))
            }
            VolumeRequest::Quarantined { client, mut files } => {
                files.truncate(MAX_ATTACHMENTS);
                files.retain(|file| cx.net.sender(requester.conn).sees(cx.state, *file));
                if cx.state.leases().session_exists(client) {
                    self.quarantined.insert(client, (cx.now(), files));
                }
                Ok(VolumeReply::Resizes(Vec::new()))
            }
            VolumeRequest::Guests(report) => self.guests.report(requester, *report, cx),
            VolumeRequest::LostOn { file } => {
                let lost = self.guests.lost().filter(|(its, _)| *its == file);
                Ok(VolumeReply::LostOn(lost.map(|(_, host)| host.into()).collect()))
            }
            VolumeRequest::Change { .. } | VolumeRequest::Records { .. } => {
                unreachable!("the state answers these")
            }
            VolumeRequest::List { top, after } => self.list(top, after, cx.state),
            VolumeRequest::Grow { file, size_bytes, id } => {
                cx.expect_resize(requester, file, size_bytes);
                self.grow(VolumeResize { file, size_bytes, id }, cx.state)
            }
        };
        cx.reply(requester, &reply.map_or_else(MdsReply::from, |reply| MdsReply::Volumes(Box::new(reply))));
    }

    pub fn tick(&mut self, cx: &mut Context<'_>) {
        let (state, now) = (cx.state, cx.now());
        self.exports.tick(cx);
        self.guests.expire(now);
        self.quarantined.retain(|_, (at, _)| now.since(*at) < REPORT_LASTS);
        self.daemons.retain(|client, daemon| {
            now.since(daemon.reported_at) < REPORT_LASTS && state.leases().session_exists(*client)
        });
    }

    fn report(
        &mut self,
        client: ClientId,
        mut volumes: Vec<VolumeReport>,
        now: Timestamp,
    ) -> Vec<VolumeResize> {
        let cut = |text: &mut String| text.truncate(text.floor_char_boundary(MAX_VOLUME_TEXT_BYTES));
        for volume in &mut volumes {
            volume.slowest.truncate(MAX_SLOW_REQUESTS);
            cut(&mut volume.address);
            volume.refused_resize.iter_mut().for_each(|(_, why)| cut(why));
        }
        volumes.sort_by_key(|volume| volume.file);
        let last =
            self.daemons.insert(client, Daemon { reported_at: now, volumes, resizes: BTreeMap::new() });
        last.map_or_else(Vec::new, |last| last.resizes.into_values().collect())
    }

    pub fn is_daemon(&self, client: ClientId) -> bool {
        self.daemons.contains_key(&client)
    }

    pub fn quarantined(&self) -> impl Iterator<Item = (ClientId, FileId)> {
        self.quarantined.iter().flat_map(|(client, (_, files))| files.iter().map(|file| (*client, *file)))
    }

    /// For each daemon, its reports from this file on.
    fn reports_from(
        &self,
        first: FileId,
    ) -> impl Iterator<Item = impl Iterator<Item = (ClientId, &VolumeReport)>> {
        self.daemons.iter().map(move |(client, Daemon { volumes, .. })| {
            let rest = &volumes[volumes.partition_point(|volume| volume.file < first)..];
            rest.iter().map(|volume| (*client, volume))
        })
    }

    fn reports_of(&self, file: FileId) -> impl Iterator<Item = (ClientId, &VolumeReport)> {
        self.reports_from(file)
            .flat_map(move |reports| reports.take_while(move |(_, volume)| volume.file == file))
    }

    /// The reports of the files behind `after` that may lie below `top`, in order, and perhaps not all of them.
    fn next_reports(
        &self,
        top: FileId,
        after: FileId,
        state: &State,
    ) -> (Vec<(ClientId, &VolumeReport)>, Option<FileId>) {
        if let Some(files) = queries::few_volumes_below(state, top, VOLUMES_PER_PAGE) {
            let files = files.into_iter().filter(|file| *file > after);
            return (files.flat_map(|file| self.reports_of(file)).collect(), None);
        }
        let mut rest: Vec<_> =
            self.reports_from(FileId(after.0.saturating_add(1))).map(Iterator::peekable).collect();
        let mut found = Vec::new();
        while let Some(file) = rest.iter_mut().filter_map(|reports| Some(reports.peek()?.1.file)).min() {
            if found.len() >= VOLUMES_PER_PAGE {
                let last = found.last().map(|(_, volume): &(ClientId, &VolumeReport)| volume.file);
                return (found, last);
            }
            for reports in &mut rest {
                found.extend(std::iter::from_fn(|| reports.next_if(|(_, volume)| volume.file == file)));
            }
        }
        (found, None)
    }

    fn list(&self, top: FileId, after: FileId, state: &State) -> Result<VolumeReply, Refusal> {
        let scope = queries::VolumeScope::new(state, top)?;
        let (mut found, next) = self.next_reports(top, after, state);
        found.retain(|(_, volume)| scope.has(volume.file));
        found.sort_by_key(|(_, volume)| (volume.file, !volume.is_in_use));
        // A page has all attachments of its last file, unless that is a template on hundreds of hosts.
        found.truncate(2 * VOLUMES_PER_PAGE);
        let describe = |(client, report): (ClientId, &VolumeReport)| {
            let path = scope.path_of(report.file);
            AttachedVolume {
                client,
                host: state.leases().host_of(client).unwrap_or_default().into(),
                path,
                report: report.clone(),
            }
        };
        Ok(VolumeReply::Attached { volumes: found.into_iter().map(describe).collect(), next })
    }

    fn grow(&mut self, resize: VolumeResize, state: &State) -> Result<VolumeReply, Refusal> {
        let size_bytes = state.attr(resize.file)?.size_bytes;
        let has_lease =
            |client| state.namespace().leases_of_file(resize.file).iter().any(|lease| lease.client == client);
        let writers = self.reports_of(resize.file).filter(|(_, volume)| !volume.is_read_only);
        let Some((client, volume)) = writers.max_by_key(|(client, _)| has_lease(*client)) else {
            return Ok(VolumeReply::NotAttached);
        };
        let refuse = |detail| Err(Refusal { status: Status::InvalidArgument, detail });
        match &volume.refused_resize {
            Some((id, why)) if *id == resize.id => refuse(why.clone()),
            _ if resize.size_bytes < size_bytes => {
                refuse(format!("the disk has {size_bytes} bytes, and can only grow while it is attached"))
            }
            _ if resize.size_bytes == size_bytes => Ok(VolumeReply::Grown),
            _ => {
                self.daemons.get_mut(&client).expect("it has reported").resizes.insert(resize.file, resize);
                Ok(VolumeReply::Growing)
            }
        }
    }
}
