//! Examples of each accepted and refused form, and properties of all parsers on seeded input.

use super::*;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

fn file(bytes: &[u8]) -> TextFile {
    TextFile::from_bytes("f", bytes.into()).unwrap()
}

fn words(file: &TextFile) -> Vec<String> {
    file.values(|word| Ok(word.into())).unwrap()
}

fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(unit).collect()
}

/// A text in each encoding and with each line ending.
fn saved_forms(clean: &str) -> Vec<Vec<u8>> {
    let mut forms = Vec::new();
    for ending in ["\n", "\r\n", "\r", "\r\r\n"] {
        let text = clean.replace('\n', ending);
        let marked = format!("\u{feff}{text}");
        forms.extend([utf16(&marked, u16::to_le_bytes), utf16(&marked, u16::to_be_bytes)]);
        forms.extend([marked.into_bytes(), text.trim_end_matches(['\r', '\n']).into(), text.into_bytes()]);
    }
    forms
}

#[test]
fn a_file_reads_the_same_however_it_was_saved() {
    let mut forms = saved_forms("# größe\n\n one \n\"two\" # second\n");
    forms.extend([
        b"# Gr\xf6\xdfe\n\n\xa0one\xa0\n\x93two\x94\n\x1a".to_vec(),
        "#\n\u{a0}\n\tone\u{200b}\n\u{feff}‘two’\n".into(),
        utf16("#\r\n\r\none\r\ntwo\r\n", u16::to_le_bytes),
    ]);
    for bytes in forms {
        let file = file(&bytes);
        assert_eq!(words(&file), ["one", "two"], "{bytes:?}");
        let second = file.value(|_| Ok(())).unwrap_err();
        assert!(second.starts_with("f: line 4: this is a second value"), "{second}");
    }
    let appended = [utf16("\u{feff}one\r\n", u16::to_le_bytes), b"four\n".into()].concat();
    for bytes in [appended, vec![0xff, 0xfe, 0], vec![0xff, 0xfe, 0, 0, b'a', 0, 0, 0]] {
        let refused = TextFile::from_bytes("f", bytes).err().map(String::from).unwrap();
        assert!(refused.starts_with("f: this is not a text file"), "{refused}");
    }
}

#[test]
fn what_is_no_small_file_is_refused_without_blocking() {
    let dir = tempfile::tempdir().unwrap();
    let (fifo, huge) = (dir.path().join("fifo"), dir.path().join("huge"));
    nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU).unwrap();
    std::fs::File::create(&huge).unwrap().set_len(1 << 30).unwrap();
    for (path, fixed, named) in [
        (&*fifo, "is a FIFO", "no program writes"),
        (&*huge, "the limit is 1 MiB", "the limit is 1 MiB"),
        (dir.path(), "Is a directory", "Is a directory"),
        (Path::new("/dev/zero"), "is a device", "the limit is 1 MiB"),
    ] {
        for (error, said) in
            [(TextFile::read(path).err(), fixed), (TextFile::read_argument(path).err(), named)]
        {
            let Some(FileError::Refused(why)) = error else { panic!("{path:?}: {error:?}") };
            assert!(why.starts_with(path.to_str().unwrap()) && why.contains(said), "{why}");
        }
    }
    assert!(TextFile::read(&dir.path().join("none")).unwrap().is_none());
    assert!(TextFile::read(Path::new("/dev/null")).unwrap().unwrap().lines().is_empty());
}

#[test]
fn a_pipe_on_the_command_line_is_read() {
    use std::os::fd::AsRawFd;
    let (reader, mut writer) = std::io::pipe().unwrap();
    let writes = std::thread::spawn(move || writer.write_all(b"secret\n"));
    let read = TextFile::read_argument(Path::new(&format!("/proc/self/fd/{}", reader.as_raw_fd())));
    writes.join().unwrap().unwrap();
    assert_eq!(read.unwrap().text(), "secret\n");
}

#[test]
fn a_rewrite_keeps_all_other_bytes() {
    let saved = file(b"\xef\xbb\xbfone # Gr\xf6\xdfe\r\ntwo\r\n  three  ");
    assert_eq!(
        saved.with_line("four").into_bytes(),
        b"\xef\xbb\xbfone # Gr\xf6\xdfe\r\ntwo\r\n  three  \r\nfour\r\n"
    );
    let without = saved.with_changes(|line| (line.content() != "three").then(String::new));
    assert_eq!(without.into_bytes(), b"\xef\xbb\xbf# Gr\xf6\xdfe\r\n  three  ");
    let changed = saved.with_changes(|line| (line.number < 3).then(|| "x".into()));
    assert_eq!(changed.into_bytes(), b"\xef\xbb\xbfx # Gr\xf6\xdfe\r\nx\r\n  three  ");
    assert_eq!(
        file(&utf16("\u{feff}# ö", u16::to_le_bytes)).with_line("a").into_bytes(),
        "# ö\na\n".as_bytes()
    );
}

#[test]
fn settings_have_names_in_any_case_and_values_in_quotes() {
    let read = |text: &str, content| {
        let mut all = Vec::new();
        let set = |name: &str, value: &str| Ok(all.push(format!("{name}:{value}")));
        file(text.as_bytes()).settings(content, set).map(|()| all)
    };
    assert_eq!(read("A.b\u{a0}= 'X y'#c\n", Line::content).unwrap(), ["a.b:X y"]);
    let shell = read("A=/a#b\nB=/a #b\nC=\"/a #b\" # it's\nD=it's # c\n", Line::shell_content).unwrap();
    assert_eq!(shell, ["a:/a#b", "b:/a", "c:/a #b", "d:it's"]);
    assert_eq!(read("\n\nx: 1", Line::content).unwrap_err(), "f: line 3: expected NAME = VALUE, not 'x: 1'");
}

#[test]
fn keys_may_be_wrapped() {
    let keys = |text: &str| file(text.as_bytes()).hex_keys::<4>();
    assert_eq!(keys("# ours\n0102\n 03 04 # old\n\"0A0B0C0D\"\n"), Ok(vec![[1, 2, 3, 4], [10, 11, 12, 13]]));
    for (bad, why) in [
        ("010203\n0a0b0c0d\n", "f: line 1: 8 hexadecimal digits are expected, not 6"),
        ("\n0102030405\n", "f: line 2: 8 hexadecimal digits are expected, not 10"),
        ("01020304\n01", "f: line 2: 8 hexadecimal digits are expected, not 2"),
        ("0102030O", "f: line 1: 8 hexadecimal digits are expected, but the line has other characters"),
    ] {
        assert_eq!(keys(bad).unwrap_err(), why);
    }
    assert!(file(b"# none\n").hex_key::<4>().unwrap_err().contains("has 0"));
}

#[test]
fn signed_texts_are_restored() {
    let fields = [("owner", Field::Text), ("size", Field::Number), ("sig", Field::Hex(8))];
    let restored = |text: &str| file(text.as_bytes()).restored("title 1", &fields);
    let mailed =
        "# mine\n> Title 1 \n>\n> Owner = A #1\n> Ltd\n> size=\"5\" # TB\n> SIG=0A0b\n> 0c0d\u{a0}\n";
    assert_eq!(restored(mailed).unwrap(), "title 1\nowner=A #1 Ltd\nsize=5\nsig=0a0b0c0d\n");
    assert_eq!(restored("\ntitle 1\nsig=0a0b").unwrap_err(), "f: line 3: sig is not 8 hexadecimal digits");
    assert!(restored("title 1\nsize=5\nsgi=00").unwrap_err().starts_with("f: line 3: "));
    assert!(restored("junk").unwrap_err().contains("first line"));
    assert_eq!(file(b"> 0a0b \r\n> 0c\r\n").hex_word().as_deref(), Some("0a0b0c"));
    let pem = file(b"subject=x\r\n  -----BEGIN A KEY----- QUJD\r\n\r\nREVG \r\n-----END A KEY-----").pem();
    assert_eq!(pem.unwrap(), "-----BEGIN A KEY-----\nQUJDREVG\n-----END A KEY-----\n");
    assert!(file(b"-----BEGIN A KEY-----\nQUJD").pem().unwrap_err().contains("incomplete"));
}

#[test]
fn edited_json_is_made_strict() {
    let json =
        file("# mine\r{\u{a0}“Tier”: 1, // SSD\r 'a': {\"B\": \"/X #'y\\\"\", \"c\": TRUE},}".as_bytes())
            .json()
            .unwrap();
    assert_eq!(json.text, "\n{ \"tier\": 1, \n \"a\": {\"b\": \"/X #'y\\\"\", \"c\": true} }\n");
    assert_eq!(json.comments, ["# mine", "// SSD"]);
    assert_eq!(json.keys, [JsonKey { name: "tier".into(), line: 2 }, JsonKey { name: "a".into(), line: 3 }]);
    assert_eq!(file(b"{\n\"dir\": \"/gr\xf6\"}").json().unwrap_err(), "a value is not UTF-8 at line 2");
}

#[test]
fn a_password_is_set_as_it_stands_and_checked_in_each_reading() {
    for bytes in saved_forms("sécret\n") {
        for password in [Password::of(&file(&bytes)), Password::from_stream("f", &*bytes).unwrap()] {
            let password = password.unwrap();
            assert_eq!((password.doubt(), password.to_set()), (None, Ok("sécret".into())), "{bytes:?}");
        }
    }
    for (text, readings, doubt) in [
        ("#a\"b\n", &["#a\"b"][..], ""),
        ("\na b#c\nnote\n", &["a b#c"], ""),
        ("\u{feff}a\r\n", &["a", "\u{feff}a"], ""),
        ("a \n", &["a ", "a"], "line 1: the spaces"),
        ("\"a\"\n", &["\"a\"", "a"], "line 1: the quotation marks"),
        ("a # mine\n", &["a # mine", "a"], "line 1: the '#'"),
        ("# mine\n\na\n", &["# mine", "a"], "line 3 is not used"),
    ] {
        let password = Password::of(&file(text.as_bytes())).unwrap();
        assert_eq!(password.readings(), readings);
        assert!(
            password.doubt().map_or(doubt.is_empty(), |why| !doubt.is_empty() && why.contains(doubt)),
            "{text}"
        );
    }
    let latin = Password::of(&file(b"s\xe9cret\n")).unwrap();
    assert_eq!(latin.readings(), ["sécret"]);
    assert!(latin.to_set().unwrap_err().contains("line 1: the password is not UTF-8"));
    assert!(Password::of(&file(b"\r\n\n")).is_none());
    let endless = std::io::BufReader::new(std::io::repeat(b'a'));
    assert!(Password::from_stream("f", endless).err().unwrap().contains("too large"));
}

#[test]
fn sizes_have_binary_units() {
    for text in
        ["64M", "64MB", "64MiB", "64Mi", "64 mb", "64\u{a0}MByte", "'64m'", "064", "0.0625G", "65536k"]
    {
        assert_eq!(size(text, 1 << 20), Ok(64 << 20), "{text}");
    }
    assert_eq!((size("20Gi", 1), size("1P", 1)), (Ok(20 << 30), Ok(1 << 50)));
    assert_eq!(size("9007199254740993.0", 1), Ok(9_007_199_254_740_993));
    for (bad, why) in
        [("1,5G", "decimal point"), ("1 000", "not a size"), ("5Mbit", "unknown"), ("1025P", "too large")]
    {
        assert!(size(bad, 1).unwrap_err().contains(why), "{bad}");
    }
    assert_eq!((size_in("2G", 1 << 20), size_in("7", 1 << 20)), (Ok(2048), Ok(7)));
    assert_eq!(size_in("512K", 1 << 20).unwrap_err(), "'512K' is not a multiple of 1 MB");
}

#[test]
fn rates_count_bytes() {
    for text in ["100M", "100MB/s", "100 MiB/S", "'100M /sec'", "100mb/s", "100MBps"] {
        assert_eq!(size(per_second(text).unwrap(), 1), Ok(100 << 20), "{text}");
    }
    for bits in ["100Mb/s", "1Gib/s", "100mbps", "1Gbit/s", "100Mbit"] {
        assert!(per_second(bits).unwrap_err().contains("not bits"), "{bits}");
    }
    for bad in ["/s", "100M/h", "100M/s/s"] {
        assert!(size(per_second(bad).unwrap(), 1).is_err(), "{bad}");
    }
}

#[test]
fn durations_have_units() {
    for (text, days) in [("1mo", 30), ("3 Months", 90), ("1Y", 365), ("1y6mo1w", 552)] {
        assert_eq!(duration(text, SECOND), Ok(days * DAY), "{text}");
    }
    for text in
        ["5400", "5400s", "90m", "90 Min", "1.5h", "1h30m", "1 hour 30 minutes", "5400000ms", "'1H 30M'"]
    {
        assert_eq!(duration(text, SECOND), Ok(Duration::from_secs(5400)), "{text}");
    }
    for bad in ["", "h", "-1", "1h30", "1 30", "30s1h", "1:30", "1,5h", "2q", "1e3", "99999999999999999999w"]
    {
        assert!(duration(bad, SECOND).is_err(), "{bad}");
    }
    assert_eq!(duration_in("1w", HOUR, 0..=200), Ok(168));
    assert_eq!(duration_in("30m", HOUR, 0..=200).unwrap_err(), "'30m' is not a whole number of hours");
    assert_eq!(seconds(1..=60)("2m").unwrap_err(), "expected seconds from 1 to 60, not 2m");
    assert_eq!(milliseconds(0..=u64::MAX)("18446744073709551615"), Ok(u64::MAX));
    assert_eq!((seconds_f64("1e-1"), seconds_f64("250ms")), (Ok(0.1), Ok(0.25)));
    assert!(seconds_f64("nan").is_err() && seconds_f64("-1").is_err());
}

#[test]
fn booleans_are_words_in_any_case() {
    assert!(["Yes", "ON", "true", "1", " \"y\" "].iter().all(|text| boolean(text) == Ok(true)));
    assert!(["No", "OFF", "False", "0", "disabled"].iter().all(|text| boolean(text) == Ok(false)));
    assert!(["", "2", "maybe"].iter().all(|text| boolean(text).is_err()));
}

#[test]
fn addresses_are_decimal_and_complete() {
    for (text, meant) in [
        ("010.030.100.101", "10.30.100.101:7"),
        (" \"10.0.0.1:080\" ", "10.0.0.1:80"),
        ("fd00::1", "[fd00::1]:7"),
        ("[FD00::1]", "[fd00::1]:7"),
        ("[fd00::1]:8", "[fd00::1]:8"),
        ("fd00:0:0:0:0:0:0:1:8", "[fd00::1]:8"),
        ("[fe80::1%2]:8", "[fe80::1%2]:8"),
        ("fe80::1%lo", "[fe80::1%1]:7"),
        ("0:8", "0.0.0.0:8"),
        ("localhost:8", "127.0.0.1:8"),
    ] {
        assert_eq!(address(text, 7), Ok(meant.parse().unwrap()), "{text}");
    }
    let numbers = [
        "2510",
        "10.30.100",
        "127.1",
        "10.0.0.256",
        "10.0.0.1.2510",
        "0x7f000001",
        "0x7f.0.0.1",
        "0010.0.0.1",
    ];
    let others =
        ["", ":8", "a:", "a:251O", "a:65536", "a:+1", "10.0.0.1/24", "tcp://a", "a..b", "[a]", "[::1", "a b"];
    for bad in numbers.iter().chain(&others) {
        assert!(Address::parse(bad).unwrap_err().starts_with(&format!("'{bad}' is not IP")), "{bad}");
    }
    assert!(address_with_port("name").unwrap_err().contains("no port"));
    assert!(own_ip("10.0.0.1:5").unwrap_err().contains("has a port"));
}

#[test]
fn a_server_is_not_put_on_loopback_by_its_host_name() {
    let choose = |name, ips: &[&str]| {
        let found = ips.iter().map(|ip| SocketAddr::new(ip.parse().unwrap(), 7)).collect();
        address::choose_own(name, found, |ip| ip != IpAddr::from([10, 0, 0, 1]))
            .map(|addr| addr.ip().to_string())
    };
    assert!(choose("hv01", &["127.0.1.1"]).unwrap_err().contains("loopback address 127.0.1.1"));
    assert_eq!(choose("hv01", &["127.0.1.1", "10.0.0.1", "10.0.0.2"]).unwrap(), "10.0.0.2");
    assert_eq!(choose("localhost", &["127.0.0.1"]).unwrap(), "127.0.0.1");
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn decoration_changes_no_value(
        lines in prop::collection::vec(("[ \t\u{a0}]{0,2}", "[a-z0-9.:]{0,9}", "[ \u{a0}]{0,2}(#[ -~äß]{0,9})?"), 0..6),
    ) {
        let text: String = lines.iter().map(|(before, word, after)| format!("{before}{word}{after}\n")).collect();
        let meant: Vec<&str> = lines.iter().map(|line| &*line.1).filter(|word| !word.is_empty()).collect();
        let latin = text.chars().map(|c| c as u8).collect();
        for bytes in saved_forms(&text).into_iter().chain([latin]) {
            prop_assert_eq!(words(&file(&bytes)), &*meant);
            prop_assert_eq!(words(&file(&bytes).with_line("new")), [&*meant, &["new"]].concat());
        }
    }

    #[test]
    fn the_first_line_stays_a_valid_password(line in "[ \"'#a-cé\r\t\u{feff}]{0,6}[ a#]", rest in "(\r?\n[ -~]{0,5}){0,2}") {
        let password = Password::of(&file(format!("{line}{rest}").as_bytes())).unwrap();
        prop_assert!(password.readings().contains(&line));
        prop_assert!(password.readings().len() <= 4, "a server allows five tries a minute");
    }

    #[test]
    fn sizes_and_durations_are_exact(n in 0u64..1000, eighths in 0u64..8, power in 0usize..5, tail in "(i|B|iB|b)?") {
        let number = format!("{n}.{:03}", eighths * 125);
        let letter = &"KMGTP"[power..=power];
        prop_assert_eq!(size(&format!("{number}{letter}{tail}"), 1), Ok((n * 8 + eighths) << (10 * power + 7)));
        let (word, ms) = [("s", 1000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000), ("w", 604_800_000)][power];
        prop_assert_eq!(milliseconds(0..=u64::MAX)(&format!("{number}{word}")), Ok((n * 8 + eighths) * ms / 8));
    }

    #[test]
    fn addresses_read_as_they_are_written(ip: IpAddr, port: u16, octets: [u8; 4]) {
        let addr = SocketAddr::new(ip, port);
        prop_assert_eq!(address(&addr.to_string(), 0), Ok(addr));
        prop_assert_eq!(address(&ip.to_string(), port), Ok(addr));
        prop_assert_eq!(address(&octets.map(|n| format!("{n:03}")).join("."), 1), Ok((octets, 1).into()));
    }

    #[test]
    fn numbers_never_reach_the_resolver(text in "(0[xX][0-9a-f]{0,8}|[0-9]{1,10})(\\.(0x[0-9a-f]{0,2}|[0-9]{1,4})){0,4}\\.?") {
        let is_name = Address::parse(&text).is_ok_and(|address| matches!(address.host, Host::Name(_)));
        prop_assert!(!is_name);
    }

    #[test]
    fn valid_json_keeps_its_values(values in prop::collection::btree_map("[a-z_]{1,5}", "[ -~“”\u{a0}\n]{0,9}", 0..5)) {
        let json = file(serde_json::to_string_pretty(&values).unwrap().as_bytes()).json().unwrap();
        prop_assert_eq!(serde_json::from_str(&json.text).ok(), Some(values));
        prop_assert!(json.comments.is_empty());
    }

    #[test]
    fn any_input_gives_a_value_or_a_printable_message(
        text in "[-0-9.,:%\\[\\] #=\"'“a-fhKMsµ\\\\\x1b\0\r\n\u{a0}]{0,12}", noise in prop::collection::vec(any::<u8>(), 0..4),
    ) {
        let mut messages = vec![size(&text, 1).err(), duration(&text, SECOND).err(), boolean(&text).err()];
        messages.extend([Address::parse(&text).err(), size_in(&text, 1024).err(), per_second(&text).err()]);
        if let Ok(file) = TextFile::from_bytes("f", [text.as_bytes(), &noise].concat()) {
            messages.extend([file.json().err(), file.pem().err(), file.hex_keys::<2>().err()]);
            messages.push(file.settings(Line::shell_content, |_, _| Ok(())).err());
            messages.push(file.restored("a", &[("b", Field::Text)]).err());
            prop_assert_eq!(file.with_changes(|_| None).into_bytes(), file.into_bytes());
        }
        prop_assert!(messages.iter().flatten().all(|why| !why.contains(char::is_control)), "{:?}", messages);
    }
}
