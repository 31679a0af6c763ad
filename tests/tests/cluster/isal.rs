//! The erasure code gives the same bytes as Debian's build of ISA-L.

use base::gf256::{Kernel, Row};
use erasure::{Code, MAX_FRAGMENTS};
use host::isal::{Isal, LIBRARY};
use pstorage_tests::debian::Debian;
use pstorage_tests::processes::skipped;

fn slices(bytes: &mut [u8], length: usize) -> Vec<&mut [u8]> {
    bytes.chunks_mut(length).collect()
}

#[test]
fn all_codes_give_the_bytes_of_isal() {
    let debian = match Debian::with(&["libisal2"]) {
        Ok(debian) => debian,
        Err(why) => return skipped(&format!("there is no ISA-L: {why}")),
    };
    let path = debian.path(&format!("usr/lib/{}-linux-gnu/{LIBRARY}", std::env::consts::ARCH));
    let isal = Isal::load(&path).expect("the package has the library");
    let mut state = 1u64;
    let mut random = || {
        state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (state >> 56) as u8
    };
    for (k, m) in (1..MAX_FRAGMENTS).flat_map(|k| (1..=MAX_FRAGMENTS - k).map(move |m| (k, m))) {
        let (code, matrix) = (Code::new(k, m), isal.matrix(k, m));
        for length in [1, 63, 64, 257, 4099] {
            let case = format!("{k}+{m}, {length} bytes");
            let bytes: Vec<u8> = (0..k * length).map(|_| random()).collect();
            let data: Vec<_> = bytes.chunks(length).collect();
            let mut theirs = vec![0; m * length];
            isal.prepare(&matrix[k..], &data, slices(&mut theirs, length)).run(1);

            let mut ours = vec![0xa5; m * length];
            code.encode(&data, &mut slices(&mut ours, length));
            assert!(ours == theirs, "encoding {case}");

            let mut rows = vec![Row::default(); m];
            rows.iter_mut().zip(&matrix[k..]).for_each(|(row, theirs)| row[..k].copy_from_slice(theirs));
            for kernel in Kernel::supported() {
                ours.fill(0xa5);
                kernel.multiply(&rows, &data, &mut slices(&mut ours, length));
                assert!(ours == theirs, "{} on {case}", kernel.name());
            }

            let sources: Vec<_> =
                bytes.chunks(length).chain(theirs.chunks(length)).enumerate().skip(m).collect();
            let mut decoded = vec![0xa5; k * length];
            code.decode(&sources, &mut decoded.chunks_mut(length).enumerate().collect::<Vec<_>>());
            assert!(decoded == bytes, "decoding {case}");
        }
    }
}
