//! `isolate PROGRAM [ARGUMENTS]`: runs a test with a loopback network and mounts of its own. Tests that run at once then
//! can't take the ports of each other's stopped servers, or hold copies of each other's mounts. Without the right to
//! create namespaces, the test runs as it is.

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use pstorage_tests::processes::OUTER_NETWORK;
use std::os::unix::process::{CommandExt, parent_id};
use std::process::Command;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut words = std::env::args_os().skip(1);
    let mut test = Command::new(words.next().ok_or("usage: isolate PROGRAM [ARGUMENTS]")?);
    test.args(words);
    if unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).is_ok() {
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)?;
        shards::tap::loopback_up()?;
        test.env(OUTER_NETWORK, format!("/proc/{}/ns/net", parent_id()));
    }
    Err(test.exec().into())
}
