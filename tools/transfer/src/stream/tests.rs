use super::*;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

pub fn header(id: u8, base: Option<u8>, is_directory: bool, records: &[Record]) -> Header {
    let identity = |id: u8| Identity { id: [id; 16], name: format!("s{id}") };
    let length = |record: &Record| if let Record::Data { data, .. } = record { data.len() as u64 } else { 0 };
    let (snapshot, base, data_bytes) = (identity(id), base.map(identity), records.iter().map(length).sum());
    Header { snapshot, created_ms: 1_700_000_000_000, base, is_directory, data_bytes, keys: Keys::None }
}

pub fn bytes(header: &Header, records: &[Record]) -> Vec<u8> {
    bytes_of_version(header.version(), header, records)
}

fn bytes_of_version(version: u32, header: &Header, records: &[Record]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut writer = Writer::begin_version(&mut out, header, version).unwrap();
    records.iter().for_each(|record| writer.write(record).unwrap());
    assert_eq!(writer.end().unwrap(), out.len() as u64);
    out
}

pub fn data(offset: u64, bytes: &[u8]) -> Record {
    Record::Data { offset, data: Buf::from_slice(bytes) }
}

pub fn file(path: &str, size: u64, from: Option<&str>) -> Record {
    make(path, Node::File { size, from: from.map(Into::into) })
}

fn make(path: &str, node: Node) -> Record {
    Record::Make { path: path.into(), node }
}

fn parse(bytes: &[u8]) -> Result<(Header, Vec<Record>), StreamError> {
    let (mut reader, mut records) = (Reader::begin(bytes)?, Vec::new());
    while let Some(record) = reader.record()? {
        records.push(record);
    }
    Ok((reader.header, records))
}

/// Every kind of record and of node.
fn sample() -> (Header, Vec<Record>) {
    let xattrs = vec![("user.a".into(), vec![1, 0, 2])];
    let attributes = Attributes { mode: 0o4750, uid: 3, gid: 4, atime_ns: -5, mtime_ns: 6, xattrs };
    let records = vec![
        Record::Remove { path: "gone".into() },
        make("d", Node::Directory),
        file("d/new", 10, None),
        data(2, b"abc"),
        file("d/moved", 1 << 40, Some("old")),
        Record::Hole { range: 65_536..131_072 },
        data(1 << 39, b"z"),
        Record::Attributes { path: "d/moved".into(), attributes },
        make("symlink", Node::Symlink { target: "../x".into() }),
        make("link", Node::Link { to: "d/new".into() }),
        make("fifo", Node::Special(Special::Fifo)),
        make("socket", Node::Special(Special::Socket)),
        make("char", Node::Special(Special::CharacterDevice { device: 259 })),
        make("block", Node::Special(Special::BlockDevice { device: 2048 })),
        Record::Attributes { path: String::new(), attributes: Attributes::default() },
    ];
    (header(2, Some(1), true, &records), records)
}

#[test]
fn version_1_has_the_layout_of_its_golden_sample() {
    let golden: Vec<u8> =
        shards::text::unhex(&include_str!("golden-1.txt").replace(['\n', ' '], "")).unwrap();
    let (header, records) = sample();
    assert_eq!(bytes_of_version(legacy::STREAM_VERSION, &header, &records), golden);
    assert_eq!(parse(&golden).unwrap(), (header, records));
}

#[test]
fn version_1_has_no_clones_and_those_of_version_2_stay_within_the_tree() {
    let clone = |size, of: &str| make("b", Node::Clone { size, of: of.into() });
    let records = vec![file("a", 1, None), clone(9, "a"), data(8, b"x")];
    let with_clones = header(2, None, true, &records);
    let whole = bytes(&with_clones, &records);
    assert!(whole.starts_with(b"PSSTREAM\x02\0\0\0"));
    assert_eq!(encode(&records[1]).1, b"\x01\0\0\0b\x0a\0\0\0\x09\0\0\0\0\0\0\0\x01\0\0\0a");
    assert!(parse(&bytes_of_version(legacy::STREAM_VERSION, &with_clones, &records)).is_err());
    assert_eq!(parse(&whole).unwrap(), (with_clones, records));
    for (is_directory, records) in [
        (true, vec![clone(1, "../a")]),
        (true, vec![clone(u64::MAX, "a")]),
        (true, vec![clone(1, "a"), data(1, b"x")]),
        (false, vec![make("", Node::Clone { size: 1, of: String::new() })]),
    ] {
        assert!(parse(&bytes(&header(2, None, is_directory, &records), &records)).is_err(), "{records:?}");
    }
}

#[test]
fn every_cut_every_flipped_bit_and_every_lost_record_is_refused() {
    let (header, records) = sample();
    let whole = bytes(&header, &records);
    for at in 0..whole.len() {
        assert!(parse(&whole[..at]).unwrap_err().to_string().contains("cut off"), "cut at {at}");
        for bit in 0..8 {
            let mut damaged = whole.clone();
            damaged[at] ^= 1 << bit;
            assert!(parse(&damaged).is_err(), "bit {bit} of byte {at}");
        }
    }
    let end_of = |count: usize| bytes(&header, &records[..count]).len() - 12;
    for n in 0..records.len() {
        let without = [&whole[..end_of(n)], &whole[end_of(n + 1)..]].concat();
        assert!(parse(&without).unwrap_err().to_string().contains("wrong checksum"), "record {n}");
    }
    assert!(parse(&[&whole[..], &whole].concat()).unwrap_err().to_string().contains("more bytes follow"));
    assert!(parse(b"PSSTREAM\x04\0\0\0").unwrap_err().to_string().contains("version 4"));
}

#[test]
fn intact_records_that_lead_elsewhere_are_refused() {
    let refusal = |base, is_directory, records: &[Record]| {
        parse(&bytes(&header(2, base, is_directory, records), records))
            .expect_err(&format!("{records:?}"))
            .to_string()
    };
    for path in ["", "..", "../x", "/etc", "a/../../b", "a//b", "a/", ".", "a\0", &"n".repeat(256)] {
        let link = make("a", Node::Link { to: path.into() });
        for record in
            [Record::Remove { path: path.into() }, file(path, 0, None), file("a", 0, Some(path)), link]
        {
            refusal(Some(1), true, &[record]);
        }
    }
    refusal(Some(1), true, &[Record::Attributes { path: "..".into(), attributes: Attributes::default() }]);
    refusal(None, true, &[file("a", 1, Some("b"))]);
    refusal(None, true, &[file("a", 9, None), make("d", Node::Directory), data(0, b"x")]);
    for records in [
        &[][..],
        &[file("a", 1, None)],
        &[make("", Node::Symlink { target: "/etc".into() })],
        &[file("", 1, None), Record::Remove { path: String::new() }],
        &[file("", 1, None), file("", 1, None)],
        &[file("", 4, None), data(2, b"abc")],
        &[file("", 4, None), data(1, b"ab"), data(2, b"c")],
        &[file("", 4, None), data(u64::MAX, b"a")],
        &[file("", u64::MAX, None)],
    ] {
        refusal(None, false, records);
    }
}

fn any_file() -> impl Strategy<Value = Vec<Record>> {
    let pieces = prop::collection::vec((0..1u64 << 30, prop::collection::vec(any::<u8>(), 0..40)), 0..5);
    ("[a-c ä]{1,3}(/[a-c]{1,3}){0,2}", pieces, any::<(u32, i64)>()).prop_map(
        |(path, pieces, (uid, mtime_ns))| {
            let (mut records, mut end) = (vec![file(&path, 1 << 40, None)], 0);
            for (gap, bytes) in pieces {
                let range = end + gap..end + gap + bytes.len().max(1) as u64;
                end = range.end;
                records.push(if bytes.is_empty() {
                    Record::Hole { range }
                } else {
                    data(range.start, &bytes)
                });
            }
            records.push(Record::Attributes {
                path,
                attributes: Attributes { uid, mtime_ns, ..Attributes::default() },
            });
            records
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(47), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn what_is_written_is_read(files in prop::collection::vec(any_file(), 0..4)) {
        let records = files.concat();
        let header = header(1, None, true, &records);
        prop_assert_eq!(parse(&bytes(&header, &records)).unwrap(), (header, records));
    }

    /// The checksums are right, so the parser of the fields sees the damage.
    #[test]
    fn a_changed_record_is_refused_or_read_as_it_is(which in 0..15usize, at in any::<usize>(), byte in any::<u8>()) {
        let ((header, records), mut out) = (sample(), Vec::new());
        let mut writer = Writer::begin(&mut out, &header).unwrap();
        for (n, record) in records.iter().enumerate() {
            let (kind, mut fields, data) = encode(record);
            if n == which {
                let at = at % fields.len();
                fields[at] = byte;
            }
            writer.frame(kind, &fields, data).unwrap();
        }
        writer.end().unwrap();
        if let Ok((header, records)) = parse(&out) {
            prop_assert_eq!(bytes(&header, &records), out);
        }
    }
}
