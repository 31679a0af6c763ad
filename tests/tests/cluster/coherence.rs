//! Close-to-open between two mounts: what one host has finished, the other finds at its next `open`, and under a lock.
//! Each step follows the one before at once, within the second for which the kernel caches names.

use crate::common::Cluster;
use crate::read_cache::Mount;
use crate::semantics::{figure, small};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// One directory, as two hosts see it. `b` has created it, and so knows all its names.
struct Hosts {
    a: PathBuf,
    b: PathBuf,
}

/// What a step has seen, and what it should have seen.
type Seen = (Option<String>, Option<&'static str>);

fn text(path: &Path) -> Option<String> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        read => Some(read.unwrap_or_else(|error| error.to_string())),
    }
}

fn listing(path: &Path) -> Option<String> {
    let names = fs::read_dir(path).ok()?.map(|entry| entry.expect("listed").file_name());
    Some(names.map(|name| name.to_string_lossy().into_owned()).collect())
}

impl Hosts {
    fn a(&self, name: &str) -> PathBuf {
        self.a.join(name)
    }

    fn b(&self, name: &str) -> PathBuf {
        self.b.join(name)
    }

    /// Host a writes a file.
    fn put(&self, name: &str, text: &str) {
        fs::create_dir_all(self.a(name).parent().expect("below the root")).expect("created");
        fs::write(self.a(name), text).expect("written");
    }

    /// Host a writes a file, and host b caches all about it.
    fn share(&self, name: &str) {
        self.put(name, "old");
        assert_eq!(text(&self.b(name)).as_deref(), Some("old"), "{name}");
    }

    /// Host a renames.
    fn mv(&self, from: &str, to: &str) {
        fs::rename(self.a(from), self.a(to)).expect("renamed");
    }

    /// Host b has cached `f`, which is `f.old` by now.
    fn rotate_file(&self) {
        self.share("f");
        self.mv("f", "f.old");
        self.put("f", "new");
    }

    /// Host b has cached `d/e/f`. By now `d` is `d.old`, and there is a new one with `e/f` and `e/g`.
    fn rotate_directory(&self) {
        self.put("d.new/e/f", "new");
        self.put("d.new/e/g", "new");
        self.share("d/e/f");
        self.mv("d", "d.old");
        self.mv("d.new", "d");
    }

    /// Host b locks a file that it has open since before `change`.
    fn lock_after(&self, change: impl FnOnce()) -> File {
        self.put("lock", "");
        let lock = File::open(self.b("lock")).expect("opened");
        change();
        lock.lock().expect("locked");
        lock
    }
}

/// Runs all steps, and fails with those that have seen something else than they should.
fn check(c: &Cluster, steps: &[(&str, fn(&Hosts) -> Seen)]) {
    let second = Mount::new(c, "second", &[]);
    let mut wrong = BTreeMap::new();
    for (name, step) in steps {
        let hosts = Hosts { a: second.file(name), b: c.mnt(name) };
        fs::create_dir(&hosts.b).expect("created");
        match std::panic::catch_unwind(|| step(&hosts)) {
            Ok((seen, expected)) if seen.as_deref() == expected => {}
            outcome => drop(wrong.insert(name, outcome.ok())),
        }
    }
    assert!(wrong.is_empty(), "seen and expected: {wrong:#?}");
}

#[test]
fn an_open_finds_what_the_path_is_now() {
    let steps: &[(&str, fn(&Hosts) -> Seen)] = &[
        ("rotated", |h| {
            h.rotate_file();
            (text(&h.b("f")), Some("new"))
        }),
        ("replaced while open", |h| {
            h.share("f");
            let _keeps_it = File::open(h.b("f")).expect("opened");
            h.put("g", "new");
            h.mv("g", "f");
            (text(&h.b("f")), Some("new"))
        }),
        ("moved, and seen under its new name", |h| {
            h.share("f");
            h.mv("f", "g");
            assert!(h.b("g").exists() && text(&h.b("g")).is_some());
            (text(&h.b("f")), None)
        }),
        ("renamed by both", |h| {
            h.share("f");
            fs::rename(h.b("f"), h.b("g")).expect("renamed");
            h.mv("g", "h");
            (text(&h.b("g")), None)
        }),
        ("listed", |h| {
            h.put("f", "old");
            assert_eq!(listing(&h.b).as_deref(), Some("f"));
            h.mv("f", "g");
            (text(&h.b("f")), None)
        }),
        ("absent a moment ago", |h| {
            assert_eq!(text(&h.b("f")), None);
            h.put("f", "new");
            (text(&h.b("f")), Some("new"))
        }),
        ("append", |h| {
            h.rotate_file();
            File::options()
                .append(true)
                .open(h.b("f"))
                .and_then(|mut f| f.write_all(b"er"))
                .expect("appended");
            (text(&h.a("f")), Some("newer"))
        }),
        ("create and truncate", |h| {
            h.share("f");
            h.mv("f", "f.old");
            fs::write(h.b("f"), "new").expect("written");
            (text(&h.a("f.old")), Some("old"))
        }),
        ("exclusive", |h| {
            h.share("f");
            h.mv("f", "f.old");
            File::create_new(h.b("f")).expect("the name is free");
            h.put("g", "new");
            assert_eq!(File::create_new(h.b("g")).expect_err("taken").kind(), ErrorKind::AlreadyExists);
            (text(&h.a("f")), Some(""))
        }),
        ("parent replaced", |h| {
            h.rotate_directory();
            (text(&h.b("d/e/f")), Some("new"))
        }),
        ("absent in the old parent", |h| {
            h.rotate_directory();
            (text(&h.b("d/e/g")), Some("new"))
        }),
        ("created in the new parent", |h| {
            h.rotate_directory();
            fs::write(h.b("d/e/h"), "new").expect("written");
            (text(&h.a("d/e/h")), Some("new"))
        }),
        ("directory replaced", |h| {
            h.rotate_directory();
            (listing(&h.b("d/e")), Some("fg"))
        }),
        ("link replaced", |h| {
            h.put("1/f", "old");
            h.put("2/f", "new");
            symlink("1", h.a("current")).and_then(|()| symlink("2", h.a("next"))).expect("linked");
            assert_eq!(text(&h.b("current/f")).as_deref(), Some("old"));
            h.mv("next", "current");
            (text(&h.b("current/f")), Some("new"))
        }),
        ("looked up in order", |h| {
            (0..8).for_each(|n| h.put(&n.to_string(), "old"));
            assert!((0..5).all(|n| h.b(&n.to_string()).exists()));
            h.mv("5", "gone");
            (text(&h.b("5")), None)
        }),
        // Paths that do not use the changed names still lead to the old files.
        ("relative to a moved directory", |h| {
            use std::os::fd::AsRawFd;
            h.share("d/e/f");
            let [directory, file] = ["d/e", "d/e/f"].map(|name| File::open(h.b(name)).expect("opened"));
            let by = |open: &File| PathBuf::from(format!("/proc/self/fd/{}", open.as_raw_fd()));
            h.mv("d", "d.old");
            h.put("d/e/g", "new");
            assert_eq!(text(&by(&file)).as_deref(), Some("old"));
            assert_eq!((text(&by(&directory).join("g")), listing(&by(&directory))), (None, Some("f".into())));
            fs::write(by(&directory).join("h"), "").expect("written");
            fs::rename(by(&directory).join("h"), by(&directory).join("i")).expect("renamed");
            (text(&by(&directory).join("f")), Some("old"))
        }),
    ];
    check(&small("cto-open"), steps);
}

#[test]
fn rename_unlink_and_truncate_act_on_what_the_path_is_now() {
    let steps: &[(&str, fn(&Hosts) -> Seen)] = &[
        ("unlink", |h| {
            h.rotate_directory();
            fs::remove_file(h.b("d/e/f")).expect("removed");
            (text(&h.a("d.old/e/f")), Some("old"))
        }),
        ("rename", |h| {
            h.rotate_directory();
            fs::rename(h.b("d/e/f"), h.b("f")).expect("renamed");
            (text(&h.b("f")), Some("new"))
        }),
        ("rename of a rotated file", |h| {
            h.rotate_file();
            fs::rename(h.b("f"), h.b("g")).expect("renamed");
            (text(&h.b("g")), Some("new"))
        }),
        ("rotated by both", |h| {
            h.rotate_file();
            fs::rename(h.b("f"), h.b("f.old")).expect("renamed");
            (text(&h.a("f.old")), Some("new"))
        }),
        ("truncate", |h| {
            h.rotate_file();
            nix::unistd::truncate(&h.b("f"), 1).expect("truncated");
            (text(&h.a("f.old")), Some("old"))
        }),
    ];
    check(&small("cto-change"), steps);
}

#[test]
fn a_name_of_any_kind_is_made_where_its_path_leads_now() {
    use std::os::fd::AsRawFd;
    let c = small("cto-make");
    let second = Mount::new(&c, "second", &[]);
    let calls: [(&str, fn(&Hosts, &Path) -> io::Result<()>); 6] = [
        ("mkdir", |_, path| fs::create_dir(path)),
        ("mkfifo", |_, path| Ok(nix::unistd::mkfifo(path, nix::sys::stat::Mode::S_IRWXU)?)),
        ("symlink", |_, path| symlink("x", path)),
        ("link", |h, path| fs::hard_link(h.b("source"), path)),
        ("creat", |_, path| File::create_new(path).map(drop)),
        ("bind", |_, path| std::os::unix::net::UnixListener::bind(path).map(drop)),
    ];
    // `.` is the directory that has moved, as for a shell that works there.
    let cases = [
        ("./new", Ok("d.old/e/new")),
        ("./g", Ok("d.old/e/g")),
        ("d/e/new", Ok("d/e/new")),
        ("d/e/sub/new", Ok("d/e/sub/new")),
        ("d/e/g", Err(ErrorKind::AlreadyExists)),
        ("d/e/none/new", Err(ErrorKind::NotFound)),
    ];
    for (call, make) in calls {
        // The kernel does not repeat a `bind`, which may therefore follow a cached path.
        for (n, (path, expected)) in cases[..if call == "bind" { 2 } else { cases.len() }].iter().enumerate()
        {
            let h = Hosts { a: second.file(&format!("{call}{n}")), b: c.mnt(&format!("{call}{n}")) };
            ["source", "d/e/f", "d.new/e/g", "d.new/e/sub/f"].iter().for_each(|name| h.put(name, ""));
            let working = File::open(h.b("d/e")).expect("opened");
            h.mv("d", "d.old");
            h.mv("d.new", "d");
            let relative =
                path.strip_prefix("./").map(|name| format!("/proc/self/fd/{}/{name}", working.as_raw_fd()));
            let made = make(&h, &relative.map_or_else(|| h.b(path), PathBuf::from));
            assert_eq!(made.map_err(|error| error.kind()), expected.map(drop), "{call} {path}");
            assert!(expected.iter().all(|at| h.a(at).symlink_metadata().is_ok()), "{call} {path}");
        }
    }
}

#[test]
fn under_a_lock_attributes_names_and_open_files_are_current() {
    fn size(path: &Path) -> Option<String> {
        fs::metadata(path).ok().map(|found| found.len().to_string())
    }
    let steps: &[(&str, fn(&Hosts) -> Seen)] = &[
        ("size", |h| {
            let _lock = h.lock_after(|| {
                h.share("f");
                assert_eq!(size(&h.b("f")).as_deref(), Some("3"));
                h.put("f", "longer");
            });
            (size(&h.b("f")), Some("6"))
        }),
        ("name", |h| {
            let _lock = h.lock_after(|| {
                h.share("f");
                h.mv("f", "g");
            });
            // Older kernels can't expire a name.
            let release = fs::read_to_string("/proc/sys/kernel/osrelease").expect("read");
            let version: Vec<u32> = release.split('.').map_while(|part| part.parse().ok()).collect();
            (size(&h.b("f")).filter(|_| version[..2] >= [6, 2][..]), None)
        }),
        ("data of an open file", |h| {
            h.share("f");
            let (file, mut bytes) = (File::open(h.b("f")).expect("opened"), [0; 9]);
            let _lock = h.lock_after(|| {
                file.read_at(&mut bytes, 0).expect("read");
                h.put("f", "longer");
            });
            let len = file.read_at(&mut bytes, 0).expect("read");
            (String::from_utf8(bytes[..len].to_vec()).ok(), Some("longer"))
        }),
        ("edits in turn", |h| {
            h.put("lock", "");
            h.put("list", "\n");
            for (n, host) in [&h.a, &h.b, &h.a, &h.b, &h.a, &h.b].into_iter().enumerate() {
                let mut edit = Command::new("flock");
                edit.arg(host.join("lock")).args(["sed", "-i", &format!("s/$/{n}/")]).arg(host.join("list"));
                assert!(edit.status().expect("it runs").success());
            }
            (text(&h.a("list")), Some("012345\n"))
        }),
    ];
    check(&small("cto-lock"), steps);
}

#[test]
fn an_open_goes_by_the_mode_and_the_owner_that_the_file_has_now() {
    use std::os::unix::fs::{PermissionsExt, chown};
    use std::os::unix::process::CommandExt;
    const USER: u32 = 4711;
    if !nix::unistd::geteuid().is_root() {
        return crate::common::skipped("only root can open a file as another user");
    }
    let c = small("coherence-modes");
    let second = Mount::new(&c, "second", &[]);
    let set_mode =
        |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("set");
    let may_read = |name: &str| {
        let script = format!("exec <{name}");
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &script])
            .current_dir(c.mnt(""))
            .uid(USER)
            .output()
            .expect("sh runs")
            .status
            .success()
    };
    for (name, mode, owner) in [("public", 0o644, 0), ("given", 0o600, USER)] {
        let file = second.file(name);
        fs::write(&file, "text").and_then(|()| chown(&file, Some(owner), None)).expect("made");
        set_mode(&file, mode);
        assert!(may_read(name), "{name}");
        chown(&file, Some(0), None).expect("taken");
        set_mode(&file, 0o600);
        assert!(!may_read(name), "{name}");
    }
}

#[test]
fn what_was_stored_through_a_mapping_is_there_for_the_next_holder_of_the_lock() {
    let Ok(python) = pstorage_tests::debian::Debian::with(&["python3"]) else {
        return crate::common::skipped("there is no Python");
    };
    let c = small("coherence-mapped");
    let second = Mount::new(&c, "second", &[]);
    // Many locks in a row bring a delegation, which the reader's lock recalls.
    let script = "import fcntl, mmap, os, sys
ours = os.open('file', os.O_RDWR | os.O_CREAT); os.ftruncate(ours, 4096); os.fsync(ours); pages = mmap.mmap(ours, 0)
theirs = os.open(sys.argv[1], os.O_RDONLY)
for locks in [1, 100]:
    for value in range(1, locks + 1):
        fcntl.lockf(ours, fcntl.LOCK_EX); pages[0] = value; fcntl.lockf(ours, fcntl.LOCK_UN)
    fcntl.lockf(theirs, fcntl.LOCK_SH); print(os.pread(theirs, 1, 0)[0]); fcntl.lockf(theirs, fcntl.LOCK_UN)";
    let line = format!("{} -c \"$0\" \"$1\"", python.command("python3"));
    let mut shell = Command::new("sh");
    shell.args(["-c", &line, script]).arg(second.file("file")).current_dir(c.mnt(""));
    assert_eq!(crate::common::run_command(&mut shell).ok(), "1\n100\n");
}

#[test]
fn a_delegated_directory_that_another_host_moves_is_not_filled_by_its_old_path() {
    let c = crate::semantics::small_with_writeback("cto-delegated");
    let second = Mount::new(&c, "second", &[]);
    for (top, moved) in [("a", "a/d"), ("b", "b")] {
        fs::create_dir_all(c.mnt(top).join("d")).expect("created");
        (0..30).for_each(|n| fs::write(c.mnt(&format!("{top}/d/{n}")), "old").expect("written"));
        fs::rename(second.file(moved), second.file(&format!("{top}.old"))).expect("renamed");
        fs::create_dir_all(second.file(top).join("d")).expect("created");
        fs::write(c.mnt(top).join("d/new"), "new").expect("written");
        assert_eq!(listing(&second.file(top).join("d")).as_deref(), Some("new"), "{moved}");
    }
}

#[test]
fn an_open_is_checked_although_the_last_call_of_its_thread_was_retried() {
    let c = small("cto-retried");
    let second = Mount::new(&c, "second", &[]);
    fs::create_dir(c.mnt("d")).expect("created");
    fs::rename(second.file("d"), second.file("moved")).expect("renamed");
    fs::create_dir(second.file("d")).expect("created");
    fs::write(second.file("d/f"), "old").expect("written");
    fs::write(second.file("d/new"), "new").expect("written");
    // This `stat` goes through the moved directory and is retried. Another thread then looks up the same names.
    let path = c.mnt("d/f");
    assert!(path.is_file() && std::thread::spawn(move || path.is_file()).join().expect("no panic"));
    fs::rename(second.file("d/new"), second.file("d/f")).expect("renamed");
    assert_eq!(fs::read_to_string(c.mnt("d/f")).expect("read"), "new");
}

#[test]
fn an_open_does_not_fail_because_another_host_keeps_replacing_the_name() {
    let c = small("cto-replaced");
    let second = Mount::new(&c, "second", &[]);
    let replace = |n: u32| {
        fs::write(second.file("new"), format!("{n:08}").repeat(1000)).expect("written");
        fs::rename(second.file("new"), second.file("f")).expect("renamed");
    };
    replace(0);
    // `open` with `O_CREAT`, as for a lock file that its users remove.
    let create = |path: PathBuf| {
        let flags = nix::fcntl::OFlag::O_CREAT;
        nix::fcntl::open(&path, flags, nix::sys::stat::Mode::S_IRWXU).map_err(io::Error::from)?;
        fs::remove_file(path)
            .or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
    };
    let is_over = AtomicBool::new(false);
    let repeat = |step: &(dyn Fn() -> io::Result<()> + Sync)| {
        let results = std::iter::repeat_with(step).take_while(|_| !is_over.load(Ordering::Relaxed));
        results.filter_map(Result::err).map(|error| error.to_string()).collect::<Vec<_>>()
    };
    let read = || {
        let text = fs::read_to_string(c.mnt("f"))?;
        let is_whole = text.len() == 8000 && text == text[..8].repeat(1000);
        if is_whole { Ok(()) } else { Err(io::Error::other("torn")) }
    };
    let errors = std::thread::scope(|scope| {
        let threads = [
            scope.spawn(|| repeat(&read)),
            scope.spawn(|| repeat(&read)),
            scope.spawn(|| repeat(&|| create(c.mnt("lock")))),
            scope.spawn(|| repeat(&|| create(second.file("lock")))),
        ];
        let replaced = scope.spawn(|| {
            for n in 1..100 {
                replace(n);
                std::thread::sleep(Duration::from_millis(u64::from(n % 4) * 10));
            }
        });
        let replaced = replaced.join();
        is_over.store(true, Ordering::Relaxed);
        replaced.expect("no panic");
        threads.map(|thread| thread.join().expect("no panic"))
    });
    assert!(errors.iter().all(Vec::is_empty), "two readers, two creators: {errors:?}");
}

#[test]
fn a_path_of_any_depth_is_checked_by_one_request_and_stat_needs_none() {
    let c = small("cto-cost");
    fs::create_dir_all(c.mnt("a/b/c/d/e/f")).expect("created");
    let path = c.mnt("a/b/c/d/e/f/g");
    let _has_the_lease = File::create(&path).expect("created");
    let requests = |step: &dyn Fn()| {
        let before = figure(&c, "mds_requests");
        (0..300).for_each(|_| step());
        figure(&c, "mds_requests") - before
    };
    // Once a second the kernel looks up each component.
    assert!(requests(&|| assert!(path.exists())) < 100);
    let opens = requests(&|| drop(File::open(&path).expect("opened")));
    assert!((300..600).contains(&opens), "{opens}");
}

#[test]
fn snapshots_follow_their_file_into_a_new_directory() {
    use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
    let c = crate::semantics::small_with_writeback("cto-snapshots");
    let second = Mount::new(&c, "second", &[]);
    let ways: [(&str, fn(&Path, &Path)); 3] = [
        ("renamed", |from, to| fs::rename(from, to).expect("renamed")),
        ("linked", |from, to| fs::hard_link(from, to).expect("linked")),
        ("exchanged", |from, to| {
            fs::write(to, "").expect("written");
            renameat2(AT_FDCWD, to, AT_FDCWD, from, RenameFlags::RENAME_EXCHANGE).expect("exchanged");
        }),
    ];
    for (name, bring) in ways {
        let (disk, snapshot) = (format!("{name}.raw"), format!("{name}/.snapshots/disk@s"));
        fs::write(c.mnt(&disk), name).expect("written");
        c.admin(&["snapshot", "create", &format!("/{disk}"), "s"]);
        fs::create_dir(c.mnt(name)).expect("created");
        // Enough for a delegation.
        (0..8).for_each(|n| fs::write(c.mnt(&format!("{name}/{n}")), "").expect("written"));
        assert_eq!(text(&c.mnt(&snapshot)), None);
        bring(&c.mnt(&disk), &c.mnt(name).join("disk"));
        for path in [c.mnt(&snapshot), second.file(&snapshot)] {
            assert_eq!(text(&path).as_deref(), Some(name), "{}", path.display());
        }
    }
}
