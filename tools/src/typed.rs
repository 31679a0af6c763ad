//! Turns settings and licenses as people type them into the one form that metadata servers read.

use crate::Outcome;
use shards::input::{self, DAY, Field, HOUR, MILLISECOND, SECOND, TextFile};
use wire::license::SignedLicense;
use wire::mds_api::Setting;

/// The value of a setting as a plain number in its unit, checked against its range.
pub fn setting_value(setting: &Setting, typed: &str) -> Outcome<String> {
    let Setting { key, unit, least, most, .. } = setting;
    let value = input::bare(typed);
    let time = |unit| input::duration_in(value, unit, 0..=u64::MAX);
    let number = match (input::boolean(value), unit.split([',', ' ']).next().unwrap_or_default()) {
        (Ok(true), _) if unit.contains("1 = on") => Ok(1),
        (Ok(false), _) if unit.contains("0 = off") => Ok(0),
        (_, "ms") => time(MILLISECOND),
        (_, "s" | "seconds") => time(SECOND),
        (_, "minutes") => time(60 * SECOND),
        (_, "hours") => time(HOUR),
        (_, "days") => time(DAY),
        (_, "MB") => input::size_in(value, 1 << 20),
        (_, "MB/s") => input::per_second(value).and_then(|size| input::size_in(size, 1 << 20)),
        (_, "percent") => input::number(value.strip_suffix('%').unwrap_or(value)),
        _ => input::number(value),
    };
    let range = format!("{key}={typed}: a number from {least} to {most} ({unit})");
    match number {
        Ok(number) if (least..=most).contains(&&number) => Ok(number.to_string()),
        Ok(_) => Err(range),
        Err(why) => Err(format!("{range}; {why}")),
    }
}

const LICENSE_FIELDS: [(&str, Field); 11] = [
    ("key_number", Field::Text),
    ("product", Field::Text),
    ("owner", Field::Text),
    ("cluster", Field::Word),
    ("capacity_bytes", Field::Number),
    ("grace_capacity_bytes", Field::Number),
    ("issued_s", Field::Number),
    ("expires_s", Field::Number),
    ("grace_s", Field::Number),
    ("maker", Field::Hex(64)),
    ("signature", Field::Hex(128)),
];

/// The license in a file, as its text or as its key, with a valid signature.
pub fn license(file: &TextFile) -> Outcome<SignedLicense> {
    // As it stands first: a signed value may end with a space.
    if let Ok(signed) = SignedLicense::parse(&file.text()) {
        return Ok(signed);
    }
    let name = file.name();
    let invalid = |why: &str| format!("{name}: this is not a valid license: {why}");
    let clean = match file.hex_word() {
        Some(key) if key.len() % 2 == 1 => return Err(invalid("a digit of the key is missing")),
        Some(key) => key,
        None => {
            let restored = file.restored("pstorage license 1", &LICENSE_FIELDS);
            restored.map_err(|why| invalid(why.strip_prefix(&format!("{name}: ")).unwrap_or(&why)))?
        }
    };
    SignedLicense::parse(&clean).map_err(|why| invalid(&why))
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::license::License;

    #[test]
    fn settings_are_sent_as_plain_numbers() {
        let value = |unit: &str, typed| {
            let (key, unit, meaning) = ("k".into(), unit.into(), String::new());
            setting_value(
                &Setting { key, value: 0, default: 0, least: 0, most: 600_000, unit, meaning },
                typed,
            )
        };
        for (unit, typed, sent) in [
            ("1 = on, 0 = off", "OFF", "0"),
            ("1 = on, 0 = off", "Yes", "1"),
            ("ms", "5m", "300000"),
            ("ms", "1", "1"),
            ("hours, 0 = off", "2w", "336"),
            ("hours, 0 = off", "Off", "0"),
            ("MB", "2GiB", "2048"),
            ("MB/s, 0 = no limit", "100 MB/s", "100"),
            ("percent", "10%", "10"),
            ("chunks", " '08' ", "8"),
        ] {
            assert_eq!(value(unit, typed).as_deref(), Ok(sent), "{typed}");
        }
        for (unit, typed) in [
            ("ms", "off"),
            ("ms", "2h"),
            ("hours, 0 = off", "on"),
            ("hours, 0 = off", "30m"),
            ("MB/s, 0 = no limit", "512K"),
            ("MB/s, 0 = no limit", "off"),
            ("MB/s, 0 = no limit", "800Mb/s"),
            ("chunks", "1K"),
        ] {
            assert!(
                value(unit, typed).unwrap_err().starts_with(&format!("k={typed}: a number from 0")),
                "{typed}"
            );
        }
    }

    #[test]
    fn a_license_survives_editors_and_mail_programs_but_no_change() {
        let terms = License {
            key_number: "PS.1".into(),
            product: "pstorage".into(),
            owner: "Müller #1 Hosting".into(),
            cluster: String::new(),
            capacity_bytes: 1000,
            grace_capacity_bytes: 0,
            issued_s: 10,
            expires_s: 0,
            grace_s: 0,
        };
        let signed = terms.clone().sign(&[7; 32]).unwrap();
        let read = |bytes: Vec<u8>| license(&TextFile::from_bytes("f", bytes)?);
        let wrapped = |text: &str, ending: &str| {
            let lines = text.lines().flat_map(|line| line.as_bytes().chunks(76));
            lines.flat_map(|line| [line, ending.as_bytes()]).collect::<Vec<_>>().concat()
        };
        let text = signed.text();
        for bytes in [
            format!("\u{feff}# ours\n\n{text}").into_bytes(),
            text.replace('\n', " \r").into_bytes(),
            text.chars().map(|c| c as u8).collect(),
            wrapped(text, "\r\n> "),
            wrapped(&signed.key(), " \r\n"),
        ] {
            assert_eq!(read(bytes), Ok(signed.clone()));
        }
        let spaced = License { owner: " x ".into(), ..terms }.sign(&[7; 32]).unwrap();
        assert_eq!(read(spaced.text().into()), Ok(spaced));
        assert!(read(text.replace("=1000\n", "=9000 \n").into()).unwrap_err().contains("signature"));
        assert!(
            read(text.replace("=1000\n", "=1T\n").into()).unwrap_err().contains("line 6: capacity_bytes")
        );
    }
}
