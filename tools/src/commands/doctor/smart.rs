//! SMART of the drives below this host's servers, and the drives of the cluster that `health` does not watch.
//!
//! Only the reports of `pstorage-smart.service` are read, because a dying drive can take minutes to answer.

use super::finding::Finding;
use super::tree::Tree;
use admin::drives::Known;
use engine::drives::{smart, sysfs};
use std::collections::BTreeSet;
use wire::mds_api::{ClusterStat, CsStatus};

const CHECK: &str = "SMART";
const INSTALL: &str = "install smartmontools, and start pstorage-smart.timer";

/// `devices`: the numbers of the file systems that servers use.
pub fn of_host(tree: &Tree, devices: impl Iterator<Item = u64>) -> Vec<Finding> {
    let below = |number| sysfs::disks(&tree.path(relative(&sysfs::dir_of(number).to_string_lossy())));
    let disks: BTreeSet<sysfs::Disk> = devices.flat_map(below).collect();
    let mut findings: Vec<Finding> =
        disks.iter().map(|disk| judge(tree, &disk.name, &smart::report_path(disk))).collect();
    // smartctl does not say which drives form which array, so all drives of a controller are shown.
    for file in tree.names(relative(smart::REPORTS_DIR)) {
        if let Some(name) = file.strip_suffix(".json").filter(|name| name.starts_with("megaraid-")) {
            findings.push(judge(tree, name, &format!("{}/{file}", smart::REPORTS_DIR)));
        }
    }
    findings
}

fn relative(path: &str) -> &str {
    path.trim_start_matches('/')
}

fn judge(tree: &Tree, name: &str, report_path: &str) -> Finding {
    let Some(output) = tree.text(relative(report_path)) else {
        return Finding::unknown(CHECK, name, "pstorage-smart.service has not read this drive", INSTALL);
    };
    let Some(report) = smart::parse(output.as_bytes()) else {
        let todo =
            "if it is an array of a RAID controller, watch its drives with smartd or the controller's tool";
        return Finding::unknown(CHECK, name, "not watched: it gives smartctl no health status", todo);
    };
    let serial = report.serial.map(|serial| format!(" (serial {serial})")).unwrap_or_default();
    if report.warnings.is_empty() {
        return Finding::ok(CHECK, name, format!("no warning{serial}"));
    }
    Finding::warning(
        CHECK,
        name,
        report.warnings.join(", ") + &serial,
        "replace this drive while it still works",
    )
}

pub fn of_cluster(stat: &ClusterStat, drives: &Known) -> Option<Finding> {
    let is_unread =
        |cs| drives.get(cs).is_some_and(|of| of.all().any(|drive| drive.smart_warnings.is_none()));
    let count = stat.cs.iter().filter(|info| info.status != CsStatus::Dropped && is_unread(&info.cs)).count();
    let found = format!("health does not watch a drive of {}", shards::plural(count, "chunk server"));
    let todo = "'pstorage list-drives' shows them as 'not read': run doctor on their hosts";
    (count > 0).then(|| Finding::unknown(CHECK, "", found, todo))
}

#[cfg(test)]
mod tests {
    use super::super::finding::Verdict;
    use super::super::tree::tests::Machine;
    use super::*;

    #[test]
    fn failing_and_unread_drives_are_named() {
        let machine = Machine::with(&[("sys/dev/block/8:0/diskseq", "3")]);
        let check = || of_host(&machine.tree, [nix::sys::stat::makedev(8, 0); 2].into_iter());
        let verdicts = || check().iter().map(|finding| finding.verdict).collect::<Vec<_>>();
        assert_eq!(check()[0].todo, INSTALL);
        let failing = r#"{"serial_number": "A1", "smart_status": {"passed": false}}"#;
        let sound = failing.replace("false", "true");
        for (output, verdict) in
            [(failing, Verdict::Warning), (&sound, Verdict::Ok), ("{}", Verdict::Unknown)]
        {
            machine.set("run/pstorage-smart/8:0-3.json", output);
            assert_eq!(verdicts(), [verdict]);
        }
        machine.set("run/pstorage-smart/megaraid-0-9.json", failing);
        machine.set("run/pstorage-smart/megaraid-0-9.json.new", "{");
        assert_eq!(verdicts(), [Verdict::Unknown, Verdict::Warning]);
        assert!(check()[1].found.ends_with("(serial A1)"));
    }

    #[test]
    fn only_members_with_an_unread_drive_are_counted() {
        let mut stat = crate::sample::cluster(3);
        let mut drives: Known = stat.cs.iter().map(|info| (info.cs, Default::default())).collect();
        stat.cs[0].status = CsStatus::Dropped;
        drives.get_mut(&stat.cs[1].cs).unwrap().data.smart_warnings = Some(Vec::new());
        assert!(of_cluster(&stat, &drives).unwrap().found.ends_with("of 1 chunk server"));
        stat.cs.truncate(2);
        assert_eq!(of_cluster(&stat, &drives), None);
    }
}
