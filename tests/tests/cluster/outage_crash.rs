//! A mount whose serving process crashes while there is no master.

use crate::common::{Running, pattern, read, run_command, send, serving_pid, wait_until, write_synced};
use crate::read_cache::Mount;
use crate::semantics::small;
use crate::takeover::survives_crashes;
use pstorage_tests::processes::children_of;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

fn parent_of(pid: u32) -> u32 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok()).expect("a parent")
}

#[test]
fn the_mount_point_answers_and_all_else_waits_until_it_is_killed_or_served() {
    if !survives_crashes() {
        return;
    }
    let c = small("outage-crash");
    let mount = Mount::new(&c, "guests", &["-o", "timeout=forever,lanes=2"]);
    fs::set_permissions(mount.file(""), Permissions::from_mode(0o751)).unwrap();
    write_synced(&mount.file("disk"), &pattern(1, 256));
    let stat = || {
        let mut stat = Command::new("timeout");
        stat.args(["-s", "KILL", "30", "stat", "-c", "%a %u %h %i %y"]).arg(mount.file(""));
        run_command(&mut stat).ok().to_string()
    };
    let (before, serving) = (stat(), serving_pid(&mount.file("")));
    assert!(before.starts_with("751 "), "{before}");
    let (supervisor, data) = (parent_of(serving), pattern(2, 256));
    let source = c.dir.path("source");
    fs::write(&source, &data).unwrap();
    let start = |line: &str| {
        Running(
            Command::new("sh").args(["-c", line, &source]).arg(mount.file("")).spawn().expect("it starts"),
        )
    };
    let has_ended = |program: &mut Running| program.0.try_wait().expect("it is ours").is_some();

    c.kill("mds1");
    let mut waiting = vec![start(r#"exec dd if="$0" of="$1/disk" bs=1M conv=notrunc,fsync status=none"#)];
    // The second crash hits a process that has read requests only to get past them.
    for round in 0..2 {
        let successor = children_of(supervisor).pop().expect("a serving process");
        send("-KILL", successor.as_raw() as u32);
        waiting.push(start(&format!(r#"exec mkdir "$1/made-{round}""#)));
        let mut killed = start(r#"exec stat -f "$1""#);
        // Longer than the kernel uses the attributes without asking.
        std::thread::sleep(Duration::from_secs(3));
        assert_eq!(stat(), before);
        assert!(!has_ended(&mut killed));
        killed.signal("-KILL");
        wait_until("the killed program ends", TIMEOUT, || has_ended(&mut killed));
        assert!(!waiting.iter_mut().any(has_ended));
    }

    c.up_with(&[]);
    wait_until("the programs end", TIMEOUT, || waiting.iter_mut().all(has_ended));
    assert!(waiting.iter_mut().all(|program| program.0.wait().expect("it has ended").success()));
    assert!(read(&c.mnt("disk")) == data, "the write is missing");
    assert!(c.mnt("made-0").is_dir() && c.mnt("made-1").is_dir());
}
