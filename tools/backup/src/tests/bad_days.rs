//! Damage, wrong clocks, interruptions and keys.

use super::*;
use crate::map::Map;
use crate::pack::{Blob, read_blob};
use crate::restore::{Checkpoint, Found, Losses, Restore, Target};
use proptest::test_runner::RngSeed;
use shards::{Buf, BufMut};

const DAY_S: u64 = 86_400;
const YEAR_S: u64 = 365 * DAY_S;

#[derive(Default)]
struct Files {
    all: BTreeMap<String, Vec<u8>>,
    current: String,
    checkpoint: Vec<u8>,
    /// Their lengths.
    writes: Vec<usize>,
}

impl Target for Files {
    fn can_clone(&self) -> bool {
        true
    }

    fn find(&self, entry: &Entry) -> Result<Option<Found>> {
        Ok(self.all.get(&entry.path).map(|bytes| Found { size: bytes.len() as u64, mtime_ns: 0 }))
    }

    fn make(&mut self, entry: &Entry, original: Option<&Entry>) -> Result<()> {
        let mut bytes = original.map(|original| self.all[&original.path].clone()).unwrap_or_default();
        let size = entry.contents().map_or(0, |contents| contents.size as usize);
        bytes.extend_from_slice(&vec![0; size]);
        bytes.truncate(size);
        self.all.insert(entry.path.clone(), bytes);
        self.reopen(entry)
    }

    fn reopen(&mut self, entry: &Entry) -> Result<()> {
        Ok(self.current.clone_from(&entry.path))
    }

    fn write(&mut self, at: u64, data: Buf) -> Result<()> {
        self.writes.push(data.len());
        Ok(self.all.get_mut(&self.current).unwrap()[at as usize..][..data.len()].copy_from_slice(&data))
    }

    fn zero(&mut self, range: Range<u64>) -> Result<()> {
        self.write(range.start, BufMut::zeroed((range.end - range.start) as usize).freeze())
    }

    fn set_attributes(&mut self, _: &Entry) -> Result<()> {
        Ok(())
    }

    fn save(&mut self, checkpoint: &[u8]) -> Result<()> {
        Ok(checkpoint.clone_into(&mut self.checkpoint))
    }
}

fn restore(bench: &Bench, manifest: &Manifest, files: &mut Files) -> Result<Losses> {
    let checkpoint = Checkpoint::decode(&files.checkpoint, manifest);
    Restore { repository: &bench.repository, manifest, skips_unreadable: false, progress: &drop }
        .run(files, checkpoint)
}

/// Flips a bit of an object, cuts it or removes it.
fn damage(bench: &Bench, folder: &str, how: u8, choice: usize) {
    let mut objects = bench.store.objects.lock().unwrap();
    let names: Vec<String> = objects.keys().filter(|name| name.starts_with(folder)).cloned().collect();
    let Some(name) = names.get(choice % names.len().max(1)) else { return };
    let object = objects.get_mut(name).unwrap();
    // Half of the faults hit the end, where the maps are.
    let at = object.len().checked_sub(1 + choice / 64 % [600, object.len().max(1)][choice / 32 % 2]);
    match (how, at) {
        (0, Some(at)) => object[at] ^= 1,
        (1, Some(at)) => object.truncate(at),
        _ => _ = objects.remove(name),
    }
}

/// Each extent whose blob and one of whose maps open by themselves is back, and all others are zeros and listed.
fn check_file(bench: &Bench, entry: &Entry, original: &[u8], files: &Files, lost: &[Range<u64>]) {
    let read = |blob: &Blob| read_blob(&bench.repository, blob).ok();
    let window = entry.contents().unwrap().windows.first();
    let map =
        window.map_or(Some(Map::default()), |window| window.maps().find_map(|map| Map::decode(&read(&map)?)));
    assert_eq!(files.all[&entry.path].len(), original.len());
    for (extent, (got, wanted)) in
        (0..).zip(files.all[&entry.path].chunks(EXTENT).zip(original.chunks(EXTENT)))
    {
        let is_intact =
            map.as_ref().is_some_and(|map| map.0.get(&extent).is_none_or(|blob| read(blob).is_some()));
        match lost.iter().any(|range| range.contains(&(u64::from(extent) * EXTENT_BYTES))) {
            true => {
                assert!(!is_intact && shards::is_zero(got), "extent {extent} of '{}' is given up", entry.path)
            }
            false => assert!(got == wanted, "extent {extent} of '{}' is wrong", entry.path),
        }
    }
}

fn lost(losses: &Losses, entry: usize) -> &[Range<u64>] {
    losses.get(&entry).map_or(&[], |loss| &loss.ranges)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_backup_after_known_damage_restores_and_each_other_gives_what_is_intact(
        nights in prop::collection::vec((0..9u8, any::<u32>(), 0..12usize), 4..16),
        right in 0..3usize,
    ) {
        let mut bench = Bench::new(6);
        let mut has_unknown_damage = false;
        for (night, (event, choice, wrong)) in (1..).zip(nights) {
            let choice = choice as usize;
            match event {
                0..3 => {
                    damage(&bench, ["packs", "packs", "maps", "manifests", ""][choice % 5], event, choice / 5);
                    // A listing shows all but a flipped bit, and a lost note of one.
                    has_unknown_damage |= event == 0 || choice % 5 == 4;
                }
                3..6 => {
                    let catalog = Catalog::read(&bench.repository, None).unwrap();
                    (0..2).for_each(|_| _ = verify(&bench.repository, &catalog.all(), 50, &|_, _| ()).unwrap());
                    has_unknown_damage = false;
                }
                _ => {}
            }
            // One clock is right throughout a run.
            let mut clocks = [50 * YEAR_S + night * DAY_S; 3];
            if wrong < 4 {
                clocks[(right + 1 + wrong % 2) % 3] = if wrong < 2 { 51 * YEAR_S } else { 0 };
            }
            bench.now_s = [clocks[0], clocks[1]];
            bench.store.now_s.store(clocks[2], SeqCst);
            bench.overwrite(choice % 6, night);
            bench.back_up().unwrap();

            let catalog = Catalog::read(&bench.repository, None).unwrap();
            let newest = &bench.made.last().unwrap().0;
            assert_eq!(catalog.all().last().unwrap().name, newest.name);
            assert!(has_unknown_damage || bench.restore(&newest.name).unwrap() == bench.file);

            let before = Inventory::read(&bench.repository).unwrap();
            let names: Vec<String> = catalog.unreadable.into_iter().map(|(name, _)| name).collect();
            let rules = Retention { keep_within_s: Some(3 * DAY_S), names, ..Retention::default() };
            let deleted = prune(&bench.repository, &rules, false).unwrap().deleted;
            let mut recent = bench.made.iter().rev().take(4).map(|(manifest, _)| &manifest.name);
            assert!(recent.all(|name| !deleted.contains(name) || rules.names.contains(name)));
            let after = Inventory::read(&bench.repository).unwrap();
            assert!(before.aside.iter().all(|pack| before.packs.contains_key(pack) == after.packs.contains_key(pack)));

            let listed = bench.repository.names().unwrap();
            for (manifest, bytes) in bench.made.iter().filter(|(manifest, _)| event % 2 == 1 && listed.contains(&manifest.name)) {
                let mut files = Files::default();
                let losses = restore(&bench, manifest, &mut files).unwrap();
                check_file(&bench, &manifest.entries[0], bytes, &files, lost(&losses, 0));
            }
        }
    }

    #[test]
    fn clones_come_back_through_damage_and_outages(
        edits in prop::collection::vec((0..4u8, 0..10 * EXTENT), 2..7),
        faults in prop::collection::vec((0..3u8, any::<u32>()), 0..3),
        outages in prop::collection::vec(0..40i64, 0..4),
    ) {
        // The versions of one file share their blobs as clones do.
        let mut bench = Bench::new(8);
        for (seed, (edit, at)) in (1..).zip(edits) {
            let len = bench.file.len();
            match edit {
                0 => bench.file.resize(at.max(4 * EXTENT + 1), 0),
                1 => bench.file[at.min(len)..(at + 2 * EXTENT).min(len)].fill(0),
                _ => bench.file[at.min(len)..(at + 999).min(len)].fill(seed),
            }
            bench.back_up().unwrap();
        }
        if outages.len() % 2 == 1 {
            bench.made.reverse();
        }
        let clones = bench.made.iter().map(|(made, _)| entry(&made.name, made.entries[0].node.clone()));
        let entries = [entry("", Node::Directory)].into_iter().chain(clones).collect();
        let manifest = Manifest { entries, ..bench.made[0].0.clone() };
        for (how, choice) in faults {
            damage(&bench, ["packs", "packs", "maps"][choice as usize % 3], how, choice as usize / 3);
        }
        let mut files = Files::default();
        for requests in outages {
            bench.store.left.store(requests, SeqCst);
            let _ = restore(&bench, &manifest, &mut files);
        }
        bench.store.left.store(-1, SeqCst);
        let losses = restore(&bench, &manifest, &mut files).unwrap();
        for (nth, (_, bytes)) in (1..).zip(&bench.made) {
            check_file(&bench, &manifest.entries[nth], bytes, &files, lost(&losses, nth));
        }
    }
}

#[test]
fn a_repository_that_vanishes_is_no_loss_and_the_restore_goes_on_within_the_file() {
    let mut bench = Bench::new(4);
    bench.back_up().unwrap();
    bench.overwrite(1, 1);
    bench.back_up().unwrap();
    let manifest = &bench.made[1].0;
    let intact = bench.store.objects.lock().unwrap().clone();
    let last_pack = intact.keys().rfind(|name| name.starts_with("packs")).unwrap();
    bench.store.objects.lock().unwrap().retain(|name, _| name != last_pack && !name.starts_with("manifests"));
    let mut files = Files::default();
    assert!(restore(&bench, manifest, &mut files).is_err() && !files.writes.is_empty());
    *bench.store.objects.lock().unwrap() = intact;
    assert!(restore(&bench, manifest, &mut files).unwrap().is_empty());
    assert!(files.all[""] == bench.file && files.writes.iter().sum::<usize>() == 4 * EXTENT);
}

#[test]
fn neighbouring_extents_are_restored_by_one_write_for_each_mebibyte() {
    let mut bench = Bench::new(41);
    bench.file[20 * EXTENT..21 * EXTENT].fill(0);
    bench.file.truncate(40 * EXTENT + 5);
    bench.back_up().unwrap();
    let mut files = Files::default();
    assert!(restore(&bench, &bench.made[0].0, &mut files).unwrap().is_empty());
    assert!(files.all[""] == bench.file);
    assert_eq!(files.writes, [16 * EXTENT, 4 * EXTENT, 11 * EXTENT, 8 * EXTENT + 5]);
}

#[test]
fn no_single_clock_expires_a_backup_and_none_keeps_it_for_ever() {
    let expired = |days: &dyn Fn(u64, u64) -> u64| {
        let backup = |night| Summary {
            times_s: [0, 1, 2].map(|clock| days(night, clock) * DAY_S),
            ..Summary::default()
        };
        let series: Vec<Summary> = (0..40).map(backup).collect();
        Retention { keep_within_s: Some(30 * DAY_S), ..Retention::default() }
            .expired(&series.iter().collect::<Vec<_>>())
    };
    assert_eq!(expired(&|night, _| night), 9);
    assert_eq!(expired(&|night, _| 7 * night), 35);
    assert_eq!(expired(&|night, _| if night == 3 { 999 } else { night }), 9);
    for wrong in 0..3 {
        assert_eq!(expired(&|night, clock| if clock == wrong { 3 * night } else { night }), 9);
    }
    // All three are the clock of one host.
    for jump in 0..40 {
        assert_eq!(expired(&|night, _| if night >= jump { night + 365 } else { night }), 9);
    }
}

#[test]
fn backups_without_a_number_find_their_place() {
    let backup = |name: &str, number, times_s, follows: &str| Summary {
        name: name.into(),
        number,
        times_s,
        follows: follows.chars().map(String::from).collect(),
        ..Summary::default()
    };
    let mut series = [
        backup("e", Some(2), [0; 3], "abd"),
        backup("f", None, [0; 3], ""),
        backup("b", None, [2; 3], ""),
        backup("d", None, [1; 3], ""),
        backup("c", Some(1), [9; 3], "ab"),
        backup("a", None, [99, 1, 1], ""),
    ];
    catalog::sort(&mut series);
    assert_eq!(series.map(|backup| backup.name).concat(), "abcdef");
}

#[test]
fn a_changed_key_survives_an_interruption_and_the_loss_of_either_header() {
    let mut bench = Bench::new(1);
    bench.back_up().unwrap();
    let opens = |text| Repository::open_and_repair(bench.store.clone(), &key(text)).is_ok();
    for requests in 1..=4 {
        bench.store.left.store(requests, SeqCst);
        assert_eq!(bench.repository.change_key(&key("the new key")).is_ok(), requests == 4);
        bench.store.left.store(-1, SeqCst);
        assert_ne!(opens("a key of tests"), opens("the new key"));
    }
    for name in ["repository", "repository.copy", "repository"] {
        bench.store.put(name, b"rot").unwrap();
        assert!(!opens("a key of tests") && opens("the new key"));
    }
    bench.repository = Repository::open(bench.store.clone(), &key("the new key")).unwrap();
    bench.check_all();
}

#[test]
fn a_key_is_accepted_as_people_retype_it() {
    let digits = "0123456789abcdef".repeat(4);
    let utf16 = |text: &str| {
        format!("\u{feff}{text}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>()
    };
    let fits = |typed: &[u8], set: &str| {
        Key::parse(typed).unwrap().readings().any(|reading| reading == set.as_bytes())
    };
    let mut all = vec![
        digits.to_uppercase(),
        format!("# backups\n“{digits}”"),
        digits.replace('0', "O").replace('1', "l"),
    ];
    all.extend(["7 ", "7-", "7:", "7\r\n"].map(|gap| digits.replace('7', gap)));
    for typed in all {
        assert!(fits(typed.as_bytes(), &digits) && fits(&utf16(&typed), &digits), "{typed}");
        assert!(fits(typed.as_bytes(), &typed), "release 0.7 takes the text as it is");
    }
    let spellings = ["cr\u{e8}me br\u{fb}l\u{e9}e", "cre\u{300}me bru\u{302}le\u{301}e"];
    for typed in spellings {
        assert!(spellings.iter().all(|set| fits(typed.as_bytes(), set)), "{typed}");
        assert_eq!(key(typed).to_set(), typed.as_bytes(), "earlier releases know only the text as it is");
    }
    assert!(fits(&utf16("\"A passphrase\""), "A passphrase") && !fits(b"a passphrase", "A passphrase"));
}
