//! The attributes of SATA drives. Makers use one number for different things, and `smartctl` has many names for one thing,
//! so only both together identify an attribute. The pairs are those of smartmontools' `drivedb.h`.

use super::MAX_REMAPPED_SECTORS;
use serde_json::Value;

#[derive(Clone, Copy)]
enum Meaning {
    /// The raw value counts faults, of which `max` are harmless.
    Faults { what: &'static str, max: u64 },
    /// The normalised value falls from 100 as the flash wears, and stops at 1 or at its threshold.
    LifeLeft,
    /// The threshold marks the end of the flash's rated life. The value falls on some models, and rises on others.
    Wear,
    /// The threshold marks a defect, even if the maker files the attribute under old age.
    Defect,
}

const REALLOCATED: Meaning = Meaning::Faults { what: "reallocated sectors", max: MAX_REMAPPED_SECTORS };

#[rustfmt::skip]
const KNOWN: &[(&[u64], &[&str], Meaning)] = &[
    (&[5], &[
        "Reallocated_Sector_Ct", "Reallocate_NAND_Blk_Cnt", "Reallocated_Block_Count", "Realloc_Flash_Blocks_Ct",
        "Retired_Block_Count", "Retried_Blk_Ct", "Runtime_Bad_Block", "Later_Bad_Block", "New_Bad_Blk_Cnt",
        "New_Bad_Blk_Count", "New_Bad_Block_Count",
    ], REALLOCATED),
    (&[166, 170], &["Grown_Bad_Block_Count", "Grown_Bad_Block_Ct", "Grown_Bad_Blocks", "Grown_Failing_Block_Ct"],
        Meaning::Faults { what: "grown defects", max: MAX_REMAPPED_SECTORS }),
    (&[187], &[
        "Reported_Uncorrect", "Reported_Uncorr_Errors", "Reported_UE_Counts", "Uncorrectable_Error_Cnt",
        "Uncorrectable_ECC_Ct",
    ], Meaning::Faults { what: "uncorrected read errors", max: 0 }),
    (&[197], &["Current_Pending_Sector", "Pending_Sector_Count", "Total_Unc_Read_Failures", "Read_Failure_Blk_Ct"],
        Meaning::Faults { what: "unreadable sectors", max: 0 }),
    // A sound Crucial MX500 flips between 0 and 1.
    (&[197], &["Current_Pending_ECC_Cnt"], Meaning::Faults { what: "unreadable sectors", max: 1 }),
    (&[198], &[
        "Offline_Uncorrectable", "Uncorrectable_Sector_Ct", "Uncor_Read_Error_Ct", "Offline_UErr_Media_Scan",
        "Offline_Scan_UNC_SectCt",
    ], Meaning::Faults { what: "uncorrectable sectors", max: 0 }),
    // These drives go on counting a sector after they have reallocated it.
    (&[197, 198], &["Total_Pending_Sectors", "Total_Offl_Uncorrectabl"],
        Meaning::Faults { what: "sectors that have been unreadable", max: MAX_REMAPPED_SECTORS }),
    (&[177, 202, 233, 245], &[
        "Wear_Leveling_Count", "Percent_Lifetime_Remain", "Media_Wearout_Indicator", "Percent_Life_Remaining",
    ], Meaning::LifeLeft),
    (&[169, 173, 177, 178, 201, 202, 209, 230, 231, 233, 245, 248], &[
        "SSD_Life_Left", "SSD_Life_Left_Perc", "Lifetime_Left", "Lifetime_Remaining%", "Remaining_Lifetime_Perc",
        "Remaining_Life", "PCT_Life_Remaining", "Perc_Rated_Life_Remain", "Perc_Rated_Life_Used", "Percent_Life_Used",
        "Percent_Lifetime_Used", "Percent_Lifetime_Remain", "DriveLife_Remaining%", "Drive_Life_Remaining%",
        "DriveLife_Used%", "Drive_Life_Used%", "Wear_Leveling_Count", "Media_Wearout_Indicator", "End_of_Life",
    ], Meaning::Wear),
    (&[10], &["Spin_Retry_Count"], Meaning::Defect),
    (&[170, 232], &["Available_Reservd_Space"], Meaning::Defect),
    (&[184], &["End-to-End_Error", "End-to-End_Error_Count"], Meaning::Defect),
    (&[175, 201, 235], &["Power_Loss_Cap_Test", "Supercap_Status", "SuperCap_Health", "Capacitor_Health"], Meaning::Defect),
];

/// The warning for a row of `ata_smart_attributes`.
pub(super) fn warning(row: &Value) -> Option<String> {
    let id = row["id"].as_u64()?;
    let name = row["name"].as_str()?;
    let known = KNOWN.iter().find(|(ids, names, _)| ids.contains(&id) && names.contains(&name));
    let is_at_threshold = row["when_failed"] == "now";
    let count = raw_count(&row["raw"]).unwrap_or(0);
    let worn_out = || format!("its rated endurance is used up ({name})");
    match known.map(|(.., meaning)| *meaning) {
        Some(Meaning::Faults { what, max }) if count > max => Some(format!("{what}: {count}")),
        Some(Meaning::LifeLeft) if row["value"] == 1 => Some(worn_out()),
        Some(Meaning::LifeLeft | Meaning::Wear) => is_at_threshold.then(worn_out),
        // Hours, load cycles and the like: the drive is old, which predicts no failure.
        None if row["flags"]["prefailure"] == false => None,
        _ => is_at_threshold.then(|| format!("{name} is below its threshold")),
    }
}

/// The 48 bits may hold several numbers. `smartctl` prints the count first, as in "0 (2000 0)" and "3/1500".
fn raw_count(raw: &Value) -> Option<u64> {
    let printed = raw["string"].as_str().and_then(|text| text.split([' ', '/']).next()?.parse().ok());
    let count = printed.or(raw["value"].as_u64())?;
    // No drive has billions of faults: this one packs its value, and `smartctl` does not know the model.
    Some(if count > u32::MAX.into() { count & 0xffff } else { count })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn faults_are_counted_by_number_name_and_printed_value() {
        for (id, name, value, string, expected) in [
            (197, "Pending_Sector_Count", 40u64, "40", Some("unreadable sectors: 40")),
            (5, "Retired_Block_Count", 900, "900", Some("reallocated sectors: 900")),
            (5, "Retired_Block_Count", 100, "100", None),
            (5, "Reallocated_Sector_Ct", 2000 << 32, "0 (2000 0)", None),
            (5, "Reallocated_Sector_Ct", 7 << 16 | 300, "300 (0 7)", Some("reallocated sectors: 300")),
            (197, "Current_Pending_Sector", 2000 << 32, "8589934592000", None),
            (198, "Uncorrectable_Sector_Ct", 1500, "0/1500", None),
            (198, "Offline_Uncorrectable", 16, "0x000000000010", Some("uncorrectable sectors: 16")),
            (198, "Host_Reads_GiB", 9000, "9000", None),
            (183, "Runtime_Bad_Block", 900, "900", None),
            (197, "Current_Pending_ECC_Cnt", 1, "1", None),
        ] {
            let row = json!({ "id": id, "name": name, "raw": { "value": value, "string": string } });
            assert_eq!(warning(&row).as_deref(), expected, "{row}");
        }
    }

    #[test]
    fn old_age_is_no_failure() {
        for (id, name, prefailure, when_failed, expected) in [
            (9, "Power_On_Hours", false, "now", None),
            (193, "Load_Cycle_Count", false, "now", None),
            (7, "Seek_Error_Rate", true, "past", None),
            (7, "Seek_Error_Rate", true, "now", Some("Seek_Error_Rate is below its threshold")),
            (184, "End-to-End_Error", false, "now", Some("End-to-End_Error is below its threshold")),
            (
                177,
                "Wear_Leveling_Count",
                true,
                "",
                Some("its rated endurance is used up (Wear_Leveling_Count)"),
            ),
            (231, "SSD_Life_Left", false, "now", Some("its rated endurance is used up (SSD_Life_Left)")),
            (230, "Media_Wearout_Indicator", false, "", None),
        ] {
            let flags = json!({ "prefailure": prefailure });
            let row =
                json!({ "id": id, "name": name, "value": 1, "when_failed": when_failed, "flags": flags });
            assert_eq!(warning(&row).as_deref(), expected, "{row}");
        }
    }
}
