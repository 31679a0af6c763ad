//! The administrator's command: pstorage.
//!
//! The `commands` parse their arguments and print, with `tables`. The work that they share is in the crates below:
//! [`admin`], [`transfer`], [`pstorage_http`] and [`backup`].

// These shadow the macros of the standard library in all modules below, so that no name of a host, a mount or a file can
// send a control character to a terminal. `println!` and `eprintln!` print exactly one line; see `print_page` for more.
macro_rules! println {
    () => { std::println!() };
    ($($words:tt)+) => { std::println!("{}", shards::output::one_line(&format!($($words)+))) };
}
macro_rules! print {
    ($($words:tt)+) => { std::print!("{}", shards::output::printable(&format!($($words)+))) };
}
macro_rules! eprintln {
    () => { std::eprintln!() };
    ($($words:tt)+) => { std::eprintln!("{}", shards::output::one_line(&format!($($words)+))) };
}

mod commands;
mod conf;
mod help;
pub mod programs;
mod retention;
mod tables;
mod typed;

pub use commands::setup::token::JoinToken;

use admin::mds_link::MdsLink;
#[cfg(test)]
use admin::sample;
use discovery::Found;
use shards::input::{self, TextFile};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::IsTerminal;
use std::net::SocketAddr;
use std::path::{Component, Path, PathBuf};
use wire::NodeId;

/// What every command needs to know.
#[derive(Clone, Debug)]
struct Context {
    pub cluster: Option<String>,
    pub etc: PathBuf,
    pub json: bool,
}

/// Errors of commands are sentences for the administrator, on one line.
type Outcome<T = ()> = Result<T, String>;

/// Replaces a small text file atomically.
fn store(path: &Path, file: TextFile) -> Outcome {
    shards::ring::replace_file(path, &file.into_bytes()).map_err(shards::text::at(path))
}

impl Context {
    pub fn cluster(&self) -> Outcome<&str> {
        let name = self
            .cluster
            .as_deref()
            .ok_or("specify the cluster: pstorage -c CLUSTER … (or set PSTORAGE_NAME)")?;
        wire::check_cluster_name(name)?;
        Ok(name)
    }

    pub fn cluster_dir(&self) -> Outcome<PathBuf> {
        Ok(self.access()?.dir())
    }

    pub fn access(&self) -> Outcome<admin::Access> {
        Ok(admin::Access { cluster: self.cluster()?.into(), etc: self.etc.clone() })
    }

    pub fn keyring(&self) -> Outcome<client::keys::Keyring> {
        Ok(self.access()?.keyring())
    }

    /// Metadata servers named in bs.list; none when there is no such file.
    pub fn bs_list(&self) -> Outcome<Vec<SocketAddr>> {
        discovery::bs_list::read(&self.etc, self.cluster()?)
    }

    /// The metadata servers that the administrator named, and those of bs.list as far as it can be read now: its names
    /// may not be resolved. Those of mds.list follow. If none are named, those that are found.
    pub fn mds_by(&self, named: &[SocketAddr]) -> Outcome<Vec<SocketAddr>> {
        if named.is_empty() {
            return self.mds();
        }
        let reported = discovery::mds_list::read(&self.etc, self.cluster()?);
        let listed = wire::mds_api::mds_to_try(&self.bs_list().unwrap_or_default(), &reported);
        Ok([named, &listed].concat())
    }

    /// Metadata servers of the cluster, as [`discovery`] finds them.
    pub fn mds(&self) -> Outcome<Vec<SocketAddr>> {
        self.find().map(|found| found.addrs)
    }

    /// The same, and how they were found.
    pub fn find(&self) -> Outcome<Found> {
        Ok(self.access()?.find()?)
    }

    pub fn link(&self) -> Outcome<MdsLink> {
        Ok(self.access()?.link()?)
    }

    /// Connects through the metadata servers that the administrator named, if any.
    pub fn link_by(&self, named: &[SocketAddr]) -> Outcome<MdsLink> {
        if named.is_empty() {
            return self.link();
        }
        Ok(self.access()?.link_to(&self.mds_by(named)?)?)
    }

    fn taken_out_path(&self) -> Outcome<PathBuf> {
        Ok(self.access()?.revoked_nodes_path())
    }

    /// Nodes that were taken out of the cluster from this host. Servers can't be asked: they may run on such a node.
    fn taken_out(&self) -> Outcome<BTreeSet<NodeId>> {
        Ok(self.access()?.revoked_nodes()?)
    }

    /// From now on no command on this host talks to servers on this node.
    pub fn note_taken_out(&self, node: NodeId) -> Outcome {
        let path = self.taken_out_path()?;
        let _lock = self.lock()?;
        if self.taken_out()?.contains(&node) {
            return Ok(());
        }
        store(&path, TextFile::read_or_empty(&path)?.with_line(&node.to_string()))
    }

    pub fn forget_taken_out(&self) -> Outcome {
        let path = self.taken_out_path()?;
        shards::text::none_if_missing(std::fs::remove_file(&path)).map_err(shards::text::at(&path))?;
        Ok(())
    }

    pub fn bs_list_path(&self) -> Outcome<PathBuf> {
        Ok(discovery::bs_list::path(&self.etc, self.cluster()?))
    }

    /// Locks files that several commands add to, while one reads and replaces them. Not reentrant.
    pub fn lock(&self) -> Outcome<File> {
        let path = self.etc.join("lock");
        let fail = shards::text::at(&path);
        std::fs::create_dir_all(&self.etc).map_err(fail)?;
        let file = shards::host::open_lock(&self.etc).map_err(fail)?;
        file.lock().map_err(fail)?;
        Ok(file)
    }

    /// Adds addresses that are not in bs.list yet. What the administrator wrote stays as it is.
    pub fn add_to_bs_list(&self, addrs: &[SocketAddr]) -> Outcome {
        if addrs.is_empty() {
            return Ok(());
        }
        let path = self.bs_list_path()?;
        let known = self.bs_list().unwrap_or_default(); // Before the lock: resolving names may take long.
        let _lock = self.lock()?;
        let (mut file, mut is_changed) = (TextFile::read_or_empty(&path)?, false);
        for addr in addrs.iter().filter(|addr| !known.contains(addr)) {
            if let Some(longer) = discovery::bs_list::with(&file, *addr) {
                (file, is_changed) = (longer, true);
            }
        }
        if is_changed { store(&path, file) } else { Ok(()) }
    }

    /// Takes the address of a removed server out of bs.list; names of hosts stay. If nothing is left there, `others`
    /// take its place.
    pub fn remove_from_bs_list(&self, gone: SocketAddr, others: &[SocketAddr]) -> Outcome {
        let path = self.bs_list_path()?;
        let lock = self.lock()?;
        let Some(left) = discovery::bs_list::without(&TextFile::read_or_empty(&path)?, gone) else {
            return Ok(());
        };
        store(&path, left)?;
        drop(lock);
        // Names that can't be resolved now are left, too.
        if self.bs_list().is_ok_and(|left| left.is_empty()) { self.add_to_bs_list(others) } else { Ok(()) }
    }

    /// Says what was done: in a sentence, or with --json by its facts.
    pub fn tell(&self, facts: serde_json::Value, sentence: &str) -> Outcome {
        if self.json {
            return print_json(&facts);
        }
        println!("{sentence}");
        Ok(())
    }

    /// The same with several lines: see [`print_page`].
    pub fn tell_page(&self, facts: serde_json::Value, page: &str) -> Outcome {
        if self.json {
            return print_json(&facts);
        }
        print_page(page);
        Ok(())
    }

    /// For a command that goes on running: the JSON takes one line, so that a script can read it at once.
    pub fn announce(&self, facts: serde_json::Value, sentence: &str) {
        if self.json { println!("{facts}") } else { println!("{sentence}") }
    }

    /// Prints a line for people, and nothing with --json.
    pub fn say(&self, line: &str) {
        if !self.json {
            println!("{line}");
        }
    }

    /// Prints the result with --json, and nothing otherwise.
    pub fn tell_json(&self, facts: serde_json::Value) -> Outcome {
        if self.json { print_json(&facts) } else { Ok(()) }
    }
}

/// How commands take the paths that they are given.
#[derive(clap::Args)]
struct Paths {
    /// Treat paths as paths inside the cluster, even if they are on a mount of this host.
    #[arg(short = 'p')]
    pub inside: bool,
}

/// A path of this host that leads into a mounted cluster.
struct OnMount {
    pub cluster: String,
    /// The path inside the cluster.
    pub inside: String,
    pub mount_point: PathBuf,
}

/// The cluster that is mounted where a path of this host leads. The mount itself is not asked, unless a link leads
/// there: if its cluster is in trouble, it may not answer.
fn on_mount(path: &str) -> Option<OnMount> {
    let mut plain = PathBuf::new();
    for part in std::path::absolute(path).ok()?.components() {
        if part == Component::ParentDir {
            plain.pop();
        } else {
            plain.push(part);
        }
    }
    // Follows links, as far as the path exists.
    let real = |above: &Path| Some(above.canonicalize().ok()?.join(plain.strip_prefix(above).ok()?));
    inside_mount(&plain).or_else(|| inside_mount(&plain.ancestors().find_map(real)?)).or_else(|| {
        // For the host, MOUNT_POINT@SNAPSHOT lies beside the mount.
        let (owner, snapshot) = path.rsplit_once('@').filter(|_| !plain.exists())?;
        on_mount(owner).map(|found| OnMount { inside: format!("{}@{snapshot}", found.inside), ..found })
    })
}

fn inside_mount(plain: &Path) -> Option<OnMount> {
    let mount = shards::host::mount_of(plain)?;
    let source = mount.source.strip_prefix("pstorage://")?;
    let (cluster, subdirectory) = source.split_once('/').unwrap_or((source, ""));
    let parts =
        [Path::new(subdirectory), mount.root.strip_prefix("/").ok()?, plain.strip_prefix(&mount.dir).ok()?];
    let inside = parts.iter().fold(PathBuf::from("/"), |inside, part| inside.join(part));
    Some(OnMount { cluster: cluster.into(), inside: inside.to_str()?.into(), mount_point: mount.dir })
}

/// How many replicas writes need if only the `normal` number was given: one server may be away.
fn usual_minimum(normal: u8) -> u8 {
    normal.saturating_sub(1).max(1)
}

/// Prints a value for programs.
fn print_json(value: &impl serde::Serialize) -> Outcome {
    print_page(serde_json::to_string_pretty(value).map_err(|e| e.to_string())?);
    Ok(())
}

/// Prints several lines. The names in them must be escaped already, as those in a [`tables::Table`] are.
fn print_page(page: impl std::fmt::Display) {
    print!("{page}\n");
}

/// A page of these lines, whatever names they hold.
fn page_of(lines: &[String]) -> String {
    lines.iter().map(|line| shards::output::one_line(line)).collect::<Vec<_>>().join("\n")
}

/// The flag of a command that asks before it lowers redundancy, or does what can't be undone.
#[derive(clap::Args, Clone, Copy)]
struct Consent {
    /// Do not ask. Without a terminal nothing is asked either.
    #[arg(short = 'y', long)]
    yes: bool,
}

impl Consent {
    pub fn ask(self, question: &str) -> Outcome {
        confirm(self.yes, question)
    }
}

fn is_asking(yes: bool) -> bool {
    !yes && std::io::stdin().is_terminal()
}

/// Asks before something is lost, unless `yes`. Without a terminal nothing is asked, so that scripts go on.
fn confirm(yes: bool, question: &str) -> Outcome {
    if !is_asking(yes) {
        return Ok(());
    }
    eprint!("{} yes or no: ", shards::output::one_line(question));
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).map_err(|error| format!("reading the answer: {error}"))?;
    match &*input::keyword(&answer) {
        "yes" | "y" => Ok(()),
        _ => Err("nothing was changed".into()),
    }
}

/// `N` or `N:M`: the wanted number of replicas, and how many of them writes need at least.
fn parse_replicas(text: &str) -> Outcome<(u8, u8)> {
    let number = |digits: &str| input::trim(digits).parse::<u8>().ok().filter(|n| (1..=15).contains(n));
    let text = input::bare(text);
    let read = match text.split_once(':') {
        Some((normal, minimum)) => number(normal).zip(number(minimum)),
        None => number(text).map(|normal| (normal, usual_minimum(normal))),
    };
    let (normal, minimum) = read.ok_or("expected N or N:M with numbers from 1 to 15, such as 3:2")?;
    if minimum > normal {
        return Err(format!(
            "minimum {minimum} is larger than the number of replicas {normal}: use N:M with M <= N"
        ));
    }
    Ok((normal, minimum))
}

/// A server's number as people type or paste it: `3`, `CS#3` or `cs3`, with `kind` before it.
fn parse_id(kind: &str, text: &str) -> Outcome<u32> {
    let lower = input::keyword(text);
    let digits =
        lower.strip_prefix(&*kind.to_ascii_lowercase()).map_or(&*lower, |rest| rest.trim_start_matches('#'));
    let number = digits.parse().ok().filter(|_| digits.bytes().all(|b| b.is_ascii_digit()));
    number.ok_or_else(|| format!("expected a number such as 3 or {kind}#3, as 'pstorage stat' shows it"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_of_servers_are_read_or_explained() {
        for good in ["3", "CS#3", "cs3", "cs#3"] {
            assert_eq!(parse_id("CS", good), Ok(3), "{good}");
        }
        for bad in ["", "CS#", "MDS#3", "-1", "+3", "3x", "99999999999"] {
            assert!(parse_id("CS", bad).unwrap_err().contains("CS#3"), "{bad}");
        }
    }

    #[test]
    fn what_the_administrator_wrote_into_bs_list_stays() {
        let etc = tempfile::tempdir().unwrap();
        let context = Context { cluster: Some("pcs1".into()), etc: etc.path().into(), json: false };
        let path = context.bs_list_path().unwrap();
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, "10.0.0.1 # mine").unwrap();
        let new = SocketAddr::from(([10, 0, 0, 7], 2510));
        context.add_to_bs_list(&[new, new]).unwrap();
        context.add_to_bs_list(&[new]).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "10.0.0.1 # mine\n10.0.0.7:2510\n");
        let first = SocketAddr::from(([10, 0, 0, 1], 2510));
        context.remove_from_bs_list(new, &[first]).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "10.0.0.1 # mine\n");
        context.remove_from_bs_list(first, &[new]).unwrap();
        assert_eq!(context.bs_list(), Ok(vec![new]), "one that is left, so that the cluster is found");
        std::fs::write(&path, "not:a:name\n10.0.0.7\n").unwrap();
        context.remove_from_bs_list(new, &[first]).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "not:a:name\n");
        assert!(context.link_by(&[first]).is_ok(), "found in another way");
        context.add_to_bs_list(&[first]).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "not:a:name\n10.0.0.1:2510\n");
    }

    #[test]
    fn nodes_that_were_taken_out_are_remembered_until_this_host_gets_another_key() {
        let etc = tempfile::tempdir().unwrap();
        let context = Context { cluster: Some("pcs1".into()), etc: etc.path().into(), json: false };
        for node in [5, 2] {
            context.note_taken_out(NodeId(node)).unwrap();
        }
        assert_eq!(context.taken_out(), Ok([NodeId(2), NodeId(5)].into()));
        commands::auth::store_key(&context, &wire::auth::Credentials::for_test(1, 1)).unwrap();
        assert_eq!(context.taken_out(), Ok(BTreeSet::new()));
    }

    #[test]
    fn replicas_are_read_or_explained() {
        assert_eq!(parse_replicas("3:2"), Ok((3, 2)));
        assert_eq!(parse_replicas("1"), Ok((1, 1)));
        for bad in ["0", "2:3", "16", "-1", "3:", "3:0", "a", ":", "3:2:1"] {
            assert!(parse_replicas(bad).is_err(), "{bad}");
        }
    }
}
