//! A file with `encoding=2+1` beside the guest's, which can spare one server and no second one.

use crate::simulator::timed_guest::{Guest, SECOND};
use crate::simulator::workload::CHUNK_BYTES;
use client::{Call, WriteHow};
use mds::state::Fragment;
use shards::Buf;
use wire::coding::{CodingReply, CodingRequest};
use wire::mds_api::{CsStatus, HostReply, HostRequest, LeaseMode, MdsReply, MdsRequest};
use wire::property::{ENCODING, PropertyRequest};
use wire::{BLOCK_BYTES, CsId, FileId, ROOT};

const CHUNKS: u64 = 3;

pub struct CodedFile {
    file: FileId,
}

/// The servers that `stat` or `health` calls down or stalled.
fn unfit_servers(guest: &mut Guest) -> Result<Vec<CsId>, String> {
    let health = guest.cluster.health()?;
    let stalled = health.conditions.iter().find(|condition| condition.code == "CS_STALLED");
    let is_stalled = |cs: CsId| stalled.is_some_and(|stalled| stalled.cause.contains(&format!("CS#{cs} ")));
    let servers = guest.cluster.stat()?.cs.into_iter();
    Ok(servers
        .filter(|info| info.status != CsStatus::Active || is_stalled(info.cs))
        .map(|info| info.cs)
        .collect())
}

fn contents(chunk: u64, len: usize) -> Buf {
    Buf::from_slice(&vec![chunk as u8 + 1; len])
}

impl CodedFile {
    pub fn new(guest: &mut Guest) -> Result<CodedFile, String> {
        let cluster = &mut guest.cluster;
        let began = cluster.world.now();
        cluster.configure("mds.encode.min_size", 0)?;
        let create = |done| Call::Create {
            parent: ROOT,
            name: "coded".into(),
            mode: 0o600,
            uid: 0,
            gid: 0,
            exclusive: true,
            may_wait: false,
            done,
        };
        let file = cluster.admin("create", create)?.attr.file;
        for chunk in 0..CHUNKS {
            let data = contents(chunk, CHUNK_BYTES as usize);
            let offset = chunk * CHUNK_BYTES;
            cluster.admin("write", |done| Call::Write {
                file,
                offset,
                data,
                how: WriteHow::default(),
                done,
            })?;
        }
        cluster.admin("sync", |done| Call::Sync { file, done })?;
        cluster.admin("close", |done| Call::Close { file, mode: LeaseMode::Write, done })?;
        let set =
            PropertyRequest::Set { file, name: ENCODING.into(), value: Some("2+1".into()), recursive: false };
        cluster.ask(MdsRequest::Properties(set.into()))?;
        loop {
            let reply = cluster.ask(MdsRequest::Coding(CodingRequest::Encode { file }.into()))?;
            if matches!(&reply, MdsReply::Coding(reply) if matches!(&**reply, CodingReply::Progress(progress) if progress.coded >= CHUNKS))
            {
                break;
            }
            if cluster.world.now().since(began) > 60 * SECOND {
                return Err(format!("the file is not coded: {reply:?}"));
            }
            cluster.run_for(SECOND / 5)?;
        }
        // The fault begins only now.
        guest.settled_at = guest.settled_at.after(cluster.world.now().since(began));
        Ok(CodedFile { file })
    }

    pub fn bases(&self, guest: &Guest) -> Result<Vec<Vec<Fragment>>, String> {
        let state = guest.cluster.newest_state().ok_or("no metadata server runs")?;
        let bases =
            state.chunks_of(self.file, 0).filter_map(|view| state.chunks().coded().base_of(view.chunk));
        let bases = Vec::from_iter(bases.map(|(_, record)| record.fragments.to_vec()));
        if bases.len() as u64 >= CHUNKS { Ok(bases) } else { Err("a chunk is no longer coded".into()) }
    }

    pub fn is_on_victim(&self, guest: &Guest) -> Result<bool, String> {
        let victim = guest.cluster.cs[guest.victim].id;
        Ok(self.bases(guest)?.concat().iter().any(|fragment| fragment.cs == victim))
    }

    /// The victim is stalled. If another server is free, each of its fragments has left or is on its way.
    pub fn expect_rebuilding(&self, guest: &Guest) -> Result<(), String> {
        let victim = guest.cluster.cs[guest.victim].id;
        let stays = |fragment: &Fragment| fragment.cs == victim && fragment.next.is_none();
        match self.bases(guest)?.into_iter().find(|base| base.iter().any(stays)) {
            Some(base) if guest.cluster.cs.len() > base.len() => {
                Err(format!("CS#{victim} keeps a fragment of {base:?}"))
            }
            _ => Ok(()),
        }
    }

    /// `may-stop` refuses exactly the servers that a base needs, and the chunks with enough fragments can be read.
    pub fn check(&self, guest: &mut Guest) -> Result<(), String> {
        for _ in 0..20 {
            let before = (unfit_servers(guest)?, self.bases(guest)?);
            let refused = refused_servers(guest)?;
            let (unfit, bases) = (unfit_servers(guest)?, self.bases(guest)?);
            if before != (unfit.clone(), bases.clone()) {
                guest.cluster.run_for(SECOND / 5)?;
                continue;
            }
            let is_readable = |base: &[Fragment], without: Option<CsId>| {
                let lacks = |f: &&Fragment| f.is_damaged || unfit.contains(&f.cs) || Some(f.cs) == without;
                base.iter().filter(lacks).count() <= 1
            };
            let is_needed = |cs: &CsId| {
                bases.iter().any(|base| base.iter().any(|f| f.cs == *cs) && !is_readable(base, Some(*cs)))
            };
            let needed = Vec::from_iter(guest.cluster.cs.iter().map(|cs| cs.id).filter(is_needed));
            if refused != needed {
                return Err(format!(
                    "may-stop refuses {refused:?}, but without {unfit:?}, {bases:?} need {needed:?}"
                ));
            }
            return self.read(guest, (0..CHUNKS).filter(|chunk| is_readable(&bases[*chunk as usize], None)));
        }
        Err("the servers and the fragments do not come to rest".into())
    }

    fn read(&self, guest: &mut Guest, chunks: impl Iterator<Item = u64>) -> Result<(), String> {
        let file = self.file;
        guest.cluster.admin("open", |done| Call::Open { file, mode: LeaseMode::Read, done })?;
        for chunk in chunks {
            for offset in [chunk * CHUNK_BYTES, (chunk + 1) * CHUNK_BYTES - BLOCK_BYTES as u64] {
                let read = guest.cluster.admin("read", |done| Call::Read {
                    file,
                    offset,
                    len: BLOCK_BYTES,
                    done,
                })?;
                if read != contents(chunk, BLOCK_BYTES) {
                    return Err(format!("a read of the coded file at {offset} is wrong"));
                }
            }
        }
        Ok(())
    }
}

/// The servers that may not stop for the sake of fragments. One host asks, so that each grant replaces the last.
fn refused_servers(guest: &mut Guest) -> Result<Vec<CsId>, String> {
    let mut refused = Vec::new();
    for cs in Vec::from_iter(guest.cluster.cs.iter().map(|cs| cs.id)) {
        let request = HostRequest::MayStop { host: "requester".into(), cs: vec![cs], mds: Vec::new() };
        let MdsReply::Hosts(reply) = guest.cluster.ask(request.into())? else {
            return Err("may-stop is not answered".into());
        };
        let HostReply::Risks(risks) = *reply else {
            return Err(format!("may-stop is answered with {reply:?}"));
        };
        refused.extend(risks.iter().any(|risk| risk.contains("too few fragments")).then_some(cs));
    }
    Ok(refused)
}
