//! Continues the session of a process that has served volumes, from its [`Ledger`] (docs/internals/volumed.md).
//!
//! Invariant: no disk is free between the two processes. The successor keeps each lease of its predecessor, and its
//! program hands those to the disks ([`crate::Volume::inherit`]) or drops them.

use crate::call::{Call, Handle, Takeover};
use crate::cluster::{Cluster, File};
use crate::core::{ClientCore, known_servers, leased_files};
use crate::error::Result;
use crate::ledger::{Kind, Ledger};
use crate::{ClientConfig, wait};
use std::net::SocketAddr;
use std::sync::Arc;

/// The metadata servers of the ledger's session. `None`: it has no session.
pub fn servers(ledger: &Ledger) -> Option<Vec<SocketAddr>> {
    ledger.only(Kind::Session).is_some().then(|| known_servers(ledger))
}

/// Connects, and waits for the cluster without end. If the ledger has a session, this adopts it, so that chunk servers
/// refuse the predecessor's writes, and returns the files that it had leased.
pub fn connect(
    config: ClientConfig,
    ledger: Ledger,
    prepare: impl FnOnce(ClientCore) -> ClientCore + Send + 'static,
) -> Result<(Cluster, Vec<File>)> {
    let (is_successor, leased) = (ledger.only(Kind::Session).is_some(), leased_files(&ledger));
    // A client restores the files that have handles, and volumes record none.
    ledger.records(Kind::Handle).iter().for_each(|handle| ledger.remove(Kind::Handle, handle.key));
    leased.iter().for_each(|(Handle { file, .. }, mode)| ledger.opened(file.0, *file, *mode, 0));
    let config = ClientConfig { start_timeout: wait::FOREVER, ..config };
    let cluster = Cluster::connect_with(config, move |core| prepare(core).with_ledger(Arc::new(ledger)))?;
    if is_successor && let Err(why) = cluster.call(|done| Call::Takeover(Takeover::Adopt { done })) {
        std::mem::forget(cluster); // Closing it would end the session, which the next process needs.
        return Err(why);
    }
    let files = leased.into_iter().map(|(handle, mode)| File::opened(&cluster, handle, mode)).collect();
    Ok((cluster, files))
}
