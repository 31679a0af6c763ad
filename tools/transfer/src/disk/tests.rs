//! The copy against a model, and the parsers against what servers and images may hold. `tests/tests/cluster/import.rs` has
//! the real programs.

use super::copy::{Checkpoint, compare, copy};
use super::header::{self, Extent, HeaderError, Named};
use super::location::{Address, LocationError};
use super::*;
use client::nbd::remote::{Remote, RemoteError};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use std::collections::BTreeMap;
use std::io;

const SECTOR: u64 = 512;
const FULL: Options = Options { limit: None, compares: true };

/// Each sector that it holds is filled with one byte.
#[derive(Clone, Default, Debug)]
struct Model {
    size: u64,
    sectors: BTreeMap<u64, u8>,
    /// How far one map reaches.
    map_bytes: u64,
    read_bytes: u64,
    maps: u64,
    /// A guest changes this sector after each read.
    busy_sector: Option<u64>,
}

impl Model {
    fn new(size: u64, map_bytes: u64, sectors: impl IntoIterator<Item = (u64, u8)>) -> Model {
        let sectors = sectors.into_iter().filter(|(sector, _)| sector * SECTOR < size).collect();
        Model { size, sectors, map_bytes, ..Model::default() }
    }

    fn contents(&self) -> Vec<(u64, u8)> {
        self.sectors.iter().map(|(sector, byte)| (*sector, *byte)).filter(|(_, byte)| *byte != 0).collect()
    }
}

impl Disk for Model {
    fn size(&self) -> u64 {
        self.size
    }

    fn map(&mut self, from: u64) -> Result<Map> {
        self.maps += 1;
        let end = self.size.min(from + self.map_bytes);
        let held = self.sectors.range(from / SECTOR..end / SECTOR);
        Ok(Map { data: held.map(|(sector, _)| sector * SECTOR..(sector + 1) * SECTOR).collect(), end })
    }

    fn read(&mut self, pieces: &[Range<u64>]) -> Result<Vec<Buf>> {
        self.read_bytes += pieces.iter().map(|piece| piece.end - piece.start).sum::<u64>();
        let sector = |at: u64| [self.sectors.get(&(at / SECTOR)).copied().unwrap_or(0); SECTOR as usize];
        let read = |piece: &Range<u64>| {
            Buf::from_slice(
                piece.clone().step_by(SECTOR as usize).map(sector).collect::<Vec<_>>().as_flattened(),
            )
        };
        let all = pieces.iter().map(read).collect();
        if let Some(busy) = self.busy_sector {
            *self.sectors.entry(busy).or_default() += 1;
        }
        Ok(all)
    }

    fn write(&mut self, offset: u64, data: Buf) -> Result {
        assert!(offset + data.len() as u64 <= self.size);
        Ok(self.sectors.extend((offset / SECTOR..).zip(data.iter().step_by(SECTOR as usize).copied())))
    }

    fn zero(&mut self, piece: Range<u64>) -> Result {
        assert!(piece.start % 4096 == 0 && piece.end % 4096 == 0);
        Ok(self.sectors.retain(|sector, _| !piece.contains(&(sector * SECTOR))))
    }

    fn flush(&mut self) -> Result {
        Ok(())
    }

    fn close(self: Box<Self>) -> Result {
        Ok(())
    }
}

fn seeded() -> ProptestConfig {
    ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() }
}

fn sectors() -> impl Strategy<Value = Vec<(u64, u8)>> {
    vec((0..300u64, 0..3u8), 0..60)
}

/// Overwrites some bytes, and cuts the end off.
fn damaged(sound: Vec<u8>) -> impl Strategy<Value = Vec<u8>> {
    (vec((0..sound.len(), any::<u8>()), 0..4), 0..4 * sound.len()).prop_map(move |(changes, length)| {
        let mut bytes = sound.clone();
        changes.into_iter().for_each(|(at, byte)| bytes[at] = byte);
        bytes.truncate(length);
        bytes
    })
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn whatever_an_earlier_run_has_left_the_copy_ends_equal_and_thin(
        size in 1..300u64, wanted in sectors(), left in sectors(), maps in [1..40u64, 1..40u64], done in 0..40u64,
        compares in any::<bool>(),
    ) {
        let mut source = Model::new(size * SECTOR, maps[0] * SECTOR, wanted);
        let mut target = Model::new(size * SECTOR, maps[1] * SECTOR, left);
        let before = target.clone();
        prop_assert_eq!(compare(&mut source, &mut target, None).is_ok(), source.contents() == target.contents());
        let done = source.size.min(done * 4096);
        let report = copy(&mut source, &mut target, done, Options { compares, ..FULL }, &mut |_| Ok(())).unwrap();
        prop_assert_eq!(target.contents(), source.contents());
        let copied_earlier = |disk: &Model| Vec::from_iter(disk.contents().into_iter().filter(|(at, _)| at * SECTOR < done));
        prop_assert_eq!(report.changed_bytes > 0, copied_earlier(&before) != copied_earlier(&source));
        for block in target.sectors.keys().map(|sector| sector / 8) {
            let has_data = source.contents().iter().any(|(sector, _)| sector / 8 == block);
            prop_assert!(has_data || before.sectors.keys().any(|sector| sector / 8 == block));
        }
    }

    #[test]
    fn no_header_causes_a_panic(qcow2 in damaged(qcow2()), vmdk in damaged(DESCRIPTOR.into()), sparse in damaged(sparse(8, DESCRIPTOR))) {
        let _ = header::named_in(Format::Qcow2, &qcow2);
        let _ = header::named_in(Format::Vmdk, &vmdk);
        let _ = header::named_in(Format::Vmdk, &sparse);
    }

    #[test]
    fn no_table_causes_a_panic(qcow2 in damaged(qcow2_tables()), vmdk in damaged(vmdk_tables())) {
        let _ = tables::needed_bytes(io::Cursor::new(qcow2));
        let _ = tables::needed_bytes(io::Cursor::new(vmdk));
    }

    #[test]
    fn no_location_causes_a_panic(text in "(nbd|nbd\\+unix|rbd):(//)?([a%0-9:/@&é\\[\\]]|\\?socket=){0,12}") {
        let _ = text.parse::<Location>().map(|location| location.to_string());
    }

    #[test]
    fn no_server_causes_a_panic_or_a_read_of_another_length(said in damaged([handshake(), status(), halves()].concat())) {
        if let Ok(mut remote) = Remote::connect(Script(&said), "")
            && remote.size_bytes() >= 8
            && let Ok((data, end)) = remote.data_from(0)
        {
            prop_assert!(end <= remote.size_bytes() && data.iter().all(|range| range.end <= end));
            prop_assert!(read_eight(&mut remote).ok().is_none_or(|data| data.len() == 8));
        }
    }
}

#[test]
fn the_work_for_16_terabytes_follows_their_data() {
    let size = 16 << 40;
    let mut source = Model::new(size, 1 << 31, [(0, 1), (1 << 33, 2), (size / SECTOR - 1, 3)]);
    let mut target = Model::new(size, 64 << 30, []);
    let mut saved = Vec::new();
    let report = copy(&mut source, &mut target, 0, FULL, &mut |done| Ok(saved.push(done))).unwrap();
    assert_eq!((target.contents(), saved.last()), (source.contents(), Some(&size)));
    assert_eq!([report.written_bytes, source.read_bytes, target.read_bytes], [3 * 4096, 6 * 4096, 3 * 4096]);
    assert_eq!([source.maps, target.maps], [2 * 8192, 2 * 256]);
}

#[test]
fn a_source_that_keeps_changing_fails_the_copy_also_where_an_earlier_run_has_copied() {
    for done in [0, 8192] {
        let mut source = Model { busy_sector: Some(9), ..Model::new(8192, 8192, [(9, 1)]) };
        let ended = copy(&mut source, &mut Model::new(8192, 8192, []), done, FULL, &mut |_| Ok(()));
        assert!(matches!(ended, Err(DiskError::CopyDiffers { offset: 4096 })), "{ended:?}");
    }
}

#[test]
fn a_checkpoint_keeps_its_bytes_and_fits_only_its_own_copy() {
    let golden = br#"{"format":"qcow2","size_bytes":9000,"done_bytes":8192}"#;
    let checkpoint = Checkpoint { format: Format::Qcow2, size_bytes: 9000, done_bytes: 8192 };
    assert_eq!(checkpoint.encode(), golden);
    assert_eq!(Checkpoint::done_in(golden, Format::Qcow2, 9000), Some(8192));
    assert_eq!(Checkpoint::done_in(golden, Format::Raw, 9000), None);
    assert_eq!(Checkpoint::done_in(golden, Format::Qcow2, 9001), None);
    for done_bytes in [1, 12288] {
        assert_eq!(
            Checkpoint::done_in(&Checkpoint { done_bytes, ..checkpoint }.encode(), Format::Qcow2, 9000),
            None
        );
    }
}

#[test]
fn locations_are_read_or_explained() {
    let tcp = |host: &str, port| Address::Tcp(host.into(), port);
    for (text, address, export) in [
        ("nbd://host", tcp("host", 10809), ""),
        ("nbd://[::1]:7/a%20b/c", tcp("::1", 7), "a b/c"),
        ("nbd+unix:///vm?socket=/run/a%3F", Address::Unix("/run/a?".into()), "vm"),
    ] {
        assert_eq!(text.parse(), Ok(Location::Nbd { uri: text.into(), address, export: export.into() }));
    }
    for path in ["disk.raw", "./rbd:a/b", "/dev/disk/by-path/pci-0:1", "json:{}"] {
        assert_eq!(path.parse(), Ok(Location::Path(path.into())));
    }
    for bad in
        ["", "nbd://", "nbd:host:1", "nbd://a:x", "nbd://a/%4", "nbd+unix:///a", "rbd:image", "https://a/b"]
    {
        assert_eq!(bad.parse::<Location>(), Err(LocationError::Unknown), "{bad}");
    }
    assert_eq!("rbd:vms/a@s:id=me:key=secret".parse::<Location>().unwrap().to_string(), "rbd:vms/a@s");
}

const DESCRIPTOR: &str = "# Disk DescriptorFile\r\nparentCID=0badf00d\r\ncreateType=\"vmfs\"\r\n\
    parentFileNameHint=\"base.vmdk\"\r\nRW 8 VMFS \"a b-flat.vmdk\"\r\n\x0b RW\t2 FLAT \"/c=d\" 1\nRW 4 SESPARSE \"e\"\n";

fn sparse(capacity: u64, descriptor: &str) -> Vec<u8> {
    let mut head =
        [&b"KDMV"[..], &[0; 8], [capacity, 128, 1, 1].map(u64::to_le_bytes).as_flattened()].concat();
    head.resize(512, 0);
    head.extend(descriptor.bytes());
    head.resize(1024, 0);
    head
}

fn qcow2() -> Vec<u8> {
    let mut head = b"QFI\xfb\0\0\0\x03\0\0\0\0\0\0\0\x90\0\0\0\x04".to_vec();
    head.resize(104, 0);
    head[30] = 2;
    head[79] = 4;
    head[103] = 104;
    [&head[..], b"\xe2\x79\x2a\xca\0\0\0\x03raw\0\0\0\0\0DATA\0\0\0\x01d\0\0\0\0\0\0\0", &[0; 8], b"base"]
        .concat()
}

/// Two sectors of zeros, but for these bytes.
fn with_tables(fields: &[(usize, &[u8])]) -> Vec<u8> {
    let mut image = vec![0; 1024];
    fields.iter().for_each(|(at, bytes)| image[*at..][..bytes.len()].copy_from_slice(bytes));
    image
}

/// A disk of 600 bytes in clusters of 512, whose second cluster is at byte 2048.
fn qcow2_tables() -> Vec<u8> {
    let header = [&b"QFI\xfb"[..], &words(&[3, 0, 0, 0, 9, 0, 600, 0, 1, 0, 80])].concat();
    with_tables(&[(0, &header), (80, &words(&[0, 512])), (512, &words(&[0, 1024, 0, 2048]))])
}

/// A disk of 3 sectors in grains of 2, whose second grain is at sector 4. Its directory shares a sector with its table.
fn vmdk_tables() -> Vec<u8> {
    with_tables(&[(0, b"KDMV"), (12, &[3]), (20, &[2]), (44, &[2]), (56, &[1]), (512, &[1]), (516, &[4])])
}

#[test]
fn an_image_needs_its_last_cluster_up_to_the_end_of_the_disk() {
    let needed = |image: Vec<u8>| tables::needed_bytes(io::Cursor::new(image)).unwrap();
    assert_eq!([qcow2_tables(), vmdk_tables(), DESCRIPTOR.into()].map(needed), [2048 + 88, 5 * 512, 0]);
}

#[test]
fn headers_show_all_files_that_they_name() {
    let backing = |name: &str, format: &str| Some((name.into(), Some(format.into())));
    let data_file = Some(Extent { name: "d".into(), size_bytes: 512, flat_at: Some(0) });
    let of_qcow2 = Named { backing: backing("base", "raw"), data_file, extents: Vec::new() };
    assert_eq!(header::named_in(Format::Qcow2, &qcow2()), Ok(of_qcow2));
    let extents = [("a b-flat.vmdk", 4096, Some(0)), ("/c=d", 1024, Some(512)), ("e", 2048, None)];
    let extents =
        extents.map(|(name, size_bytes, flat_at)| Extent { name: name.into(), size_bytes, flat_at }).into();
    let of_parent = || Named { backing: backing("base.vmdk", "vmdk"), ..Named::default() };
    assert_eq!(header::named_in(Format::Vmdk, DESCRIPTOR.as_bytes()), Ok(Named { extents, ..of_parent() }));
    assert_eq!(header::named_in(Format::Vmdk, &sparse(8, DESCRIPTOR)), Ok(of_parent()));
}

#[test]
fn a_vmdk_that_qemu_might_read_in_another_way_is_refused() {
    let refusal = |head: &[u8]| header::named_in(Format::Vmdk, head).unwrap_err();
    assert_eq!(refusal(&sparse(0, DESCRIPTOR)), HeaderError::NestedDescriptor);
    assert_eq!(refusal(&sparse(8, "")), HeaderError::NoDescriptor);
    assert_eq!(refusal(DESCRIPTOR.replace("Hint", "").as_bytes()), HeaderError::NoParent);
    let long = format!("RW 1 VMFS \"{}\"", "a".repeat(512));
    for line in
        ["RW\n1 VMFS \"a\"", "RW 1 VMFS \"a", "RW 1 VMFS \"a\rb\"", "RW 1 ZERO", "RDONLY 1 VMFS \"a\"", &long]
    {
        assert!(
            matches!(refusal(format!("{DESCRIPTOR}{line}").as_bytes()), HeaderError::Extent(_)),
            "{line}"
        );
    }
}

/// What a server says, whatever it is asked.
struct Script<'a>(&'a [u8]);

impl io::Read for Script<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.read(into)
    }
}

impl io::Write for Script<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn words(numbers: &[u32]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_be_bytes()).collect()
}

fn option_reply(option: u32, kind: u32, data: &[u8]) -> Vec<u8> {
    [&words(&[0x0003_e889, 0x0455_65a9, option, kind, data.len() as u32])[..], data].concat()
}

/// An export of 16 KiB.
fn export() -> Vec<u8> {
    [option_reply(7, 3, b"\0\0\0\0\0\0\0\0\x40\0\0\x01"), option_reply(7, 1, &[])].concat()
}

fn handshake() -> Vec<u8> {
    let context = option_reply(10, 4, b"\0\0\0\x05base:allocation");
    let greeting = client::nbd::protocol::GREETING.into();
    [greeting, option_reply(8, 1, &[]), context, option_reply(10, 1, &[]), export()].concat()
}

fn piece(cookie: u32, kind: u32, is_last: bool, data: &[u8]) -> Vec<u8> {
    [&words(&[0x668e_33ef, u32::from(is_last) << 16 | kind, 0, cookie, data.len() as u32])[..], data].concat()
}

/// Data, a hole, zeros that take space, and a hole of zeros that reaches behind the end.
fn status() -> Vec<u8> {
    piece(0, 5, true, &words(&[5, 4096, 0, 4096, 1, 4096, 2, 8192, 3]))
}

fn halves() -> Vec<u8> {
    [piece(1, 1, false, b"\0\0\0\0\0\0\0\x04data"), piece(1, 2, true, &words(&[0, 0, 4]))].concat()
}

fn read_eight(remote: &mut Remote<Script>) -> std::result::Result<Vec<u8>, RemoteError> {
    Ok(remote.read(std::slice::from_ref(&(0..8)))?[0].to_vec())
}

#[test]
fn only_what_a_server_calls_zeros_is_skipped_and_a_read_must_be_answered_whole() {
    let read = |reply: Vec<u8>| {
        let said = [handshake(), status(), reply].concat();
        let mut remote = Remote::connect(Script(&said), "").unwrap();
        assert_eq!(remote.data_from(0).unwrap(), (vec![0..4096, 4096..8192], 16384));
        read_eight(&mut remote)
    };
    assert_eq!(read(halves()).unwrap(), b"\0\0\0\0data");
    let hole = |is_last, offset| piece(1, 2, is_last, &words(&[0, offset, 4]));
    for wrong in
        [hole(true, 0), hole(true, 5), [hole(false, 0), hole(true, 2)].concat(), piece(2, 0, true, &[])]
    {
        assert!(matches!(read(wrong), Err(RemoteError::Protocol(_))));
    }
    assert!(matches!(read(piece(1, 0x8001, true, b"\0\0\0\x05\0\0")), Err(RemoteError::Failed(_))));
}

#[test]
fn a_server_without_structured_replies_is_read_whole() {
    let greeting = client::nbd::protocol::GREETING.into();
    let simple = [&words(&[0x6744_6698, 0, 0, 0])[..], b"all data"].concat();
    let said = [greeting, option_reply(8, 1 << 31 | 1, &[]), export(), simple].concat();
    let mut remote = Remote::connect(Script(&said), "").unwrap();
    assert_eq!(remote.data_from(4096).unwrap(), (Vec::from_iter(Some(4096..16384)), 16384));
    assert_eq!(read_eight(&mut remote).unwrap(), b"all data");
}

/// Also keeps what the client says.
struct Recorded<'a>(Script<'a>, &'a mut Vec<u8>);

impl io::Read for Recorded<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.read(into)
    }
}

impl io::Write for Recorded<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.1.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The negotiation for 16 KiB with these flags and this smallest request, and the replies to so many reads of 4 KiB of nines.
fn device(flags: u8, min_bytes: u32, reads: u32) -> Vec<u8> {
    let mut said = client::nbd::protocol::GREETING.to_vec();
    said.extend(option_reply(8, 1 << 31 | 1, &[]));
    said.extend(option_reply(7, 3, &[0, 0, 0, 0, 0, 0, 0, 0, 0x40, 0, 0, flags]));
    said.extend(option_reply(7, 3, &[&[0, 3][..], &words(&[min_bytes, 4096, 1 << 20])].concat()));
    said.extend(option_reply(7, 1, &[]));
    for cookie in 0..reads {
        said.extend(words(&[0x6744_6698, 0, 0, cookie]));
        said.extend([9; 4096]);
    }
    said
}

/// For the second block of 4 KiB.
fn request(flags_and_kind: u32, cookie: u32) -> Vec<u8> {
    words(&[0x2560_9513, flags_and_kind, 0, cookie, 0, 4096, 4096])
}

#[test]
fn a_volume_that_ends_within_a_block_of_a_server_is_read_and_written_in_whole_blocks() {
    let said = device(1, 4096, 2);
    let mut heard = Vec::new();
    let mut remote = Remote::connect(Recorded(Script(&said), &mut heard), "").unwrap();
    assert_eq!(remote.read(std::slice::from_ref(&(4096..4608))).unwrap()[0].to_vec(), [9; 512]);
    remote.write(4096, &[7; 512]).unwrap();
    drop(remote);
    assert!(
        heard.ends_with(&[request(0, 0), request(0, 1), request(1, 2), vec![7; 512], vec![9; 3584]].concat())
    );
    for min_bytes in [0, 520, 8192] {
        let said = device(1, min_bytes, 0);
        assert!(matches!(Remote::connect(Script(&said), ""), Err(RemoteError::BlockSizes { .. })));
    }
}

#[test]
fn a_read_is_asked_for_in_one_piece_only_of_a_server_that_offers_it() {
    for (offered, asked) in [(1, 0), (1 | 128, 4 << 16)] {
        let said = device(offered, 1, 1);
        let mut heard = Vec::new();
        let mut remote = Remote::connect(Recorded(Script(&said), &mut heard), "").unwrap();
        remote.read_unfragmented();
        remote.read(std::slice::from_ref(&(4096..8192))).unwrap();
        drop(remote);
        assert!(heard.ends_with(&request(asked, 0)));
    }
}
