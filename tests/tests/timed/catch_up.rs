//! Chunk servers are lost one after another under writes, with real processes and default settings: nothing fails,
//! nothing acknowledged is lost, and servers that return are sent only what they lack.

use crate::common::{Cluster, Dir, Load, at_most, pattern, read, wait_until, write_synced};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

const BLOCK_BYTES: u64 = 4096;
/// Longest that a write may take.
const STALL: Duration = Duration::from_secs(5);

/// Sum of a counter over all chunk servers. Counters of a restarted server begin at zero.
fn sum(stat: &serde_json::Value, counter: &str) -> u64 {
    let servers = stat["cs"].as_array().expect("a list");
    servers.iter().map(|cs| cs[counter].as_u64().unwrap_or_else(|| panic!("no {counter} in {cs}"))).sum()
}

/// Counters of the killed servers are lost. The other servers, which did the repair, have theirs.
fn sum_of_survivors(stat: &serde_json::Value, counter: &str) -> u64 {
    let servers = stat["cs"].as_array().expect("a list").iter();
    let survivors: Vec<_> = servers.filter(|cs| cs["cs"].as_u64() > Some(2)).collect();
    sum(&serde_json::json!({ "cs": survivors }), counter)
}

/// A file of several chunks. One block of each is overwritten now and then.
struct Image {
    bytes: Vec<u8>,
    chunk_bytes: u64,
    longest: Duration,
}

impl Image {
    fn new(c: &Cluster, chunks: u64, chunk_bytes: u64) -> Image {
        let bytes = pattern(1, (chunks * chunk_bytes / BLOCK_BYTES) as usize);
        write_synced(&c.mnt("image"), &bytes);
        Image { bytes, chunk_bytes, longest: Duration::ZERO }
    }

    /// Writes and syncs one block of each chunk.
    fn touch(&mut self, c: &Cluster, seed: u64) {
        let file = std::fs::OpenOptions::new().write(true).open(c.mnt("image")).expect("opens");
        for at in (0..self.bytes.len() as u64).step_by(self.chunk_bytes as usize) {
            let block = pattern(seed * 1000 + at / self.chunk_bytes, 1);
            let at = at + seed * 17 % 1000 * BLOCK_BYTES;
            let began = Instant::now();
            file.write_all_at(&block, at).expect("writes go on");
            file.sync_data().expect("syncs go on");
            self.longest = self.longest.max(began.elapsed());
            self.bytes[at as usize..at as usize + block.len()].copy_from_slice(&block);
        }
    }
}

/// Number of the image's chunks with replicas on both of these servers. With both gone these chunks are below their
/// minimum, and must be copied in full before writes go on.
fn on_both(c: &Cluster, lost: [u64; 2]) -> u64 {
    let chunks = c.json(&["explain", "/image"])["chunks"].as_array().expect("a list").clone();
    let is_on = |chunk: &&serde_json::Value, cs: u64| {
        chunk["replicas"].as_array().is_some_and(|all| all.iter().any(|r| r["cs"] == cs))
    };
    chunks.iter().filter(|chunk| lost.iter().all(|cs| is_on(chunk, *cs))).count() as u64
}

/// Kills two of five chunk servers, one after the other with `alone` in between, and restarts them after `away`.
fn two_lost(name: &str, chunks: u64, chunk_bytes: u64, alone: Duration, away: Duration) {
    let c = Cluster { dir: Dir::on_disk(name) };
    let capacity = format!("{}M", ((3 * chunks * chunk_bytes) >> 20).max(1024));
    c.up_with(&["--cs", "5", "--shards", "1", "--capacity", &capacity]);
    // Moves to the servers that return would count as full copies.
    c.admin(&["set-config", "mds.balance.margin=0"]);
    c.admin(&["set-attr", "/", &format!("chunk-size={chunk_bytes}")]);
    let mut image = Image::new(&c, chunks, chunk_bytes);
    let mut load = Load::new(&c.mnt("load"));
    // Long enough for watermarks to reach the disks: whatever a replica does not know to be committed is sent again.
    load.run_for(Duration::from_secs(4));
    c.wait_healthy();
    let before = c.json(&["stat"]);
    let whole = on_both(&c, [1, 2]) + 1; // the load's chunk may be one of them

    for (seed, lost) in [(1, "cs1"), (2, "cs2")] {
        c.kill(lost);
        image.touch(&c, seed);
        load.run_for(alone);
    }
    load.run_for(away);
    image.touch(&c, 3);
    let stall = image.longest.max(load.longest);
    println!("two chunk servers killed: longest synced write {stall:?}");
    assert!(stall < at_most(STALL), "a write stalled for {stall:?}{}", c.logs());

    // Both come back. Most of the chunks had a replica on one of them.
    c.up();
    load.run_for(Duration::from_millis(500));
    c.wait_healthy();
    wait_until("heartbeats to report the catch-ups", Duration::from_secs(20), || {
        load.run_for(Duration::from_millis(1500));
        sum_of_survivors(&c.json(&["stat"]), "catch_ups")
            >= sum_of_survivors(&before, "catch_ups") + chunks / 4
    });
    let after = c.json(&["stat"]);
    let grown = |counter| sum_of_survivors(&after, counter) - sum_of_survivors(&before, counter);
    let (catch_ups, bytes) = (grown("catch_ups"), sum(&after, "catch_up_bytes"));
    let (full, full_bytes) = (grown("full_copies"), sum(&after, "full_copy_bytes"));
    println!(
        "{catch_ups} catch-ups of {} KiB, {full} full copies of {} KiB; {whole} chunks were on both",
        bytes >> 10,
        full_bytes >> 10
    );
    // Except the load's chunk: the load rewrites all of it again and again, so catching up copies it whole.
    assert!(
        full <= whole + 2,
        "those that held data when they left and came back whole are caught up: {after:#}"
    );
    assert!(bytes < catch_ups * chunk_bytes / 4, "{bytes} bytes of {catch_ups} chunks");

    assert!(read(&c.mnt("image")) == image.bytes, "what was acknowledged is there");
    load.verify(&c.mnt("load"));
    load.close();
    c.check(); // compares all replicas
}

#[test]
fn two_chunk_servers_lost_one_after_another_cost_a_short_stall_and_return_by_catch_up() {
    let _alone = crate::alone();
    two_lost("two-lost", 12, 4 << 20, Duration::from_secs(3), Duration::from_secs(2));
}

/// The same with chunks of the default size, and servers away for a minute. Takes two minutes and 4 GB.
#[test]
#[ignore = "takes two minutes"]
fn two_chunk_servers_lost_for_a_minute_return_by_catch_up() {
    let _alone = crate::alone();
    two_lost("two-lost-long", 12, 64 << 20, Duration::from_secs(10), Duration::from_secs(60));
}
