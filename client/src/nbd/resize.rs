//! The protocol's extension `NBD_CMD_RESIZE`: how an export grows while it is served, and a client that asks for it.

use super::protocol::{self, Errno, GREETING};
use super::server::invalid;
use crate::Volume;
use std::io::{self, Read, Write};
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Mutex};

/// Grows a volume for the connections of one export.
#[derive(Clone, Default)]
pub(super) struct Resizer {
    /// Held from the comparison of sizes to the change, so that the smaller of two requests cuts nothing off.
    in_turn: Arc<Mutex<()>>,
}

impl Resizer {
    /// Works on a thread of its own, because a lane must not wait for the metadata servers.
    pub fn begin(&self, volume: &Volume, size: u64) -> Receiver<Result<(), Errno>> {
        let (in_turn, volume, (tell, hear)) = (self.in_turn.clone(), volume.clone(), sync_channel(1));
        // Without a thread the channel closes, which the connection reports as an error.
        let _ = std::thread::Builder::new().name("nbd-resize".into()).spawn(move || {
            let _in_turn = in_turn.lock().expect("no panic under this lock");
            let _ = tell.send(grow(&volume, size)); // The connection may have ended.
        });
        hear
    }
}

/// Other clients still use the size that they were told, so an export never shrinks.
fn grow(volume: &Volume, size: u64) -> Result<(), Errno> {
    if size < volume.size() {
        return Err(Errno::NotPermitted);
    }
    volume.resize(size).map_err(|error| {
        tracing::warn!(size, %error, "nbd_resize_failed");
        Errno::of(&error)
    })
}

/// Asks the server at the other end of `stream` to grow the export `name` to `size` bytes.
pub fn resize(mut stream: impl Read + Write, name: &str, size: u64) -> io::Result<()> {
    let refused = |why: String| Err(io::Error::other(why));
    let mut greeting = [0; GREETING.len()];
    stream.read_exact(&mut greeting)?;
    if greeting != GREETING {
        return Err(invalid("this is not the socket of 'pstorage nbd'".into()));
    }
    stream.write_all(&protocol::choose_export(name))?;
    let (mut old_size, mut flags) = ([0; 8], [0; 2]);
    match stream.read_exact(&mut old_size).and_then(|()| stream.read_exact(&mut flags)) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            return refused("another file is served there".into());
        }
        other => other?,
    }
    let (old_size, flags) = (u64::from_be_bytes(old_size), u16::from_be_bytes(flags));
    // Beside a guest, the disk daemon shows the export as read-only, and still lets root grow it.
    let is_read_only = flags & protocol::READ_ONLY != 0;
    if flags & protocol::SEND_RESIZE == 0 && !is_read_only {
        return refused("this server can't resize: restart it with this release".into());
    }
    if size < old_size {
        return refused(format!("the device has {old_size} bytes, and can only grow while it is served"));
    }
    stream.write_all(&protocol::resize_and_disconnect(size))?;
    let mut reply = [0; 16];
    stream.read_exact(&mut reply)?;
    match i32::from_be_bytes(reply[4..8].try_into().expect("4 bytes")) {
        0 => Ok(()),
        libc::EPERM if is_read_only => refused("the file is served read-only".into()),
        libc::EPERM => refused("only root may grow it, unless it was attached with --allow-resize".into()),
        errno => Err(io::Error::from_raw_os_error(errno)),
    }
}
