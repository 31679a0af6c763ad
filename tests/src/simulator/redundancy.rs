//! The rule that a chunk survives as many failures as the most demanding file or snapshot that has it.

use super::cluster::Cluster;
use super::hosts::{mkdir, quiet};
use super::snapshots::{created, creation};
use client::Call;
use std::time::Duration;
use wire::coding::Encoding;
use wire::mds_api::{LeaseMode, MdsReply, MdsRequest};
use wire::property::ENCODING;
use wire::{BLOCK_BYTES, ChunkId, ClientId};

impl Cluster {
    /// At rest. It takes only attributes and fragments from the state, and none of the master's conclusions.
    pub(super) fn redundancy_is_kept(&self) -> Result<(), String> {
        let Some(state) = self.newest_state() else { return Ok(()) };
        for (base, record) in state.chunks().coded().bases(ChunkId(0)) {
            let files =
                state.chunks().coded().users_of(base).flat_map(|chunk| state.chunks().files_of(chunk));
            for attr in files.filter_map(|file| state.attr(file).ok()).filter(|attr| attr.links > 0) {
                let encoding = state
                    .namespace()
                    .property(attr.file, ENCODING)
                    .and_then(|(_, value)| Encoding::parse(value).ok());
                let wanted = encoding.map_or(attr.replicas.normal - 1, |encoding| encoding.parity);
                if record.parity < wanted {
                    let (path, encoding) = (state.path_of(attr.file), record.encoding());
                    return Err(format!(
                        "{path} is to survive {wanted} failures, and has a chunk of {encoding}"
                    ));
                }
            }
        }
        Ok(())
    }
}

/// A file with three replicas, or only its snapshot, shares a chunk with a file in a coded directory. Either of them was
/// there first. Then two of the chunk's servers are lost.
pub fn clone_meets_an_encoding(seed: u64) -> Result<(), String> {
    let mut cluster = quiet(seed)?;
    let (admin, client) = (cluster.admin, ClientId(0));
    let encoding = Encoding { data: 2, parity: if seed.is_multiple_of(3) { 2 } else { 1 } };
    cluster.shape.encoding = Some(encoding);
    cluster.configure("mds.encode.min_size", 0)?;
    cluster.configure("mds.encode.after", 0)?;
    let (plain, archive) = (mkdir(&mut cluster, admin, "plain")?, mkdir(&mut cluster, admin, "archive")?);
    cluster.set_property(archive, ENCODING, &encoding.to_string())?;
    let (first, parent) = if seed.is_multiple_of(2) { (plain, archive) } else { (archive, plain) };
    let original = cluster.put_block(admin, first, "disk")?;
    cluster.coding_comes_to_rest()?;
    let MdsReply::Attr(clone) =
        cluster.ask(MdsRequest::Clone { client, file: original, parent, name: "disk".into() })?
    else {
        return Err("no clone".into());
    };
    let health = cluster.health()?;
    let is_raised = health.conditions.iter().any(|condition| condition.code == "CHUNKS_UNDERPROTECTED");
    if is_raised && first == plain || !is_raised && cluster.redundancy_is_kept().is_err() {
        return Err(format!("health is wrong after the clone: {health:?}"));
    }
    let mut file = if first == plain { original } else { clone.file };
    if seed % 4 >= 2 {
        let root = created(cluster.ask(creation(plain, 1))?)?.root;
        cluster.ask(MdsRequest::Unlink { client, parent: plain, name: "disk".into(), directory: false })?;
        file =
            cluster.admin("look up", |done| Call::Lookup { parent: root, name: "disk".into(), done })?.file;
    }
    cluster.run_for(Duration::from_secs(2))?;
    cluster.coding_comes_to_rest()?;

    let state = cluster.newest_state().ok_or("no state")?;
    let view = state.chunks_of(file, 0).next().ok_or("no chunk")?;
    let servers = match state.chunks().coded().base_of(view.chunk) {
        Some((_, base)) => base.fragments.iter().map(|fragment| fragment.cs).collect(),
        None if encoding.parity == 2 => {
            return Err("a chunk is not coded although that is enough for all".into());
        }
        None => view.in_sync().collect::<Vec<_>>(),
    };
    for id in &servers[..2] {
        cluster.lose(cluster.cs.iter().position(|cs| cs.id == *id).ok_or("an unknown server")?);
    }
    cluster.admin("open", |done| Call::Open { file, mode: LeaseMode::Read, done })?;
    let data = cluster.admin("read", |done| Call::Read { file, offset: 0, len: BLOCK_BYTES, done })?;
    if data[..] == [1; BLOCK_BYTES] { Ok(()) } else { Err("the file has lost its data".into()) }
}
