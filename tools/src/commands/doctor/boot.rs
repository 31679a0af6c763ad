//! Will this host's mounts and servers be there after a reboot, and does `updatedb` leave the mounts alone.

use super::finding::Finding;
use super::host::name_of;
use super::tree::Tree;
use crate::commands::services::{self, Service};
use shards::host::Mount;
use std::path::{Path, PathBuf};
use system::fstab::Entry;

const KIND: &str = "fuse.pstorage";
const HELPER: &str = "sbin/mount.fuse.pstorage";
const UNITS: &str = "etc/systemd/system";
/// The units that run `updatedb` every day. The package's generator hides the mounts of fstab from them.
const UPDATEDB_UNITS: [&str; 3] = ["plocate-updatedb", "mlocate-updatedb", "mlocate"];

/// `mounted`: all mounts of the host. `is_ours`: whether a mount is of a cluster that is being looked at.
pub fn mounts(tree: &Tree, mounted: &[Mount], is_ours: impl Fn(&Mount) -> bool) -> Vec<Finding> {
    let fstab = tree.text("etc/fstab").unwrap_or_default();
    let lines = fstab.lines().filter_map(parse_line).filter(|(mount, _)| is_ours(mount));
    let mut findings: Vec<Finding> =
        lines.flat_map(|(line, options)| judge_line(&line, &options, mounted)).collect();
    if !findings.is_empty() && !tree.exists(HELPER) {
        let todo = format!("install the package, or run 'ln -s $(command -v pstorage-mount) /{HELPER}'");
        findings.push(Finding::warning(
            "fstab",
            format!("/{HELPER}"),
            "missing: no cluster is mounted at boot",
            todo,
        ));
    }
    if !findings.is_empty() || mounted.iter().any(&is_ours) {
        let listed: Vec<Mount> = fstab.lines().filter_map(parse_line).map(|(mount, _)| mount).collect();
        let ours = listed.iter().chain(mounted).filter(|mount| is_ours(mount));
        findings.extend(updatedb(tree, &ours.map(|mount| &*mount.dir).collect::<Vec<_>>()));
    }
    findings
}

/// The mount of a cluster that a line of fstab makes, and its options.
fn parse_line(line: &str) -> Option<(Mount, String)> {
    let entry = Entry::parse(line.as_bytes()).filter(|entry| [KIND, "pstorage"].contains(&&*entry.kind))?;
    let source = format!("pstorage://{}", entry.source.strip_prefix("pstorage://").unwrap_or(&entry.source));
    let mount = Mount { source, device: String::new(), kind: KIND.into(), dir: entry.dir, root: "/".into() };
    Some((mount, entry.options))
}

fn judge_line(line: &Mount, options: &str, mounted: &[Mount]) -> Vec<Finding> {
    let has = |option: &str| options.split(',').any(|other| other == option);
    let (dir, mut findings) = (line.dir.display().to_string(), Vec::new());
    if !has("_netdev") {
        let found = "no _netdev: systemd mounts it before the network is up, and unmounts it after the servers have stopped";
        let todo = "add _netdev to its options in /etc/fstab, and run 'systemctl daemon-reload'";
        findings.push(match has("noauto") {
            true => Finding::warning("fstab", &*dir, found, todo),
            false => Finding::error("fstab", &*dir, found, todo),
        });
    }
    // The mount point itself is not resolved: it may hang.
    let parent = line.dir.parent().and_then(|parent| parent.canonicalize().ok());
    let resolved: Option<PathBuf> = parent.zip(line.dir.file_name()).map(|(parent, name)| parent.join(name));
    let is_there = |mount: &Mount| mount.dir == line.dir || Some(&mount.dir) == resolved.as_ref();
    let is_mounted = mounted.iter().any(|mount| is_there(mount) && [KIND, "autofs"].contains(&&*mount.kind));
    if !is_mounted && !has("noauto") {
        let found = "not mounted: what is written there goes to this host's own disk";
        let todo = format!("run 'mount {dir}'; if that fails, see its log in /var/log/pstorage");
        findings.push(Finding::error("fstab", &*dir, found, todo));
    }
    if findings.is_empty() {
        findings.push(Finding::ok(
            "fstab",
            dir,
            if has("noauto") { "mounted on request" } else { "mounted at boot" },
        ));
    }
    findings
}

fn updatedb(tree: &Tree, dirs: &[&Path]) -> Option<Finding> {
    let conf = tree.text("etc/updatedb.conf")?;
    let mut lists = conf.lines().filter(|line| line.trim_start().starts_with("PRUNEFS"));
    let hides_all = |unit: &&str| {
        let hidden =
            tree.text(&format!("run/systemd/generator/{unit}.service.d/pstorage.conf")).unwrap_or_default();
        let paths = || {
            hidden.lines().filter_map(|line| line.strip_prefix("InaccessiblePaths=\"-")?.strip_suffix('"'))
        };
        tree.exists(&format!("usr/lib/systemd/system/{unit}.service"))
            && dirs.iter().all(|dir| paths().any(|path| dir.starts_with(path)))
    };
    Some(match lists.any(|list| list.split([' ', '\t', '"']).any(|kind| kind.eq_ignore_ascii_case(KIND))) {
        true => Finding::ok("updatedb", "", "skips mounts of clusters"),
        false if UPDATEDB_UNITS.iter().any(hides_all) => {
            Finding::ok("updatedb", "", "its daily run skips the mounts of clusters")
        }
        false => Finding::warning(
            "updatedb",
            "",
            "it lists all files of the cluster every day",
            format!("add {KIND} to PRUNEFS in /etc/updatedb.conf"),
        ),
    })
}

/// Whether systemd starts a server at boot. `systemctl is-enabled` can't tell: it counts the link to the unit of all
/// servers of the kind, also if that one is not enabled.
pub fn enabled(tree: &Tree, service: &Service) -> Option<Finding> {
    let (kind, name) = (&service.service, name_of(service));
    let has_unit = tree.exists("run/systemd/system")
        && tree.exists(&format!("usr/lib/systemd/system/pstorage-{kind}@.service"));
    let is_gone = ["removed", "dropped"].contains(&&*service.in_cluster);
    if !has_unit || is_gone || service.cluster == "local" {
        return None;
    }
    let wanted_by = |unit: &str| tree.names(&format!("{UNITS}/{unit}.wants"));
    let targets = tree.names(UNITS);
    let targets =
        targets.iter().filter_map(|dir| dir.strip_suffix(".wants")).filter(|unit| unit.ends_with(".target"));
    let mut units: Vec<String> = targets.flat_map(wanted_by).collect();
    let group = format!("pstorage-{kind}d.service");
    if units.contains(&group) {
        units.extend(wanted_by(&group));
    }
    let prefix = format!("pstorage-{kind}@");
    let mut dirs =
        units.iter().filter_map(|unit| unescape_path(unit.strip_prefix(&prefix)?.strip_suffix(".service")?));
    Some(
        match dirs.any(|dir| dir == service.path || dir.canonicalize().is_ok_and(|dir| dir == service.path)) {
            true => Finding::ok("enabled", name, "starts at boot"),
            false => {
                let todo = services::start_command(kind, &service.path);
                Finding::warning("enabled", name, "its unit is not enabled: it won't start at boot", todo)
            }
        },
    )
}

/// As `systemd-escape --unescape --path`.
fn unescape_path(instance: &str) -> Option<PathBuf> {
    let (mut path, mut rest) = (vec![b'/'], instance.as_bytes());
    while let Some((&byte, after)) = rest.split_first() {
        rest = after;
        path.push(match byte {
            b'-' => b'/',
            b'\\' => {
                let (hex, after) = rest.strip_prefix(b"x")?.split_at_checked(2)?;
                rest = after;
                u8::from_str_radix(std::str::from_utf8(hex).ok()?, 16).ok()?
            }
            plain => plain,
        });
    }
    Some(<std::ffi::OsString as std::os::unix::ffi::OsStringExt>::from_vec(path).into())
}

#[cfg(test)]
mod tests {
    use super::super::finding::Verdict::{self, Error, Ok, Warning};
    use super::super::tree::tests::Machine;
    use super::*;

    #[test]
    fn a_line_of_fstab_needs_netdev_and_must_be_mounted() {
        let mounted = [parse_line(r"c /mnt/a\040b fuse.pstorage").unwrap().0];
        let verdicts = |fstab: &str| -> Vec<Verdict> {
            let machine = Machine::with(&[("etc/fstab", fstab), (HELPER, "")]);
            mounts(&machine.tree, &mounted, |_| true).iter().map(|finding| finding.verdict).collect()
        };
        assert_eq!(verdicts("pstorage://c\t/mnt/a\\040b/  fuse.pstorage rw,_netdev 0 0\r\n"), [Ok]);
        assert_eq!(verdicts(r"pstorage://c /mnt/a\040b fuse.pstorage rw,x_netdev 0 0"), [Error]);
        assert_eq!(verdicts("c /mnt/other pstorage _netdev"), [Error]);
        assert_eq!(verdicts("c /mnt/other fuse.pstorage"), [Error, Error]);
        assert_eq!(verdicts("c /mnt/other fuse.pstorage noauto,_netdev"), [Ok]);
        assert_eq!(verdicts("#c /mnt/other fuse.pstorage rw\n/dev/sda1 / ext4 rw\nshort"), []);
    }

    #[test]
    fn a_line_of_fstab_needs_the_helper_of_mount() {
        let machine = Machine::with(&[("etc/fstab", "c /mnt/c fuse.pstorage noauto,_netdev")]);
        assert_eq!(mounts(&machine.tree, &[], |_| true).last().unwrap().verdict, Warning);
    }

    #[test]
    fn updatedb_must_skip_mounts() {
        let verdict =
            |conf| updatedb(&Machine::with(&[("etc/updatedb.conf", conf)]).tree, &[]).unwrap().verdict;
        assert_eq!(verdict("PRUNEFS=\"NFS fuse.pstorage\""), Ok);
        assert_eq!(verdict("# PRUNEFS=\"fuse.pstorage\"\nPRUNEFS = \"NFS fuse.ceph\""), Warning);
        let machine = Machine::with(&[
            ("etc/updatedb.conf", "PRUNEFS=\"NFS\""),
            ("usr/lib/systemd/system/plocate-updatedb.service", ""),
            (
                "run/systemd/generator/plocate-updatedb.service.d/pstorage.conf",
                "[Service]\nInaccessiblePaths=\"-/mnt/a b\"",
            ),
        ]);
        let verdict = |dir: &str| updatedb(&machine.tree, &[Path::new(dir)]).unwrap().verdict;
        assert_eq!(["/mnt/a b", "/mnt/by-hand"].map(verdict), [Ok, Warning]);
    }

    #[test]
    fn a_server_is_enabled_by_itself_or_with_all_of_its_kind() {
        let service = Service {
            cluster: "pcs1".into(),
            service: "cs".into(),
            id: 3,
            status: "running".into(),
            pid: 9,
            in_cluster: String::new(),
            path: "/srv/pcs1-cs".into(),
        };
        let verdict = |machine: &Machine| enabled(&machine.tree, &service).map(|finding| finding.verdict);
        let link = |wants: &str| format!(r"{UNITS}/{wants}.wants/pstorage-cs@srv-pcs1\x2dcs.service");
        let machine = Machine::with(&[("usr/lib/systemd/system/pstorage-cs@.service", "")]);
        assert_eq!(verdict(&machine), None, "systemd does not run");
        machine.set("run/systemd/system/any", "");
        machine.set(&link("pstorage-csd.service"), "");
        assert_eq!(verdict(&machine), Some(Warning));
        machine.set(&link("multi-user.target"), "");
        assert_eq!(verdict(&machine), Some(Ok));
        machine.remove(&link("multi-user.target"));
        machine.set(&format!("{UNITS}/multi-user.target.wants/pstorage-csd.service"), "");
        assert_eq!(verdict(&machine), Some(Ok));
        assert_eq!([r"a\", r"a\x2", r"\xzz"].map(unescape_path), [None, None, None]);
    }
}
