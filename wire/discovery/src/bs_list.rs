//! `ETC/clusters/NAME/bs.list`: addresses of metadata servers, written by the administrator or by make-mds and auth-node.
//! OpenStack writes the same to `bs_list`, which is read too, and never changed.

use crate::DEFAULT_MDS_PORT;
use shards::input::{self, Address, FileError, Host, Line, TextFile};
use std::collections::HashSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Each address may cost a connection attempt, and each name a query. A file with more is no list of servers.
const MAX_ADDRESSES: usize = 256;
const MAX_NAMES: usize = 32;
const MAX_REPORTED: usize = 10;

pub fn path(etc: &Path, cluster: &str) -> PathBuf {
    etc.join("clusters").join(cluster).join("bs.list")
}

/// The addresses in bs.list of `cluster`, then those in bs_list; empty without the files.
///
/// An entry that is mistyped, or a name that can't be resolved, is reported as a warning and skipped, because the other
/// servers are as good as before. It is an error if no address is left.
pub fn read(etc: &Path, cluster: &str) -> Result<Vec<SocketAddr>, String> {
    let own = path(etc, cluster);
    let of = |path: &Path| addresses(&TextFile::read_or_empty(path)?);
    match (of(&own), of(&own.with_file_name("bs_list"))) {
        (Ok(mut addrs), Ok(mut more)) => {
            more.retain(|addr| !addrs.contains(addr));
            addrs.extend(more);
            Ok(addrs)
        }
        (Ok(addrs), Err(why)) | (Err(why), Ok(addrs)) if !addrs.is_empty() => {
            input::warn(&format!("{why}; skipped"));
            Ok(addrs)
        }
        (Err(why), _) | (_, Err(why)) => Err(why),
    }
}

/// The same for a text.
pub fn parse(text: &str) -> Result<Vec<SocketAddr>, String> {
    addresses(&TextFile::from_text("bs.list", text))
}

/// Why the file can't be a list of servers at all: it is too large, no regular file, or no text.
pub fn refusal(etc: &Path, cluster: &str) -> Option<String> {
    match TextFile::read(&path(etc, cluster)) {
        Err(FileError::Refused(why)) => Some(why),
        _ => None,
    }
}

fn addresses(file: &TextFile) -> Result<Vec<SocketAddr>, String> {
    let (addrs, problems) = resolve(file, |address| address.resolve(DEFAULT_MDS_PORT));
    if addrs.is_empty() && !problems.is_empty() {
        return Err(problems.join("; "));
    }
    problems.iter().for_each(|problem| input::warn(&format!("{problem}; skipped")));
    Ok(addrs)
}

/// The entries of a line, each as it is written and as it is understood. Spaces, commas or semicolons stand between
/// them; a number after a host without a port is its port.
fn entries(line: &Line) -> Vec<(String, Result<Address, String>)> {
    let is_between = |c| input::is_blank(c) || input::is_quote(c) || c == ',' || c == ';';
    let mut entries: Vec<(String, Result<Address, String>)> = Vec::new();
    for word in line.content().split(is_between).filter(|word| !word.is_empty()) {
        match entries.last_mut() {
            Some((written, address @ Ok(Address { port: None, .. })))
                if word.bytes().all(|b| b.is_ascii_digit()) =>
            {
                *written += &format!(" {word}");
                match (word.parse(), address) {
                    (Ok(number), Ok(address)) => address.port = Some(number),
                    (_, address) => *address = Err(format!("'{}' is not a port", input::excerpt(word))),
                }
            }
            _ => entries.push((word.into(), Address::parse(word))),
        }
    }
    entries
}

/// The addresses without duplicates, and a message for each entry that gave none.
fn resolve(
    file: &TextFile,
    resolver: impl Fn(&Address) -> Result<Vec<SocketAddr>, String>,
) -> (Vec<SocketAddr>, Vec<String>) {
    let (mut addrs, mut problems, mut seen, mut names) = (Vec::new(), Vec::new(), HashSet::new(), 0);
    for (line, (_, entry)) in
        file.entries().flat_map(|line| entries(line).into_iter().map(move |e| (line, e)))
    {
        if entry.as_ref().is_ok_and(|address| !seen.insert(address.clone())) {
            continue;
        }
        names += usize::from(matches!(entry, Ok(Address { host: Host::Name(_), .. })));
        let found = entry.and_then(|address| match address {
            Address { port: Some(0), .. } => Err("no server listens on port 0".into()),
            Address { host: Host::Name(_), .. } if names > MAX_NAMES => {
                Err(format!("the file has more than {MAX_NAMES} host names"))
            }
            _ if addrs.len() >= MAX_ADDRESSES => {
                Err(format!("the file has more than {MAX_ADDRESSES} addresses"))
            }
            _ => resolver(&address),
        });
        match found {
            Ok(found) => {
                for addr in found {
                    if !addrs.contains(&addr) {
                        addrs.push(addr);
                    }
                }
            }
            Err(why) if problems.len() < MAX_REPORTED => problems.push(file.at(line, why)),
            Err(_) if problems.len() == MAX_REPORTED => {
                problems.push(file.at(line, "this and further mistakes"))
            }
            Err(_) => {}
        }
    }
    (addrs, problems)
}

/// The address of an entry that is written in numbers. No name is resolved.
fn numeric(entry: &Address) -> Option<SocketAddr> {
    if matches!(entry.host, Host::Name(_)) { None } else { entry.resolve(DEFAULT_MDS_PORT).ok()?.pop() }
}

fn is(entry: &Result<Address, String>, addr: SocketAddr) -> bool {
    entry.as_ref().is_ok_and(|address| numeric(address) == Some(addr))
}

pub(crate) fn numeric_addresses(file: &TextFile) -> Vec<SocketAddr> {
    file.entries()
        .flat_map(entries)
        .filter_map(|(_, entry)| numeric(&entry.ok()?))
        .take(MAX_ADDRESSES)
        .collect()
}

/// When bs.list or bs_list was last changed; `None` without these files.
pub(crate) fn modified(etc: &Path, cluster: &str) -> Option<std::time::SystemTime> {
    let own = path(etc, cluster);
    [own.with_file_name("bs_list"), own].iter().filter_map(|path| path.metadata().ok()?.modified().ok()).max()
}

/// The file with a line for `addr`; `None` if the file has that address.
pub fn with(file: &TextFile, addr: SocketAddr) -> Option<TextFile> {
    let is_listed = file.entries().flat_map(entries).any(|(_, entry)| is(&entry, addr));
    (!is_listed).then(|| file.with_line(&addr.to_string()))
}

/// The file without `addr`; `None` if the file does not have it. Comments, names and mistyped entries stay.
pub fn without(file: &TextFile, addr: SocketAddr) -> Option<TextFile> {
    let rest = |line: &Line| {
        let (gone, kept): (Vec<_>, Vec<_>) =
            entries(line).into_iter().partition(|(_, entry)| is(entry, addr));
        let kept: Vec<String> = kept.into_iter().map(|(written, _)| written).collect();
        (!gone.is_empty()).then(|| kept.join(" "))
    };
    file.entries().any(|line| rest(line).is_some()).then(|| file.with_changes(rest))
}

/// Clusters below `etc` whose bs.list has an address.
pub fn clusters(etc: &Path) -> Result<Vec<String>, String> {
    let dir = etc.join("clusters");
    let entries = shards::text::none_if_missing(std::fs::read_dir(&dir)).map_err(shards::text::at(&dir))?;
    let names = entries.into_iter().flatten().filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let known = |name: &String| {
        wire::check_cluster_name(name).is_ok()
            && read(etc, name).inspect_err(|why| input::warn(why)).is_ok_and(|addrs| !addrs.is_empty())
    };
    Ok(names.filter(known).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_ports_are_understood_and_mistakes_named() {
        let list = parse("# mds\n127.0.0.1:2600\n10.0.0.2  # no port\n[::1]:7\n\n10.0.0.2:2510").unwrap();
        assert_eq!(list.len(), 3);
        assert_eq!(list[1], SocketAddr::from(([10, 0, 0, 2], 2510)));
        assert!(parse("here!:x there!:x").unwrap_err().contains("'here!:x' is not"));
        assert_eq!(parse("here!:x 10.0.0.2"), Ok(vec![list[1]]), "the others are as good as before");
    }

    #[test]
    fn clusters_with_addresses_are_listed() {
        let etc = tempfile::tempdir().unwrap();
        assert!(clusters(etc.path()).unwrap().is_empty());
        for (name, list) in [("pcs1", "10.0.0.1\n"), ("empty", "# nothing\n"), ("a b", "10.0.0.1\n")] {
            std::fs::create_dir_all(etc.path().join("clusters").join(name)).unwrap();
            std::fs::write(path(etc.path(), name), list).unwrap();
        }
        assert_eq!(clusters(etc.path()).unwrap(), ["pcs1"]);
        assert!(read(etc.path(), "none").unwrap().is_empty());
    }

    #[test]
    fn the_list_that_openstack_writes_adds_to_ours() {
        let etc = tempfile::tempdir().unwrap();
        let (own, theirs) = (path(etc.path(), "pcs1"), etc.path().join("clusters/pcs1/bs_list"));
        std::fs::create_dir_all(own.parent().unwrap()).unwrap();
        std::fs::write(&theirs, "10.0.0.1\n10.0.0.2:2510\n").unwrap();
        assert_eq!(read(etc.path(), "pcs1"), parse("10.0.0.1 10.0.0.2"));
        assert_eq!(clusters(etc.path()).unwrap(), ["pcs1"]);
        std::fs::write(&own, "10.0.0.3\n10.0.0.2\n").unwrap();
        assert_eq!(read(etc.path(), "pcs1"), parse("10.0.0.3 10.0.0.2 10.0.0.1"));
        std::fs::write(&theirs, "here!:x\n").unwrap();
        assert_eq!(read(etc.path(), "pcs1"), parse("10.0.0.3 10.0.0.2"));
        std::fs::remove_file(&own).unwrap();
        assert!(read(etc.path(), "pcs1").unwrap_err().contains("bs_list"));
    }

    /// The addresses and the messages, with a resolver that knows only `mds1`.
    fn understood(bytes: &[u8]) -> (String, Vec<String>) {
        let resolver = |address: &Address| match &address.host {
            Host::Name(name) if name == "mds1" => {
                Ok(vec![([10, 0, 0, 9], address.port.unwrap_or(2510)).into()])
            }
            Host::Name(name) => Err(format!("'{name}' is unknown")),
            _ => address.resolve(DEFAULT_MDS_PORT),
        };
        let (addrs, problems) = resolve(&TextFile::from_bytes("f", bytes.into()).unwrap(), resolver);
        (addrs.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(" "), problems)
    }

    #[test]
    fn lists_are_understood_as_people_type_them() {
        for bytes in [
            &b"\xef\xbb\xbf10.0.0.1\r\n10.0.0.9:7\r\n"[..],
            b"# Gr\xf6\xdfe\r10.0.0.1\xa0\r10.0.0.9:7",
            b"10.0.0.1:2510, 10.0.0.9:7;",
            b"10.0.0.1 2510\n10.0.0.9\t7\n",
            b"\"010.000.000.001\" 'mds1' 7",
        ] {
            assert_eq!(understood(bytes), ("10.0.0.1:2510 10.0.0.9:7".into(), vec![]), "{bytes:?}");
        }
    }

    #[test]
    fn each_skipped_entry_is_named_with_its_line() {
        for bad in ["10.0.0.1:251O", "10.30.100", "2510", "10.0.0.1 99999", "10.0.0.1:0", "mds2", "\0\0"] {
            let (addrs, problems) = understood(format!("10.0.0.2\n\n{bad}\n").as_bytes());
            assert_eq!(addrs, "10.0.0.2:2510", "{bad}");
            assert!(matches!(&problems[..], [only] if only.starts_with("f: line 3: ")), "{problems:?}");
        }
    }

    #[test]
    fn a_file_of_other_text_costs_few_queries_and_messages() {
        let text: String = (0..5000).map(|n| format!("word{n}\n")).collect();
        let queries = std::cell::Cell::new(0);
        let (_, problems) = resolve(&TextFile::from_text("f", &text), |_| {
            queries.set(queries.get() + 1);
            Err("unknown".into())
        });
        assert_eq!((queries.get(), problems.len()), (MAX_NAMES, MAX_REPORTED + 1));
    }

    #[test]
    fn a_rewrite_changes_only_its_address() {
        let file = TextFile::from_bytes(
            "f",
            b"# 10.0.0.3:2510\r\n010.0.0.1 2510, mds1 7 # \xf6\r\n10.0.0.\r\n".into(),
        );
        let (file, addr) = (file.unwrap(), |n| SocketAddr::from(([10, 0, 0, n], 2510)));
        assert!(with(&file, addr(1)).is_none() && without(&file, addr(3)).is_none());
        let changed = without(&with(&file, addr(3)).unwrap(), addr(1)).unwrap();
        assert_eq!(changed.into_bytes(), b"# 10.0.0.3:2510\r\nmds1 7 # \xf6\r\n10.0.0.\r\n10.0.0.3:2510\r\n");
    }

    #[test]
    fn a_huge_list_ends_the_search() {
        let etc = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(etc.path().join("clusters/pcs1")).unwrap();
        std::fs::File::create(path(etc.path(), "pcs1")).unwrap().set_len(1 << 30).unwrap();
        assert!(refusal(etc.path(), "pcs1").is_some(), "the search below must not reach the network");
        let tried = crate::mds_of(etc.path(), "pcs1").unwrap_err().tried;
        assert!(
            matches!(&tried[..], [(_, why)] if why.contains("bs.list: the file is too large")),
            "{tried:?}"
        );
    }
}
