//! The logs of self-tests, each with the newest test first. A failure stands until an extended test passes: a short one
//! reads too little of the drive to find the fault again.

use super::rows;
use serde_json::Value;
use std::ops::RangeInclusive;

const SCSI_LOG_ENTRIES: usize = 20;

/// What the numbers in a log mean. The result 0 is success, and the other results are of tests that were cut short or still run.
struct Format {
    type_key: &'static str,
    extended_types: &'static [u64],
    result_key: &'static str,
    result_shift: u32,
    failures: RangeInclusive<u64>,
}

const ATA: Format = Format {
    type_key: "type",
    extended_types: &[0x02, 0x82],
    result_key: "status",
    result_shift: 4,
    failures: 3..=8,
};
const NVME: Format = Format {
    type_key: "self_test_code",
    extended_types: &[2],
    result_key: "self_test_result",
    result_shift: 0,
    failures: 5..=7,
};
const SCSI: Format = Format {
    type_key: "code",
    extended_types: &[2, 6],
    result_key: "result",
    result_shift: 0,
    failures: 3..=7,
};

impl Format {
    fn has_failure<'a>(&self, log: impl Iterator<Item = &'a Value>) -> bool {
        for test in log {
            let is_extended = self.extended_types.iter().any(|code| test[self.type_key]["value"] == *code);
            match test[self.result_key]["value"].as_u64().map(|value| value >> self.result_shift) {
                Some(0) if is_extended => return false,
                Some(result) if self.failures.contains(&result) => return true,
                _ => {}
            }
        }
        false
    }
}

pub(super) fn warning(output: &Value) -> Option<&'static str> {
    if output["ata_smart_data"]["self_test"]["status"]["passed"] == false {
        return Some("its last self-test has failed");
    }
    let ata = &output["ata_smart_self_test_log"];
    let has_failure = ATA.has_failure(rows(&ata["extended"]).chain(rows(&ata["standard"])))
        || NVME.has_failure(rows(&output["nvme_self_test_log"]))
        || SCSI.has_failure((0..SCSI_LOG_ENTRIES).map(|n| &output[format!("scsi_self_test_{n}")]));
    has_failure.then_some("a self-test has failed, and no extended one has passed since")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_failure_stands_until_an_extended_test_passes() {
        // In all three logs, type 1 is short and 2 extended; result 1 is aborted and 7 failed.
        for (log, warns) in [
            ([(1, 0), (2, 7)], true),
            ([(2, 1), (1, 7)], true),
            ([(1, 7), (2, 0)], true),
            ([(2, 0), (2, 7)], false),
            ([(2, 15), (1, 1)], false),
        ] {
            let table = |kind: &str, result: &str, factor: u8| {
                log.map(|test| json!({ kind: { "value": test.0 }, result: { "value": test.1 * factor } }))
            };
            let [newer, older] = table("code", "result", 1);
            for output in [
                json!({ "ata_smart_self_test_log": { "standard": { "table": table("type", "status", 16) } } }),
                json!({ "nvme_self_test_log": { "table": table("self_test_code", "self_test_result", 1) } }),
                json!({ "scsi_self_test_0": newer, "scsi_self_test_1": older }),
            ] {
                assert_eq!(warning(&output).is_some(), warns, "{output}");
            }
        }
    }
}
