//! The options of `-o`, and the owner and mode shown in place of the stored ones.

pub use super::convert::Overrides;
use crate::MAX_LANES;
use crate::config::CacheConfig;
use crate::wait::parse_timeout;
use nix::mount::MsFlags;
use shards::input;
use std::path::PathBuf;

/// An option for the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MountOption {
    RO,
    RW,
    Dev,
    NoDev,
    Suid,
    NoSuid,
    Exec,
    NoExec,
    Atime,
    NoAtime,
    Sync,
    Async,
    DirSync,
}

#[derive(Clone, Debug, Default)]
pub struct MountOptions {
    pub mount_options: Vec<MountOption>,
    pub overrides: Overrides,
    /// Mount over a directory that is not empty.
    pub nonempty: bool,
    /// Change the options of an existing mount.
    pub remount: bool,
    /// Only the user who mounted may enter.
    pub only_owner: bool,
    /// `timeout=SECONDS`: how long requests wait through failures.
    pub timeout_s: Option<u64>,
    /// `slow=MS`: requests that take longer are logged.
    pub slow_request_ms: Option<u64>,
    /// `log=FILE`, `-l FILE`.
    pub log: Option<PathBuf>,
    /// `loglevel=LEVEL`: how much the log says.
    pub log_level: Option<&'static str>,
    /// `cache=FILE,cachesize=MB`, `-C FILE -R MB`: see [`MountOptions::settle_cache`].
    pub cache_file: Option<PathBuf>,
    pub cache_mb: Option<u64>,
    pub cache: Option<CacheConfig>,
    /// `metrics=IP:PORT,metrics_open`
    pub metrics: ::metrics::Options,
    /// `subdir=PATH`, `--subdir PATH`: the directory of the cluster that is mounted. It only names the mount's source;
    /// [`crate::ClientCore::with_root`] confines the client to it.
    pub subdirectory: Option<String>,
    /// `writeback`: buffered writes, new files and removals are acknowledged before they are durable. `sync` and
    /// `syncfs` wait for them only if the kernel offers `FUSE_HAS_SYNCFS`.
    pub writes_back: bool,
    /// `lanes=N`: threads that serve the kernel; see [`MountOptions::lane_count`].
    pub lanes: Option<usize>,
    /// `open_wait=SECONDS`: see [`MountOptions::open_wait`].
    pub open_wait_s: Option<u64>,
    /// `connect_timeout=SECONDS`: how long `pstorage-mount` waits for the cluster before it mounts.
    pub connect_timeout_s: Option<u64>,
    /// `handover`: a file can be opened for writing while another host writes to it. The client needs
    /// [`crate::ClientCore::with_handover`] too.
    pub hands_over: bool,
    /// `handover_loops`: with `handover`, that also holds for a file below a loop device.
    pub hands_over_loops: bool,
    /// `handover=announced`: only for a migration that was announced.
    pub needs_announcement: bool,
}

impl MountOptions {
    /// How long an `open` for writing waits for its turn while other hosts write to the file; for
    /// [`crate::ClientCore::with_open_wait`].
    pub fn open_wait(&self) -> std::time::Duration {
        std::time::Duration::from_secs(self.open_wait_s.unwrap_or(10))
    }

    /// By default a lane for every eight cores, and at most four: the cores
    /// belong to virtual machines. With a read cache, one: the control node does all reads and writes then.
    pub fn lane_count(&self) -> usize {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        self.lanes.unwrap_or(if self.cache.is_some() { 1 } else { (cores / 8).clamp(1, 4) })
    }
}

/// An option of `-o` that the mount itself acts on.
struct OptionSpec {
    name: &'static str,
    /// What follows the name, as the help shows it: `=VALUE`, or nothing for a switch.
    value: &'static str,
    help: &'static str,
    /// A switch without a value gets `yes`.
    set: fn(&mut MountOptions, &str) -> Result<(), String>,
}

/// The parser, `--help` and the error for an unknown option all read this table.
static OPTIONS: &[OptionSpec] = &[
    OptionSpec {
        name: "subdir",
        value: "=PATH",
        help: "Mount only this directory of the cluster",
        set: |options, text| subdirectory(text).map(|path| options.subdirectory = Some(path)),
    },
    OptionSpec {
        name: "writeback",
        value: "",
        help: "Acknowledge buffered writes and new files before they are durable",
        set: |options, text| input::boolean(text).map(|on| options.writes_back = on),
    },
    OptionSpec {
        name: "timeout",
        value: "=SECONDS",
        help: "How long requests, and the start, wait through failures; or 'forever' [default: 60]",
        set: |options, text| parse_timeout(text).map(|s| options.timeout_s = Some(s)),
    },
    OptionSpec {
        name: "connect_timeout",
        value: "=SECONDS",
        help: "How long the start waits for the cluster [default: the timeout, if one is given; else 15]",
        set: |options, text| parse_timeout(text).map(|s| options.connect_timeout_s = Some(s)),
    },
    OptionSpec {
        name: "open_wait",
        value: "=SECONDS",
        help: "How long an open for writing waits for another host's writer [default: 10]",
        set: |options, text| input::seconds(0..=86_400)(text).map(|s| options.open_wait_s = Some(s)),
    },
    OptionSpec {
        name: "handover",
        value: "",
        help: "For live migration: two hosts may open a file for writing, and the lease moves to the one that writes. \
               With handover=announced, only after 'pstorage volume announce'",
        set: |options, text| {
            options.needs_announcement = text == "announced";
            options.hands_over = options.needs_announcement || input::boolean(text)?;
            Ok(())
        },
    },
    OptionSpec {
        name: "handover_loops",
        value: "",
        help: "As handover, also for loop devices: for disks of guests, never for file systems of this host",
        set: |options, text| {
            options.hands_over_loops = input::boolean(text)?;
            options.hands_over |= options.hands_over_loops;
            Ok(())
        },
    },
    OptionSpec {
        name: "lanes",
        value: "=N",
        help: "Threads that serve the kernel, 1 to 16 [default: one per 8 cores, at most 4]",
        set: |options, text| lanes(text).map(|count| options.lanes = Some(count)),
    },
    OptionSpec {
        name: "cache",
        value: "=FILE",
        help: "Read cache on a local SSD, as -C",
        set: |options, text| {
            options.cache_file = Some(text.into());
            Ok(())
        },
    },
    OptionSpec {
        name: "cachesize",
        value: "=MB",
        help: "Size of the read cache, as -R",
        set: |options, text| cache_mb(text).map(|mb| options.cache_mb = Some(mb)),
    },
    OptionSpec {
        name: "log",
        value: "=FILE",
        help: "Log file, as -l",
        set: |options, text| {
            options.log = Some(text.into());
            Ok(())
        },
    },
    OptionSpec {
        name: "loglevel",
        value: "=LEVEL",
        help: "error, warn, info or debug [default: info]",
        set: |options, text| log_level(text).map(|level| options.log_level = Some(level)),
    },
    OptionSpec {
        name: "slow",
        value: "=MS",
        help: "Log requests that take longer [default: 1000]",
        set: |options, text| {
            input::milliseconds(0..=u64::MAX)(text).map(|ms| options.slow_request_ms = Some(ms))
        },
    },
    OptionSpec {
        name: "metrics",
        value: "=IP:PORT",
        help: "Serve Prometheus metrics at this address",
        set: |options, text| input::address_with_port(text).map(|at| options.metrics.metrics = Some(at)),
    },
    OptionSpec {
        name: "metrics_open",
        value: "",
        help: "Allow a metrics address other than loopback",
        set: |options, text| input::boolean(text).map(|on| options.metrics.metrics_open = on),
    },
    OptionSpec {
        name: "allow_other",
        value: "",
        help: "All users may enter the mount [default]",
        set: |options, text| input::boolean(text).map(|on| options.only_owner = !on),
    },
    OptionSpec {
        name: "only_owner",
        value: "",
        help: "Only the user who mounted may enter",
        set: |options, text| input::boolean(text).map(|on| options.only_owner = on),
    },
    OptionSpec {
        name: "nonempty",
        value: "",
        help: "Mount over a directory that is not empty",
        set: |options, text| input::boolean(text).map(|on| options.nonempty = on),
    },
    OptionSpec {
        name: "remount",
        value: "",
        help: "Change the kernel's options of an existing mount",
        set: |options, text| input::boolean(text).map(|on| options.remount = on),
    },
];

/// Accepted without effect, as are the options that begin with `x-`.
const IGNORED: &[&str] = &[
    // Meant for mount(8) in /etc/fstab.
    "defaults",
    "auto",
    "noauto",
    "user",
    "nouser",
    "nofail",
    "_netdev",
    // Times are kept in one way only.
    "diratime",
    "nodiratime",
    "strictatime",
    "lazytime",
    "nolazytime",
    // Shown by the kernel for a mount, and repeated by mount(8) to change it.
    "default_permissions",
    "user_id=",
    "group_id=",
    "max_read=",
];

impl OptionSpec {
    fn usage(&self) -> String {
        format!("{}{}", self.name, self.value)
    }
}

fn kernel_options() -> String {
    FLAGS.iter().map(|(name, ..)| *name).collect::<Vec<_>>().join(", ")
}

/// The part of `pstorage-mount --help` that lists the options of `-o`.
pub(crate) fn options_help() -> String {
    let width = OPTIONS.iter().map(|option| option.usage().len()).max().unwrap_or(0);
    let own: Vec<String> =
        OPTIONS.iter().map(|option| format!("  {:width$}  {}", option.usage(), option.help)).collect();
    format!(
        "Mount options (-o):\n{}\nFor the kernel, see mount(8):\n  {}\nAccepted and ignored:\n  {}, x-*",
        own.join("\n"),
        kernel_options(),
        IGNORED.join(", ")
    )
}

/// What the kernel decides: the word, the option for a new mount, and the flag that changes an existing one.
static FLAGS: [(&str, MountOption, MsFlags, bool); 14] = [
    ("ro", MountOption::RO, MsFlags::MS_RDONLY, true),
    ("rw", MountOption::RW, MsFlags::MS_RDONLY, false),
    ("dev", MountOption::Dev, MsFlags::MS_NODEV, false),
    ("nodev", MountOption::NoDev, MsFlags::MS_NODEV, true),
    ("suid", MountOption::Suid, MsFlags::MS_NOSUID, false),
    ("nosuid", MountOption::NoSuid, MsFlags::MS_NOSUID, true),
    ("exec", MountOption::Exec, MsFlags::MS_NOEXEC, false),
    ("noexec", MountOption::NoExec, MsFlags::MS_NOEXEC, true),
    ("atime", MountOption::Atime, MsFlags::MS_NOATIME, false),
    ("noatime", MountOption::NoAtime, MsFlags::MS_NOATIME, true),
    ("relatime", MountOption::NoAtime, MsFlags::MS_NOATIME, true),
    ("sync", MountOption::Sync, MsFlags::MS_SYNCHRONOUS, true),
    ("async", MountOption::Async, MsFlags::MS_SYNCHRONOUS, false),
    ("dirsync", MountOption::DirSync, MsFlags::MS_DIRSYNC, true),
];

impl MountOptions {
    /// Adds the options of one `-o`.
    pub fn add(&mut self, words: &str) -> Result<(), String> {
        for word in words.split(',').map(input::trim).filter(|w| !w.is_empty()) {
            let (name, value) =
                word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value)));
            let name = input::keyword(name);
            // With its '=', so that `user=alice` does not pass for `user`.
            let key = if value.is_some() { format!("{name}=") } else { name.clone() };
            if let Some(option) = OPTIONS.iter().find(|option| option.name == name.replace('-', "_")) {
                let set = match value {
                    None if option.value.starts_with('=') => Err(format!("{} expected", option.usage())),
                    _ => (option.set)(self, value.unwrap_or("yes")),
                };
                set.map_err(|why| format!("-o {word}: {why}"))?;
            } else if let Some((_, option, ..)) = FLAGS.iter().find(|(flag, ..)| *flag == key) {
                self.mount_options.push(option.clone());
            } else if !IGNORED.contains(&key.as_str()) && !name.starts_with("x-") {
                let own = OPTIONS.iter().map(OptionSpec::usage).collect::<Vec<_>>().join(", ");
                return Err(format!("unknown mount option '{word}'; known are {}, {own}", kernel_options()));
            }
        }
        Ok(())
    }
}

fn lanes(text: &str) -> Result<usize, String> {
    let count = input::trim(text).parse().ok().filter(|count| (1..=MAX_LANES).contains(count));
    count.ok_or_else(|| format!("a number from 1 to {MAX_LANES} expected"))
}

fn log_level(text: &str) -> Result<&'static str, String> {
    let level = ["error", "warn", "info", "debug"].into_iter().find(|level| *level == input::keyword(text));
    level.ok_or_else(|| "error, warn, info or debug expected".into())
}

/// A path inside the cluster in its plain form: `/a/b`, and empty for the root.
pub fn subdirectory(path: &str) -> Result<String, String> {
    let names = path.split('/').filter(|name| !matches!(*name, "" | "."));
    match names.clone().any(|name| name == "..") || path.is_empty() {
        true => Err("a path inside the cluster without '..' is expected, such as /vms".into()),
        false => Ok(names.flat_map(|name| ["/", name]).collect()),
    }
}

/// Size of a read cache in MB, or with a unit: `10240`, `10G`.
pub fn cache_mb(text: &str) -> Result<u64, String> {
    Ok(shards::text::parse_size(text, 1 << 20)? >> 20)
}

impl MountOptions {
    /// The kernel's flags for changing a mount: all of them, as for a new one.
    pub fn remount_flags(&self) -> MsFlags {
        let mut flags = MsFlags::MS_REMOUNT | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        for option in &self.mount_options {
            if let Some((.., flag, on)) = FLAGS.iter().find(|(_, of, ..)| of == option) {
                flags.set(*flag, *on);
            }
        }
        flags
    }

    /// `-o sync`, `-o dirsync`.
    pub fn syncs_names(&self) -> bool {
        self.remount_flags().intersects(MsFlags::MS_SYNCHRONOUS | MsFlags::MS_DIRSYNC)
    }

    /// Combines the options of the read cache: file and size belong together.
    pub fn settle_cache(&mut self) -> Result<(), String> {
        self.cache = match (self.cache_file.take(), self.cache_mb.take()) {
            (None, None) => None,
            (Some(file), _) if file.as_os_str().is_empty() => {
                return Err("the read cache needs the name of a file".into());
            }
            (Some(file), Some(mb)) => {
                let bytes = mb << 20;
                crate::core::check_cache_size(bytes).map_err(|e| e.to_string())?;
                // The daemon changes its working directory.
                let path = std::path::absolute(&file).map_err(shards::text::at(&file))?;
                let path =
                    path.to_str().ok_or_else(|| format!("{}: the name is not UTF-8", path.display()))?;
                Some(CacheConfig::new(path, bytes))
            }
            (Some(file), None) => {
                return Err(format!(
                    "specify the size of the read cache {}: -R SIZE_MB (or -o cachesize=MB)",
                    file.display()
                ));
            }
            (None, Some(_)) => {
                return Err(
                    "specify the file of the read cache: -C FILE on a local SSD (or -o cache=FILE)".into()
                );
            }
        };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_of_o_are_taken_or_explained() {
        let mut options = MountOptions::default();
        options.add("rw,nosuid,nonempty,timeout=5,_netdev").unwrap();
        assert_eq!(options.mount_options, vec![MountOption::RW, MountOption::NoSuid]);
        assert!(options.nonempty && options.timeout_s == Some(5));
        assert!(options.add("bogus").unwrap_err().contains("known are"));
        assert!(options.add("timeout=0").is_err());
        for bad in ["lanes=0", "lanes=17", "lanes=x"] {
            assert!(options.add(bad).unwrap_err().contains("1 to 16"), "{bad}");
        }
        options.add("lanes=16,subdir=VMs//a/./").unwrap();
        assert_eq!(options.lane_count(), 16);
        assert_eq!(options.subdirectory.as_deref(), Some("/VMs/a"));
        for bad in ["subdir=/a/..", "subdir="] {
            assert!(options.add(bad).is_err(), "{bad}");
        }
        options.add("loglevel=debug").unwrap();
        assert_eq!(options.log_level, Some("debug"));
        assert!(options.add("loglevel=loud").unwrap_err().contains("warn, info"));
        options.add("metrics=192.0.2.1:9527").unwrap();
        assert!(options.metrics.check().is_err());
        options.add("metrics_open").unwrap();
        assert!(options.metrics.check().is_ok());
        assert!(options.add("metrics=host").unwrap_err().contains("IP:PORT"));
    }

    #[test]
    fn the_help_and_the_guide_name_every_option() {
        let (help, guide) = (options_help(), include_str!("../../../docs/admin-guide/mount-options.md"));
        let names = OPTIONS.iter().map(|option| option.name).chain(FLAGS.iter().map(|(name, ..)| *name));
        for name in names.chain(IGNORED.iter().map(|name| name.trim_end_matches('='))) {
            assert!(help.split([' ', ',', '=', '[', '\n']).any(|word| word == name), "--help lacks {name}");
            let is_described = ['`', '=', '['].iter().any(|end| guide.contains(&format!("`{name}{end}")));
            assert!(is_described, "mount-options.md lacks {name}");
        }
    }

    #[test]
    fn a_switch_takes_a_boolean_and_other_options_need_their_values() {
        let mut options = MountOptions::default();
        options.add("writeback,writeback=off,nonempty=yes,open-wait=3").unwrap();
        assert!(!options.writes_back && options.nonempty && options.open_wait_s == Some(3));
        assert_eq!(options.add("log").unwrap_err(), "-o log: log=FILE expected");
        for bad in ["ro=no", "user=alice", "nonempty=perhaps"] {
            assert!(options.add(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_mount_with_a_read_cache_has_one_lane() {
        let options =
            MountOptions { cache: Some(CacheConfig::new("/ssd/c", 64 << 20)), ..MountOptions::default() };
        assert_eq!(options.lane_count(), 1);
    }

    #[test]
    fn a_mount_is_changed_to_what_is_said_last() {
        let mut options = MountOptions::default();
        options.add("rw,remount,dev,ro,nodiratime").unwrap();
        assert!(options.remount);
        let expected = MsFlags::MS_REMOUNT | MsFlags::MS_NOSUID | MsFlags::MS_RDONLY;
        assert_eq!(options.remount_flags(), expected);
        options.add("user_id=0,group_id=0,default_permissions,allow_other,max_read=4096").unwrap();
        assert_eq!(options.remount_flags(), expected);
        assert!(!options.syncs_names());
        options.add("dirsync").unwrap();
        assert!(options.syncs_names());
    }

    #[test]
    fn a_read_cache_has_a_file_and_a_size() {
        let settled = |words: &str| {
            let mut options = MountOptions::default();
            options.add(words)?;
            options.settle_cache().map(|()| options.cache)
        };
        let cache = settled("rw,cache=/ssd/c,cachesize=64").unwrap().unwrap();
        assert_eq!((&*cache.path, cache.bytes), ("/ssd/c", 64 << 20));
        assert_eq!(settled("cache=/ssd/c,cachesize=2G").unwrap().unwrap().bytes, 2 << 30);
        assert_eq!(settled("rw"), Ok(None));
        assert!(settled("cache=/ssd/c").unwrap_err().contains("-R"));
        assert!(settled("cachesize=5").unwrap_err().contains("-C"));
        assert!(settled("cache=/ssd/c,cachesize=0").is_err());
        assert!(settled("cache=/ssd/c,cachesize=x").is_err());
    }

    #[test]
    fn values_have_units_and_keywords_any_case() {
        let mut options = MountOptions::default();
        options
            .add("RO, Timeout=2m,slow=1.5s,loglevel=WARN,log=/Log,cachesize=20Gi,metrics=[::1]:9")
            .unwrap();
        assert_eq!((options.mount_options, options.log), (vec![MountOption::RO], Some("/Log".into())));
        assert_eq!((options.timeout_s, options.slow_request_ms), (Some(120), Some(1500)));
        assert_eq!((options.log_level, options.cache_mb), (Some("warn"), Some(20 << 10)));
        assert_eq!(options.metrics.metrics, "[::1]:9".parse().ok());
    }
}
