//! Guests on vhost-user-blk whose memory leaves their host: into a saved state, or by a migration.

use crate::common::*;
use crate::vhost::{read, write};
use crate::volumed::{Daemon, cluster, connect, create};
use std::path::Path;
use std::time::Duration;
use vhost::blk::S_OK;
use vhost::driver::Driver;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Restores a guest that waits at another socket.
fn restore(guest: &mut Driver, socket: &Path, bases: &[u16]) {
    guest.move_to(socket).and_then(|_| guest.start_at(bases)).expect("the daemon accepts it");
}

/// The guest is paused and leaves its socket. It waits at `shelf`, where it never runs.
fn save(guest: &mut Driver, shelf: &Path) -> Vec<u16> {
    let bases = guest.stop().expect("it stops");
    guest.move_to(shelf).expect("it leaves");
    bases
}

fn expect_fenced(d: &Daemon, guest: &mut Driver, count: usize) {
    guest.queues[0].ring.write(0, 0, 4096);
    guest.queues[0].kick();
    wait_until("the guest is fenced", TIMEOUT, || d.log().matches("vhost_guest_fenced").count() == count);
    assert_eq!(guest.queues[0].ring.next_used(), None);
}

#[test]
fn a_saved_guest_continues_only_on_the_disk_that_it_has_left() {
    let c = cluster("saved", "1");
    ["a", "shelf"].iter().for_each(|disk| create(&c, disk));
    let daemons = ["one", "two"].map(|name| Daemon::start(&c, name));
    let sockets = daemons.each_ref().map(|d| d.attach("a", "--vhost-user"));
    let shelf = daemons[0].attach("shelf", "--vhost-user");
    // The guest only reads until it is saved for the first time.
    let mut guest = connect(&sockets[0]);
    read(&mut guest.queues[0], 0, 4096);

    let bases = save(&mut guest, &shelf);
    c.admin(&["snapshot", "create", "/a", "nightly"]);
    restore(&mut guest, &sockets[1], &bases);
    assert_eq!(write(&mut guest.queues[0], 0, &pattern(2, 1)), S_OK);

    let bases = save(&mut guest, &shelf);
    assert_eq!(write(&mut connect(&sockets[0]).queues[0], 0, &pattern(3, 1)), S_OK);
    restore(&mut guest, &sockets[1], &bases);
    expect_fenced(&daemons[1], &mut guest, 1);

    assert!(daemons[1].log().contains("--restored"));

    // Nor does a migration bring it back.
    daemons[0].attach_with("a", "--vhost-user", &["--incoming"]);
    guest.start_log().and_then(|()| guest.migrate(&sockets[0])).unwrap();
    wait_until("it is fenced there too", TIMEOUT, || daemons[0].log().contains("vhost_guest_fenced"));
    assert!(std::fs::read(c.mnt("a")).unwrap()[..4096] == pattern(3, 1));

    let bases = save(&mut guest, &shelf);
    daemons[1].attach_with("a", "--vhost-user", &["--restored"]);
    restore(&mut guest, &sockets[1], &bases);
    assert_eq!(guest.queues[0].wait().unwrap().status, S_OK);
    assert!(read(&mut guest.queues[1], 0, 4096) == pattern(2, 1));
}

#[test]
fn the_target_of_a_migration_does_not_keep_a_booting_guest_from_its_disk() {
    let c = cluster("booting", "1");
    ["a", "shelf", "other"].iter().for_each(|disk| create(&c, disk));
    let [from, to] = ["from", "to"].map(|name| Daemon::start(&c, name));
    // Each machine is connected, and has not started its queues.
    let mut guest = connect(&from.attach("shelf", "--vhost-user"));
    guest.move_to(&from.attach("a", "--vhost-user")).unwrap();
    let socket = to.attach_with("a", "--vhost-user", &["--incoming"]);
    let mut target = connect(&to.attach("other", "--vhost-user"));
    target.move_to(&socket).unwrap();

    guest.start_at(&[0, 0]).unwrap();
    assert_eq!(write(&mut guest.queues[0], 0, &pattern(1, 1)), S_OK);
    drop(target);
    let _source = guest.start_log().and_then(|()| guest.migrate(&socket)).unwrap();
    assert!(read(&mut guest.queues[0], 0, 4096) == pattern(1, 1));
}
