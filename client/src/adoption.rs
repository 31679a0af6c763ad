//! Continues the session of a process that has served volumes, from its [`TakeoverLog`] (docs/internals/volumed.md).
//!
//! Invariant: no disk is free between the two processes. The successor keeps each lease of its predecessor, and its
//! program hands those to the disks ([`crate::Volume::inherit`]) or drops them.

use crate::call::{Call, Handle, Takeover};
use crate::cluster::{Cluster, File};
use crate::core::{ClientCore, known_servers, leased_files};
use crate::error::Result;
use crate::takeover_log::{Kind, TakeoverLog};
use crate::{ClientConfig, wait};
use std::net::SocketAddr;
use std::sync::Arc;

/// The metadata servers of the takeover log's session. `None`: it has no session.
pub fn servers(takeover_log: &TakeoverLog) -> Option<Vec<SocketAddr>> {
    takeover_log.only(Kind::Session).is_some().then(|| known_servers(takeover_log))
}

/// Connects, and waits for the cluster without end. If the takeover log has a session, this adopts it, so that chunk servers
/// refuse the predecessor's writes, and returns the files that it had leased.
pub fn connect(
    config: ClientConfig,
    takeover_log: TakeoverLog,
    prepare: impl FnOnce(ClientCore) -> ClientCore + Send + 'static,
) -> Result<(Cluster, Vec<File>)> {
    let (is_successor, leased) = (takeover_log.only(Kind::Session).is_some(), leased_files(&takeover_log));
    // A client restores the files that have handles, and volumes record none.
    takeover_log
        .records(Kind::Handle)
        .iter()
        .for_each(|handle| takeover_log.remove(Kind::Handle, handle.key));
    leased.iter().for_each(|(Handle { file, .. }, mode)| takeover_log.opened(file.0, *file, *mode, 0));
    let config = ClientConfig { start_timeout: wait::FOREVER, ..config };
    let cluster =
        Cluster::connect_with(config, move |core| prepare(core).with_takeover_log(Arc::new(takeover_log)))?;
    if is_successor && let Err(why) = cluster.call(|done| Call::Takeover(Takeover::Adopt { done })) {
        std::mem::forget(cluster); // Closing it would end the session, which the next process needs.
        return Err(why);
    }
    let files = leased.into_iter().map(|(handle, mode)| File::opened(&cluster, handle, mode)).collect();
    Ok((cluster, files))
}
