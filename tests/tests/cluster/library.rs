//! What docs/admin-guide/library.md promises: its program, and its errors.

use crate::common::{Bare, run_command, wait_until};
use client::{Buf, ClientError, Cluster, Request, Volume, setup};
use std::process::Command;
use std::time::Duration;

const PAGE: &str = include_str!("../../../docs/admin-guide/library.md");
const PROGRAM: &str = include_str!("../../src/bin/library-example.rs");

#[test]
fn the_program_of_the_guide_works() {
    let blocks: Vec<&str> = PAGE.split("```").filter_map(|block| block.strip_prefix("rust\n")).collect();
    assert_eq!(blocks, [PROGRAM], "the page shows tests/src/bin/library-example.rs");

    let b = Bare::new("library").start();
    let _cs = b.start_cs();
    // The second run finds the files of the first.
    for _ in 0..2 {
        let mut program = Command::new("env");
        program.arg(format!("PSTORAGE_ETC={}", b.dir.path("etc")));
        let ended = run_command(program.args([env!("CARGO_BIN_EXE_library-example"), "bare"]));
        let text = ended.ok();
        assert!(text.contains("mode 600, 4096 bytes in use\n") && text.contains("data at 0.."), "{text}");
    }
}

#[test]
fn errors_have_their_numbers() {
    let b = Bare::new("library-errors").start();
    let _cs = b.start_cs();
    let cluster = Cluster::connect(setup::load(&b.dir.0.join("etc"), "bare").unwrap()).unwrap();
    let file = cluster.create("/file", 0o600, true).unwrap();
    let write_at = |offset| file.write_at(offset, Buf::from_slice(b"data"));
    write_at(0).unwrap();
    assert_eq!(cluster.create("/file", 0o600, true).err().map(|why| why.errno()), Some(libc::EEXIST));
    assert_eq!(write_at(u64::MAX / 2).unwrap_err().errno(), libc::EFBIG);
    let volume = Volume::create(&cluster, "/disk", 4096).unwrap();
    assert_eq!(volume.call(Request::Read { offset: 4096, len: 1 }).unwrap_err().errno(), libc::EINVAL);
    volume.close().unwrap();

    b.admin(&["revoke", "/file"]).ok();
    wait_until("the lease is lost", Duration::from_secs(60), || write_at(0).is_err());
    let lost = write_at(0).unwrap_err();
    assert!(matches!(lost, ClientError::LeaseLost { .. }) && lost.errno() == libc::EIO, "{lost}");
    drop(file);
    let file = cluster.create("/file", 0o600, false).unwrap();
    assert_eq!(&file.read_at(0, 100).unwrap()[..], b"data");
    file.close().unwrap();

    cluster.clone().close().unwrap();
    assert_eq!(cluster.create("/late", 0o600, true).err().map(|why| why.errno()), Some(libc::EBADF));
}
