//! `LOOKUP`: of a name in a path, and of "." and ".." for a file handle.

use super::device::{Lifetime, Reply};
use super::directory::text;
use super::filesystem::Fs;
use super::names::Lookup;
use super::probe::{Probe, Verdict};
use super::requests::{Completion, wait, wait_for_thread};
use super::retries::Purpose;
use super::{convert, threads};
use crate::call::{Call, Freshness, Walked};
use std::ffi::OsStr;
use std::time::Instant;
use wire::mds_api::FileAttr;

pub enum Step {
    Walk(Lookup),
    /// The path is outdated.
    Probe(Lookup, Box<Probe>),
    /// For [`threads::is_making`].
    SystemCall(Lookup),
    /// The kernel opens a file handle, and asks for a node that it has forgotten, or for its parent.
    Handle {
        wants_parent: bool,
        epoch: u64,
    },
}

pub fn begin(fs: &Fs, reply: Reply, name: &OsStr) {
    let (parent, is_info) = (reply.node(), fs.is_info(reply.head().node));
    if let Some(attr) = fs.info.lookup(parent.0, name) {
        reply.entry(&attr, Lifetime::FULL);
        return;
    }
    match text(name) {
        Ok(name) if name == "." || name == ".." => {
            let wants_parent = name == "..";
            let done = wait(fs, reply, Step::Handle { wants_parent, epoch: fs.names.epoch() });
            fs.send(match wants_parent {
                true if is_info => Call::GetAttr { file: wire::ROOT, done },
                true => Call::Lookup { parent, name, done },
                false => Call::GetAttr { file: parent, done },
            });
        }
        Ok(_) if is_info => reply.error(libc::ENOENT),
        Ok(name) => {
            let lookup = fs.names.begin_lookup(reply.head().pid, (parent, name.into()));
            walk(fs, reply, lookup);
        }
        Err(error) => reply.fail(&error),
    }
}

fn walk(fs: &Fs, reply: Reply, lookup: Lookup) {
    let (parent, name) = (lookup.key.0, lookup.key.1.to_string());
    let (path, freshness) = (lookup.path.clone(), lookup.freshness);
    fs.send(Call::Walk { parent, name, path, freshness, done: wait(fs, reply, Step::Walk(lookup)) });
}

fn probe_next(fs: &Fs, reply: Reply, lookup: Lookup, probe: Box<Probe>) {
    let ((parent, name), done) = (probe.wanted(), wait(fs, reply, Step::Probe(lookup, probe)));
    fs.send(Call::Walk { parent, name, path: Vec::new(), freshness: Freshness::Exact, done });
}

impl Step {
    pub fn resume(self, fs: &Fs, reply: Reply, completion: Completion) {
        let (names, pid) = (&fs.names, reply.head().pid);
        match self {
            Step::Walk(mut lookup) => match completion.result() {
                Ok(Walked::Found(attr)) => names.found(lookup, &attr, reply),
                Ok(Walked::Absent) => names.refuse(lookup, libc::ENOENT, None, reply),
                Ok(Walked::Stale) if threads::is_kernel(pid) => {
                    lookup.path.clear();
                    walk(fs, reply, lookup);
                }
                Ok(Walked::Stale) => {
                    let probe = Box::new(Probe::new(lookup.path.clone(), lookup.key.clone()));
                    probe_next(fs, reply, lookup, probe);
                }
                Err(error) => names.refuse(lookup, convert::errno(&error), None, reply),
            },
            Step::Probe(lookup, mut probe) => {
                match completion.result().map(|walked| probe.advance(&walked)) {
                    Ok(None) => probe_next(fs, reply, lookup, probe),
                    Ok(Some(Verdict::Absent)) => names.absent_by_outdated_path(lookup, reply),
                    Ok(Some(Verdict::MayExist)) | Err(_) => {
                        let name = wire::name::to_bytes(&lookup.key.1).into_owned();
                        wait_for_thread(fs, reply, Step::SystemCall(lookup), move |_| {
                            threads::is_making(pid, &name)
                        });
                    }
                }
            }
            Step::SystemCall(lookup) => match completion.result() {
                Ok(true) => names.absent_by_outdated_path(lookup, reply),
                _ => names.refuse(lookup, libc::ESTALE, Some(Purpose::MayOpen), reply),
            },
            Step::Handle { wants_parent, epoch } => match completion.result::<FileAttr>() {
                // It was removed, and only the trash or another host keeps it.
                Ok(attr) if attr.links == 0 => reply.error(libc::ENOENT),
                Ok(attr) => {
                    if wants_parent {
                        fs.directories.reconnects().parent_found(
                            pid,
                            reply.head().node,
                            attr.file,
                            Instant::now(),
                        );
                    }
                    names.reply_entry(reply, None, &attr, names.lifetime(epoch, &attr));
                }
                Err(error) => reply.fail(&error),
            },
        }
    }
}
