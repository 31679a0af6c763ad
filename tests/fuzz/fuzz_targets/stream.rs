//! Any bytes as a stream of `snapshot send`: an error, or records that stay below the root and encode to the same bytes.
#![no_main]

use libfuzzer_sys::fuzz_target;
use transfer::stream::{Reader, Record, Writer};

fn check(stream: &[u8]) -> Option<()> {
    let (mut reader, mut again) = (Reader::begin(stream).ok()?, Vec::new());
    let mut writer = Writer::begin(&mut again, &reader.header).unwrap();
    while let Some(record) = reader.record().ok()? {
        if let Record::Remove { path } | Record::Make { path, .. } | Record::Attributes { path, .. } = &record {
            assert!(!path.starts_with('/') && path.split('/').all(|name| name != ".."));
        }
        writer.write(&record).unwrap();
    }
    writer.end().unwrap();
    Some(assert_eq!(again, stream))
}

fuzz_target!(|bytes: &[u8]| {
    check(bytes);
    // The same as records with valid checksums, or the fuzzer would never pass those: a kind, a length, and a body.
    let (mut stream, mut rest) = (b"PSSTREAM\x01\0\0\0".to_vec(), bytes);
    let mut crc = wire::crc(&stream);
    while let Some(([kind, length], behind)) = rest.split_first_chunk() {
        let body;
        (body, rest) = behind.split_at(usize::from(*length).min(behind.len()));
        let record = [&[*kind, 0, 0, 0, body.len() as u8, 0, 0, 0], body].concat();
        crc = wire::crc_of(&[&crc.to_le_bytes(), &record]);
        stream.extend(record.into_iter().chain(crc.to_le_bytes()));
    }
    check(&stream);
});
