//! Any text as a daemon's `attachments.json`: a message, or disks of which no two conflict. And as the file of a
//! socket's guests, which reads the same when it is written again.
#![no_main]

use libfuzzer_sys::fuzz_target;
use volumed::guest_file::GuestFile;
use volumed::store::Store;

fuzz_target!(|text: &str| {
    let guests = GuestFile::parse(text);
    assert_eq!(GuestFile::parse(&guests.to_string()), guests);
    let all = Store::new("/".as_ref(), "pcs1").parse(text).unwrap_or_default();
    for writer in all.iter().filter(|one| !one.options.read_only) {
        assert_eq!(all.iter().filter(|other| other.file == writer.file).count(), 1);
    }
});
