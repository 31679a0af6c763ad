//! Two rooms and a witness, with real processes. The simulator has the links that fail.

use crate::common::{Cluster, pattern, read, wait_until, write_synced};
use std::time::Duration;

const LONG: Duration = Duration::from_secs(30);

#[test]
fn a_witness_hands_over_and_the_room_that_is_left_has_won() {
    let c = Cluster::new("sites");
    c.up_with(&["--mds", "3", "--cs", "2", "--shards", "1", "--capacity", "512M", "--replicas", "2:1"]);
    c.try_admin(&["host", "status", "--room", "east"]).refused(&["does not have two sites"]);
    c.down();
    for (cs, location) in [("cs1", "east.1.1"), ("cs2", "west.1.1")] {
        c.ok(&["configure-cs", "-r", &c.dir.path(cs), "--location", location]);
    }
    c.up();
    let witness = c.master();
    c.try_admin(&["host", "set-witness", "9"]).refused(&["no metadata server"]);
    c.admin(&["host", "set-witness", &witness.to_string()]);
    wait_until("another master", LONG, || c.master() != witness);

    c.try_admin(&["set-config", "mds.site.preferred=north"]).refused(&["east and west"]);
    c.admin(&["set-config", "mds.site.preferred=east"]);
    assert_eq!(c.json(&["get-config"])["mds.site.preferred"], "east");
    assert_eq!(c.json(&["host", "status", "--room", "west"])["state"], "up");
    assert!(c.admin(&["stat"]).contains(&format!("witness MDS#{witness}")));
    assert_eq!(c.json(&["stat"])["sites"]["mds"][witness as usize - 1]["witness"], true);

    c.kill("cs2");
    let image = pattern(1, 16);
    write_synced(&c.mnt("image"), &image);
    wait_until("east to win", LONG, || {
        c.try_admin(&["host", "status", "--room", "east"]).text.trim() == "won"
    });
    let west = c.try_admin(&["host", "status", "--room", "west"]);
    assert_eq!((west.code, west.text.trim()), (3, "lost"));
    assert!(read(&c.mnt("image")) == image);

    // Both rooms are on this host.
    c.try_admin(&["host", "fence", "--room", "east"]).refused(&["--force"]);
    assert_eq!(c.json(&["host", "fence", "--room", "west"])["hosts"][0]["state"], "fenced");
    c.try_admin(&["host", "unfence", "--room", "west"]).refused(&["can't unfence itself"]);
    assert_eq!(c.json(&["host", "unfence", "--room", "west", "--force"])["hosts"][0]["state"], "unfenced");
}
