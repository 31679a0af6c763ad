//! Two disk daemons as source and target of a migration by NBD, when things go wrong. `migration.rs` has one with QEMU.

use crate::common::{pattern, wait_until};
use crate::volumed::{Daemon, Nbd, cluster, create};
use std::fs;
use std::os::unix::fs::FileExt;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Longer than an `open` waits for a busy file.
const A_WHILE: Duration = Duration::from_secs(3);
const BYTES: usize = 4096;

fn arrive(target: &Daemon) -> Nbd {
    Nbd::connect(&target.attach_with("a", "--nbd", &["--incoming"])).expect("a greeting at once")
}

#[test]
fn a_target_reads_beside_the_source_and_takes_the_disk_with_its_first_write() {
    let c = cluster("incoming", "1");
    c.admin(&["set-config", "mds.lease.timeout=600000"]);
    create(&c, "a");
    let (mut from, to) = (Daemon::start(&c, "from"), Daemon::start(&c, "to"));
    let socket = from.attach("a", "--nbd");
    let (mut source, mut target) = (Nbd::connect(&socket).unwrap(), arrive(&to));
    for seed in 1..=3 {
        if seed == 3 {
            from.end("-TERM");
            assert!(target.read(0, BYTES) == pattern(2, 1));
            from = Daemon::start(&c, "from");
            source = Nbd::connect(&socket).expect("the target has left the disk to its source");
        }
        source.write(0, &pattern(seed, 1));
        assert!(target.read(0, BYTES) == pattern(seed, 1));
    }
    target.write(0, &pattern(4, 1));
    source.begin_write(0, &pattern(5, 1));
    assert_ne!(source.errno(), 0);
    drop(source);
    from.ask(&["detach", "/a"]).ok();

    let socket = to.attach("a", "--nbd");
    wait_until("the guest is recorded", TIMEOUT, || socket.with_extension("guests").exists());
    c.admin(&["volume", "resize", "/a", "64M"]);
    to.crash();
    assert!(Nbd::connect(&socket).expect("it continues").read(0, BYTES) == pattern(4, 1));
    c.check();
}

#[test]
fn the_write_of_a_target_that_has_gone_never_lands_and_the_next_guest_does_not_stand_by() {
    let c = cluster("incoming-gone", "1");
    create(&c, "a");
    let mut to = Daemon::start(&c, "to");
    // A plain mount does not give way, so the target's write waits.
    let source = fs::File::options().write(true).open(c.mnt("a")).unwrap();
    source.write_all_at(&pattern(1, 1), 0).unwrap();
    let socket = to.attach_with("a", "--nbd", &["--incoming"]);
    for how in ["crash", "restart", "disconnect"] {
        let mut target = Nbd::connect(&socket).expect("it stays the target");
        target.begin_write(0, &pattern(2, 1));
        assert!(!target.answers_within(A_WHILE / 3), "{how}");
        match how {
            "crash" => to.crash(),
            "restart" => {
                to.end("-TERM");
                to = Daemon::start(&c, "to");
            }
            _ => {}
        }
    }
    let mut next = std::thread::scope(|threads| {
        let next = threads.spawn(|| Nbd::connect(&socket).unwrap());
        wait_until("the next guest waits", TIMEOUT, || to.log().contains("open for writing on"));
        source.write_all_at(&pattern(3, 1), BYTES as u64).unwrap();
        drop(source);
        next.join().unwrap()
    });
    assert!(next.read(0, 2 * BYTES) == [pattern(1, 1), pattern(3, 1)].concat());
    next.write(0, &pattern(4, 1));
    to.crash();
    assert!(Nbd::connect(&socket).expect("it is not fenced").read(0, BYTES) == pattern(4, 1));
}

#[test]
fn a_target_keeps_writers_away_once_the_source_has_ended_and_is_fenced_by_a_revocation() {
    let c = cluster("incoming-fenced", "1");
    create(&c, "a");
    let (from, to) = (Daemon::start(&c, "from"), Daemon::start(&c, "to"));
    let (source, mut target) = (Nbd::connect(&from.attach("a", "--nbd")).unwrap(), arrive(&to));
    drop(source);
    let writer = crate::small_files::other(&c);
    assert_eq!(
        client::Volume::open(&writer, "a", false).err().map(|why| why.errno()),
        Some(nix::libc::EBUSY)
    );
    c.admin(&["revoke", "/a"]);
    fs::write(c.mnt("a"), pattern(1, 1)).unwrap();
    target.begin_write(0, &pattern(2, 1));
    assert_ne!(target.errno(), 0);
    assert!(fs::read(c.mnt("a")).unwrap() == pattern(1, 1));
}
