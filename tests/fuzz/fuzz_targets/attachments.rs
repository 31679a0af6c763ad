//! Any text as a daemon's `attachments.json`: a message, or disks of which no two conflict.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pstorage_tools::volumed::store::Store;

fuzz_target!(|text: &str| {
    let all = Store::new("/".as_ref(), "pcs1").parse(text).unwrap_or_default();
    for writer in all.iter().filter(|one| !one.options.read_only) {
        assert_eq!(all.iter().filter(|other| other.file == writer.file).count(), 1);
    }
});
