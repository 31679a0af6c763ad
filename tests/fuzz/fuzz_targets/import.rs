//! Any bytes as what `volume import` is given: the header of an image, a location, and all that an NBD server says.
#![no_main]

use client::nbd::remote::Remote;
use libfuzzer_sys::fuzz_target;
use std::io::{self, Read, Write};
use transfer::disk::{Format, Location, header, tables};

struct Server<'a>(io::Chain<&'a [u8], &'a [u8]>);

impl Read for Server<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.read(into)
    }
}

impl Write for Server<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn converse(said: &[u8]) -> Option<()> {
    let greeting: &[u8] = &client::nbd::protocol::GREETING;
    let mut remote =
        Remote::connect(Server(greeting.chain(said)), "").ok().filter(|remote| remote.size_bytes() >= 8)?;
    let (data, end) = remote.data_from(0).ok()?;
    assert!(end <= remote.size_bytes() && data.iter().all(|range| range.end <= end));
    assert!(remote.read(&[0..4, 4..8]).ok()?.iter().all(|piece| piece.len() == 4));
    remote.zero(0..8).and_then(|()| remote.flush()).ok()
}

fuzz_target!(|bytes: &[u8]| {
    header::resemblance(bytes);
    let _ = header::named_in(Format::Qcow2, bytes);
    let _ = header::named_in(Format::Vmdk, bytes);
    let _ = String::from_utf8_lossy(bytes).parse::<Location>().map(|location| location.to_string());
    let _ = tables::needed_bytes(io::Cursor::new(bytes));
    converse(bytes);
});
