//! Compares samples of all messages with the golden files. Servers are upgraded one at a time, so a later release must
//! read and send a released message byte for byte. An rkyv enum is as long as its longest variant, so a longer variant
//! changes all others: what is long stands in a box, and variants are added at the end.
//!
//! A new variant needs a sample in `unreleased.rs`. `PSTORAGE_WRITE_GOLDEN=1 cargo test -p wire --lib golden` appends the
//! samples that a file lacks; it never changes a line.

use super::{
    examples, protocol_2, protocol_3, protocol_4, protocol_5, protocol_6, protocol_8, protocol_9,
    protocol_10, unreleased,
};
use crate::cs_api::{CsCommand, CsReply, CsRequest};
use crate::level::Leveled;
use crate::mds_api::{ClientNote, MdsReply, MdsRequest};
use crate::{FeatureLevel, Kind, Status};
use host::text::hex;
use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::BoxedError;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;
use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

#[derive(Clone)]
pub(super) struct Sample {
    name: String,
    bytes: Vec<u8>,
    archived: Option<Archived>,
}

/// What a sample in rkyv says about its type.
#[derive(Clone)]
struct Archived {
    type_name: &'static str,
    /// The first byte of the root: in an enum, the variant's tag.
    tag: u8,
    has_variant: fn(u8) -> bool,
    /// Of a whole message: the level that it needs, and its text.
    message: Option<(FeatureLevel, String)>,
}

fn level_of_message(value: &dyn Any) -> Option<FeatureLevel> {
    fn of<T: Leveled + 'static>(value: &dyn Any) -> Option<FeatureLevel> {
        value.downcast_ref().map(T::min_level)
    }
    let types =
        [of::<MdsRequest>, of::<MdsReply>, of::<ClientNote>, of::<CsRequest>, of::<CsReply>, of::<CsCommand>];
    types.iter().find_map(|of| of(value))
}

impl Sample {
    /// A sample in a fixed layout.
    pub(super) fn raw(name: impl Into<String>, bytes: &[u8]) -> Sample {
        Sample { name: name.into(), bytes: bytes.to_vec(), archived: None }
    }
}

/// A sample in rkyv. Checks that it decodes to the same value.
pub(super) fn sample<T>(name: impl Into<String>, value: T) -> Sample
where
    T: PartialEq + Debug + rkyv::Archive + 'static,
    T: for<'a> rkyv::Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, BoxedError>>,
    T::Archived: for<'a> CheckBytes<HighValidator<'a, BoxedError>>,
    T::Archived: rkyv::Deserialize<T, HighDeserializer<BoxedError>>,
{
    let bytes = rkyv::to_bytes::<BoxedError>(&value).expect("it can be encoded").into_vec();
    assert_eq!(rkyv::from_bytes::<T, BoxedError>(&bytes).expect("it can be decoded"), value);
    let has_variant = |tag: u8| {
        let mut root = vec![0; size_of::<T::Archived>()];
        root[0] = tag;
        let refusal = rkyv::access::<T::Archived, BoxedError>(&root).err();
        !refusal.is_some_and(|e| e.to_string().contains(&format!("invalid discriminant '{tag}'")))
    };
    let type_name = std::any::type_name::<T>().rsplit("::").next().expect("a name");
    let tag = bytes[bytes.len() - size_of::<T::Archived>()];
    let message = level_of_message(&value).map(|level| (level, format!("{value:?}")));
    Sample { name: name.into(), bytes, archived: Some(Archived { type_name, tag, has_variant, message }) }
}

/// The numbers in frame headers. These samples follow from the enums.
fn numbers() -> Vec<Sample> {
    let mut samples = Vec::new();
    for number in 0..=u16::MAX {
        if let Some(kind) = Kind::from_repr(number) {
            samples.push(Sample::raw(format!("Kind::{kind:?}"), &number.to_le_bytes()));
        }
        if let Some(status) = Status::from_repr(number) {
            samples.push(Sample::raw(format!("Status::{status:?} in a header"), &number.to_le_bytes()));
            samples.push(sample(format!("Status::{status:?}"), status));
        }
    }
    samples
}

fn all_samples() -> Vec<Sample> {
    [
        examples::samples(),
        protocol_2::samples(),
        numbers(),
        protocol_3::samples(),
        protocol_4::samples(),
        protocol_5::samples(),
        protocol_6::samples(),
        protocol_8::samples(),
        protocol_9::samples(),
        protocol_10::samples(),
        unreleased::samples(),
    ]
    .concat()
}

/// The samples of all releases, and their CRC.
const RELEASED: (&str, u32) = ("golden-released.txt", 0xfa2c_62c0);
/// New samples go here.
const UNRELEASED: &str = "golden-unreleased.txt";

fn path_of(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests").join(file)
}

fn read(file: &str) -> String {
    fs::read_to_string(path_of(file)).expect("a golden file")
}

#[test]
fn the_golden_files_of_releases_are_frozen() {
    let (file, crc) = RELEASED;
    assert_eq!(crate::crc(read(file).as_bytes()), crc, "{file} has changed: samples go to {UNRELEASED}");
}

/// The samples whose level does not fit these released ones. A new variant of an enum within a message also needs a sample
/// of that message, at the new level.
fn wrong_levels(released: &str) -> Vec<String> {
    let is_released = |name: &str| released.lines().any(|line| line.split(": ").next() == Some(name));
    let samples = all_samples();
    let messages = || samples.iter().filter_map(|sample| sample.archived.as_ref()?.message.as_ref());
    let has_new_level = |Sample { name, archived, .. }: &Sample| match archived {
        Some(Archived { message: Some((level, _)), .. }) => Some(*level > FeatureLevel::RELEASED),
        Some(_) if !is_released(name) => {
            let (_, variant) = name.split_once("::")?;
            Some(messages().any(|(level, text)| *level > FeatureLevel::RELEASED && text.contains(variant)))
        }
        _ => None,
    };
    let samples = samples.iter().filter_map(|sample| Some((sample.name.clone(), has_new_level(sample)?)));
    let kinds = (0..=u16::MAX).filter_map(Kind::from_repr);
    let kinds =
        kinds.map(|kind| (format!("Kind::{kind:?}"), kind.protocol() > FeatureLevel::RELEASED.protocol()));
    samples.chain(kinds).filter(|(name, is_new)| *is_new == is_released(name)).map(|(name, _)| name).collect()
}

#[test]
fn exactly_the_messages_that_no_release_has_need_a_new_level() {
    let released = read(RELEASED.0);
    assert_eq!(wrong_levels(&released), [""; 0], "see level/messages.rs");
    for name in ["MdsRequest::Health", "HostRequest::MayStop", "Kind::Ping"] {
        assert_eq!(wrong_levels(&released.replace(&format!("{name}: "), "")), [name]);
    }
}

#[test]
fn messages_have_their_golden_bytes() {
    let text = read(RELEASED.0) + &read(UNRELEASED);
    let mut golden = BTreeMap::new();
    for (name, bytes) in text.lines().map(|line| line.split_once(": ").expect("NAME: BYTES")) {
        assert_eq!(*golden.entry(name).or_insert(bytes), bytes, "two lines for {name}");
    }
    let mut names = BTreeSet::new();
    let mut missing = String::new();
    for Sample { name, bytes, .. } in all_samples() {
        match golden.get(name.as_str()) {
            Some(line) => assert_eq!(hex(&bytes), *line, "{name}: an older release would not understand it"),
            None => missing += &format!("{name}: {}\n", hex(&bytes)),
        }
        assert!(names.insert(name.clone()), "two samples are called {name}");
    }
    let lost: Vec<_> = golden.keys().filter(|name| !names.contains(**name)).collect();
    assert!(lost.is_empty(), "golden lines without a sample: {lost:?}");
    if std::env::var_os("PSTORAGE_WRITE_GOLDEN").is_some() {
        let mut file = fs::File::options().append(true).open(path_of(UNRELEASED)).expect("it is writable");
        file.write_all(missing.as_bytes()).expect("written");
    } else {
        assert!(missing.is_empty(), "PSTORAGE_WRITE_GOLDEN=1 appends these samples:\n{missing}");
    }
}

/// Adds the names of the enums that derive `Archive` in the sources below `dir`.
fn find_archived_enums(dir: &Path, names: &mut BTreeSet<String>) {
    for path in fs::read_dir(dir).expect("the sources").map(|entry| entry.expect("an entry").path()) {
        if path.is_dir() {
            if !path.ends_with("tests") {
                find_archived_enums(&path, names);
            }
            continue;
        }
        let source = fs::read_to_string(&path).expect("text");
        for item in source.split("#[derive(").skip(1) {
            let (derives, rest) = item.split_once(")]").expect("the end of the attribute");
            let mut words =
                rest.lines().find(|line| line.trim().starts_with("pub ")).unwrap_or("").split_whitespace();
            if derives.contains("Archive") && words.nth(1) == Some("enum") {
                names.extend(words.next().map(String::from));
            }
        }
    }
}

#[test]
fn every_variant_has_a_golden_sample() {
    let mut enums = BTreeSet::new();
    find_archived_enums(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), &mut enums);
    assert!(enums.contains("MdsRequest") && enums.contains("Status"), "{enums:?}");
    let archived: Vec<Archived> = all_samples().into_iter().filter_map(|sample| sample.archived).collect();
    for name in enums {
        let samples: Vec<&Archived> = archived.iter().filter(|sample| sample.type_name == name).collect();
        assert!(!samples.is_empty(), "enum {name} has no samples: add them to unreleased.rs");
        let has_variant = samples[0].has_variant;
        assert!(
            has_variant(samples[0].tag) && !has_variant(u8::MAX),
            "the variants of {name} can't be counted"
        );
        let missing: Vec<u8> = (0..=u8::MAX)
            .filter(|tag| has_variant(*tag) && samples.iter().all(|sample| sample.tag != *tag))
            .collect();
        assert!(
            missing.is_empty(),
            "variants {missing:?} (from 0) of {name} have no sample: add them to unreleased.rs"
        );
    }
}
