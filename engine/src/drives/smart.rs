//! SMART, from the output of `smartctl --json`.
//!
//! Under its unit a chunk server can't open devices. There `pstorage-smart.service` runs `smartctl` as root, and leaves
//! its output in [`REPORTS_DIR`].

mod attributes;
mod self_tests;

use super::sysfs::Disk;
use serde_json::Value;
use std::fs::File;
use std::io::Read;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Has a file `NAME-DISKSEQ.json` for each disk.
pub const REPORTS_DIR: &str = "/run/pstorage-smart";
const RUN_EVERY: Duration = Duration::from_secs(1800);
const MAX_OUTPUT_BYTES: u64 = 1 << 20;
/// A few remapped sectors are normal, and their count never falls: a warning for them could not be cleared.
const MAX_REMAPPED_SECTORS: u64 = 100;
/// The bits of "Critical Warning" in NVMe's health log.
const NVME_WARNINGS: [&str; 5] = [
    "its spare blocks are running out",
    "its temperature is out of range",
    "its reliability is degraded",
    "it is read-only",
    "its protection against power loss has failed",
];

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    pub model: Option<String>,
    pub serial: Option<String>,
    pub warnings: Vec<String>,
}

/// Keeps the last report of one disk.
#[derive(Default)]
pub(super) struct Monitor {
    ran_at: Option<Instant>,
    last: Option<Report>,
}

impl Monitor {
    pub fn look(&mut self, disk: &Disk) -> Option<&Report> {
        let output = match File::open(report_path(disk)) {
            Ok(file) => read(file),
            Err(_) if self.ran_at.is_some_and(|at| at.elapsed() < RUN_EVERY) => None,
            Err(_) => {
                let is_first = self.ran_at.replace(Instant::now()).is_none();
                run_smartctl(&format!("/dev/{}", disk.name), is_first)
            }
        };
        self.last = output.as_deref().and_then(parse).or(self.last.take());
        self.last.as_ref()
    }
}

pub fn report_path(disk: &Disk) -> String {
    format!("{REPORTS_DIR}/{}-{}.json", disk.name, disk.sequence)
}

fn read(source: impl Read) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes).ok().map(|_| bytes)
}

fn run_smartctl(device: &str, may_wake: bool) -> Option<Vec<u8>> {
    let mut command = Command::new("smartctl");
    command.args(["--json", "--all", if may_wake { "--nocheck=never" } else { "--nocheck=standby" }, device]);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
    let output = child.stdout.take().and_then(read);
    // The status is not 0 for a failing drive either, so only the output counts.
    child.wait().ok().and(output)
}

/// `None` unless the output has the drive's verdict: it may have no SMART, sleep, or be out of reach.
pub fn parse(output: &[u8]) -> Option<Report> {
    let all: Value = serde_json::from_slice(output).ok()?;
    let mut warnings = Vec::new();
    if !all["smart_status"]["passed"].as_bool()? {
        warnings.push("it has failed its own health check".to_string());
    }
    let nvme = &all["nvme_smart_health_information_log"];
    let bits = nvme["critical_warning"].as_u64().unwrap_or(0);
    let raised = NVME_WARNINGS.iter().enumerate().filter(|(bit, _)| bits >> bit & 1 == 1);
    warnings.extend(raised.map(|(_, text)| text.to_string()));
    warnings.extend(self_tests::warning(&all).map(String::from));
    warnings.extend(rows(&all["ata_smart_attributes"]).filter_map(attributes::warning));
    let scsi_errors = |kind: &str| &all["scsi_error_counter_log"][kind]["total_uncorrected_errors"];
    let counts = [
        ("unreadable sectors", &all["scsi_pending_defects"]["count"], 0),
        ("grown defects", &all["scsi_grown_defect_list"], MAX_REMAPPED_SECTORS),
        ("uncorrected read errors", scsi_errors("read"), 0),
        ("uncorrected write errors", scsi_errors("write"), 0),
        ("uncorrected verify errors", scsi_errors("verify"), 0),
        ("media errors", &nvme["media_errors"], 0),
        ("percent of its endurance used", &nvme["percentage_used"], 99),
        ("percent of its endurance used", &all["scsi_percentage_used_endurance_indicator"], 99),
    ];
    for (what, count, max) in counts {
        warnings.extend(count.as_u64().filter(|count| *count > max).map(|count| format!("{what}: {count}")));
    }
    let text = |key: &str| all[key].as_str().map(str::to_string);
    let model = text("model_name").or_else(|| text("scsi_model_name"));
    Some(Report { model, serial: text("serial_number"), warnings })
}

fn rows(log: &Value) -> impl Iterator<Item = &Value> {
    log["table"].as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    const ATA: &str = r#"{"model_name": "ST8000", "serial_number": "WKD0", "smart_status": {"passed": true},
        "ata_smart_data": {"self_test": {"status": {"value": 121, "passed": false}}},
        "ata_smart_attributes": {"table": [
            {"id": 5, "name": "Reallocated_Sector_Ct", "when_failed": "", "raw": {"value": 8}},
            {"id": 10, "name": "Spin_Retry_Count", "when_failed": "now", "raw": {"value": 3}},
            {"id": 190, "name": "Airflow_Temperature_Cel", "when_failed": "past", "raw": {"value": 41}},
            {"id": 197, "name": "Current_Pending_Sector", "when_failed": "", "raw": {"value": 16}}]}}"#;
    const NVME: &str = r#"{"smart_status": {"passed": false},
        "nvme_smart_health_information_log": {"critical_warning": 9, "percentage_used": 104, "media_errors": 0}}"#;
    const SAS: &str = r#"{"smart_status": {"passed": true}, "scsi_grown_defect_list": 2000,
        "scsi_error_counter_log": {"read": {"total_uncorrected_errors": 2}, "write": {"total_uncorrected_errors": 0}}}"#;

    #[test]
    fn each_kind_of_drive_has_its_warnings() {
        let warnings = |output: &str| parse(output.as_bytes()).map(|report| report.warnings.join("; "));
        assert_eq!(
            warnings(ATA).unwrap(),
            "its last self-test has failed; Spin_Retry_Count is below its threshold; unreadable sectors: 16"
        );
        assert_eq!(
            warnings(NVME).unwrap(),
            "it has failed its own health check; its spare blocks are running out; it is read-only; percent of its \
             endurance used: 104"
        );
        assert_eq!(warnings(SAS).unwrap(), "grown defects: 2000; uncorrected read errors: 2");
        assert_eq!(warnings(r#"{"smart_status": {"passed": true}}"#).unwrap(), "");
        for unknown in ["", "[]", r#"{"smartctl": {"exit_status": 2}}"#, &ATA[..200]] {
            assert_eq!(warnings(unknown), None, "{unknown}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_value_of_another_type_adds_no_warning(
            output in proptest::sample::select(vec![ATA, NVME, SAS]),
            nth in 0..30usize,
            other in proptest::sample::select(vec!["null", "-1", "1e99", "[]", "{}", "\"x\""]),
        ) {
            // The key gets the other value, and its own moves to a key that means nothing.
            let (at, _) = output.match_indices(": ").cycle().nth(nth).unwrap();
            let changed = format!("{}: {other}, \"moved\"{}", &output[..at], &output[at..]);
            let count = |output: &str| parse(output.as_bytes()).map_or(0, |report| report.warnings.len());
            prop_assert!(count(&changed) <= count(output));
        }
    }
}
