//! SIGTERM and SIGINT end a server of disks, whatever it waits for.
//!
//! Requests that still wait stay unanswered. An error would reach the guest, whereas QEMU and iSCSI initiators send an
//! unanswered request again to the next server. Nothing is lost, because every write that was answered is durable.

use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How long a server may take to complete its requests and to release its leases.
const STOP_WITHIN: Duration = Duration::from_secs(8);

pub struct Termination {
    serving: Arc<OnceLock<()>>,
    signal: Receiver<()>,
}

impl Termination {
    /// Call this before any thread starts. Until [`Termination::defer`], a signal ends the process at once.
    pub fn watch() -> Termination {
        shards::host::block_termination_signals();
        let (serving, (tell, signal)) = (Arc::new(OnceLock::new()), channel());
        let termination = Termination { serving: serving.clone(), signal };
        std::thread::spawn(move || {
            shards::host::wait_for_termination();
            if serving.get().is_none() {
                std::process::exit(0);
            }
            let _ = tell.send(()); // The server may be ending with an error already.
            exit_after(STOP_WITHIN, 0);
        });
        termination
    }

    /// The server has reached its cluster, and from now on has something to clean up.
    pub fn defer(&self) {
        self.serving.get_or_init(|| ());
    }

    /// Returns at the signal. If the server has not ended a few seconds later, the process exits.
    pub fn wait(self) {
        self.defer();
        self.signal.recv().expect("the watching thread never ends");
    }
}

/// Exits with this status, unless the process ends by itself in time.
pub(crate) fn exit_after(time: Duration, status: i32) -> ! {
    std::thread::sleep(time);
    tracing::warn!("stopped_while_waiting: requests stay unanswered, and the leases expire by themselves");
    std::process::exit(status)
}
