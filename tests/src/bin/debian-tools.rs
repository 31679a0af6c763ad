//! `debian-tools PACKAGE PROGRAM...`: prints a directory for `PATH` with these programs of a Debian package. It serves
//! the tests of the CSI driver, which can't use this crate. Nothing is installed.

use pstorage_tests::debian::Debian;
use pstorage_tests::processes::programs;
use std::fs;
use std::os::unix::fs::PermissionsExt;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut words = std::env::args().skip(1);
    let package = words.next().ok_or("usage: debian-tools PACKAGE PROGRAM...")?;
    let debian = Debian::with(&[&package])?;
    let dir = programs().join("debian-packages").join(package).join("bin");
    fs::create_dir_all(&dir)?;
    for program in words {
        let path = dir.join(&program);
        fs::write(&path, format!("#!/bin/sh\nexec {} \"$@\"\n", debian.command(&program)))?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o755))?;
    }
    println!("{}", dir.display());
    Ok(())
}
