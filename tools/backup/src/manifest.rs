//! A manifest: the tree of one backup, as JSON. It is written last, so a backup that has one is complete.

use crate::WINDOW_BYTES;
use crate::pack::{Blob, PackId};
use serde::{Deserialize, Serialize};
use shards::text::Civil;
use std::collections::{BTreeSet, HashMap};
use wire::encryption::{KEY_XATTR, KeyRecord};

const VERSION: u32 = 2;

/// Old manifests lack the fields that have a default (see `legacy`).
#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
pub struct Manifest {
    pub version: u32,
    pub name: String,
    pub cluster: String,
    pub path: String,
    /// When the snapshot was taken.
    pub created_ms: u64,
    #[serde(with = "hex")]
    pub snapshot: [u8; 16],
    /// What this backup has added to the repository, without the manifest.
    pub uploaded_bytes: u64,
    /// The pins of this backup and of its interrupted tries, which it ends.
    pub pins: Vec<String>,
    /// The root first, with an empty path, and each directory before what it holds.
    pub entries: Vec<Entry>,
    /// Its place among the backups of its path, from 1 on.
    #[serde(default)]
    pub number: Option<u64>,
    /// The earlier backups of its path that had no number, or could not be read.
    #[serde(default)]
    pub follows: Vec<String>,
    /// The length of each pack that it needs.
    #[serde(default)]
    pub pack_bytes: Vec<(PackId, u64)>,
    #[serde(default)]
    pub left_out: Vec<LeftOut>,
    /// The attributes of `set-attr` that the root has from directories above it.
    #[serde(default)]
    pub inherited: Vec<(String, String)>,
}

/// A file of the snapshot that was marked, or could not be read.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct LeftOut {
    pub path: String,
    pub why: String,
    /// The backup whose version of the file this one has instead. Without one it lacks the file.
    pub as_in: Option<String>,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Entry {
    pub path: String,
    pub node: Node,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub atime_ns: i64,
    pub mtime_ns: i64,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub xattrs: Vec<Xattr>,
    /// Its own attributes of `set-attr`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub settings: Vec<(String, String)>,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Xattr(pub String, #[serde(with = "hex")] pub Vec<u8>);

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Node {
    File(Contents),
    Directory,
    Symlink(String),
    /// A further name of the entry with this path, which comes earlier.
    Link(String),
    Fifo,
    Socket,
    CharacterDevice(u32),
    BlockDevice(u32),
}

#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
pub struct Contents {
    pub size: u64,
    /// In order. A window without one is zeros.
    pub(crate) windows: Vec<Window>,
    /// Identifies the chunks that the bytes were read from. A salvage or a recovery changes them even in a snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Window {
    pub number: u64,
    pub map: Blob,
    /// A copy of the map in a pack without data, so that neither damage nor an archive class hides the window.
    #[serde(default)]
    pub spare: Option<Blob>,
    pub extents: u16,
    /// The stored bytes of its extents in each pack, so that a prune reads no map.
    pub uses: Vec<(PackId, u32)>,
}

impl Window {
    pub fn packs(&self) -> impl Iterator<Item = PackId> {
        self.uses.iter().map(|(pack, _)| *pack).chain(self.maps().map(|map| map.pack))
    }

    /// The copies of its map. The spare one comes first, because it lies beside those of the next windows.
    pub fn maps(&self) -> impl Iterator<Item = Blob> + use<> {
        self.spare.into_iter().chain([self.map])
    }
}

impl Contents {
    /// What is not a hole.
    pub fn data_bytes(&self) -> u64 {
        self.windows
            .iter()
            .map(|window| u64::from(window.extents) * crate::EXTENT_BYTES)
            .sum::<u64>()
            .min(self.size)
    }

    pub(crate) fn window(&self, number: u64) -> Option<&Window> {
        self.windows.binary_search_by_key(&number, |window| window.number).ok().map(|at| &self.windows[at])
    }

    fn is_valid(&self) -> bool {
        self.size <= i64::MAX as u64
            && self.windows.is_sorted_by(|a, b| a.number < b.number)
            && self.windows.iter().all(|window| {
                window.number < self.size.div_ceil(WINDOW_BYTES)
                    && window.maps().all(|map| map.is_plausible())
            })
    }
}

impl Entry {
    pub fn contents(&self) -> Option<&Contents> {
        if let Node::File(contents) = &self.node { Some(contents) } else { None }
    }

    /// The data of a file with a key is ciphertext, and its last block is whole.
    pub fn key(&self) -> Option<KeyRecord> {
        self.xattrs.iter().find(|xattr| xattr.0 == KEY_XATTR).and_then(|xattr| KeyRecord::decode(&xattr.1))
    }

    /// Where the stored bytes of a file of this size end.
    pub fn stored_end(&self, size: u64) -> u64 {
        if self.key().is_some() { size.next_multiple_of(wire::BLOCK_BYTES as u64) } else { size }
    }
}

pub fn is_name(name: &str) -> bool {
    wire::mds_api::check_snapshot_name(name).is_ok()
}

/// A path as far as the name of a backup allows it.
pub(crate) fn words_of(path: &str) -> String {
    let words = path.split(|c: char| !c.is_ascii_alphanumeric() && !"._".contains(c));
    let words = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-");
    match words[words.len().saturating_sub(64)..].trim_start_matches(['-', '.']) {
        "" => "root".into(),
        words => words.into(),
    }
}

/// The path's words, this host's time, and digits that tell apart two of one second.
pub fn name_of(path: &str, now_s: u64, snapshot: &[u8; 16]) -> String {
    let Civil { year, month, day, hour, minute, second } = Civil::from_unix_s(now_s);
    let digits = hex::encode(&snapshot[..3]);
    format!("{}-{year}{month:02}{day:02}-{hour:02}{minute:02}{second:02}-{digits}", words_of(path))
}

/// The words and the time in a result of [`name_of`].
pub(crate) fn parse_name(name: &str) -> Option<(&str, u64)> {
    let [digits, time, day, words] = name.rsplitn(4, '-').collect::<Vec<_>>()[..] else { return None };
    shards::text::unhex::<[u8; 3]>(digits)?;
    let time: jiff::Timestamp = format!("{day}T{time}Z").parse().ok()?;
    Some((words, time.as_second().try_into().ok()?))
}

impl Manifest {
    /// One without entries.
    pub fn new(name: String, cluster: String, path: String, created_ms: u64, snapshot: [u8; 16]) -> Manifest {
        Manifest { version: VERSION, name, cluster, path, created_ms, snapshot, ..Manifest::default() }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("it has no map")
    }

    /// Whoever restores the result can rely on this: no path leaves the tree or leads through a symbolic link.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Manifest, &'static str> {
        let manifest: Manifest =
            serde_json::from_slice(bytes).map_err(|_| "it is malformed, or of a newer release")?;
        if !(crate::legacy::MANIFEST_VERSION..=VERSION).contains(&manifest.version) {
            return Err("a newer release has written it");
        }
        if manifest.is_tree() { Ok(manifest) } else { Err("its entries are no tree") }
    }

    pub(crate) fn is_tree(&self) -> bool {
        let mut seen: HashMap<&str, &Node> = HashMap::new();
        for Entry { path, node, mode, .. } in &self.entries {
            let (above, name) = path.rsplit_once('/').unwrap_or(("", path));
            let is_placed = match seen.is_empty() {
                true => path.is_empty() && matches!(node, Node::File(_) | Node::Directory),
                false => {
                    !path.starts_with('/')
                        && wire::name::is_valid(name)
                        && seen.get(above) == Some(&&Node::Directory)
                }
            };
            let is_valid = match node {
                Node::File(contents) => contents.is_valid(),
                Node::Link(to) => {
                    seen.get(&**to).is_some_and(|first| !matches!(first, Node::Directory | Node::Link(_)))
                }
                _ => true,
            };
            if !(is_placed && is_valid && mode & !0o7777 == 0 && seen.insert(path, node).is_none()) {
                return false;
            }
        }
        !self.entries.is_empty()
    }

    pub fn files(&self) -> impl Iterator<Item = (&Entry, &Contents)> {
        self.entries.iter().filter_map(|entry| Some((entry, entry.contents()?)))
    }

    pub fn size_bytes(&self) -> u64 {
        self.files().fold(0, |sum, (_, contents)| sum.saturating_add(contents.size))
    }

    pub fn data_bytes(&self) -> u64 {
        self.files().fold(0, |sum, (_, contents)| sum.saturating_add(contents.data_bytes()))
    }

    pub(crate) fn windows(&self) -> impl Iterator<Item = &Window> {
        self.files().flat_map(|(_, contents)| &contents.windows)
    }

    pub(crate) fn packs(&self) -> BTreeSet<PackId> {
        self.windows().flat_map(Window::packs).collect()
    }

    /// Each pack that it needs, with its length if that is recorded.
    pub(crate) fn needs(&self) -> Vec<(PackId, Option<u64>)> {
        let lengths: HashMap<PackId, u64> = self.pack_bytes.iter().copied().collect();
        self.packs().into_iter().map(|pack| (pack, lengths.get(&pack).copied())).collect()
    }

    /// The same backup with only one of its files or directories, as the root. That gets all that it has inherited
    /// from the directories above: the key of new files, the placement, and the other attributes of `set-attr`.
    pub fn subtree(&self, top: &str) -> Option<Manifest> {
        let below = |path: &str| match path.strip_prefix(top)? {
            rest if rest.is_empty() || top.is_empty() => Some(rest.to_string()),
            rest => rest.strip_prefix('/').map(String::from),
        };
        let by_path: HashMap<&str, &Entry> = self.entries.iter().map(|entry| (&*entry.path, entry)).collect();
        // For a file whose first name is outside, the first one inside.
        let mut first_names: HashMap<&str, String> = HashMap::new();
        let mut entries = Vec::new();
        for (entry, path) in self.entries.iter().filter_map(|entry| Some((entry, below(&entry.path)?))) {
            entries.push(match &entry.node {
                Node::Link(to) => match below(to).or_else(|| first_names.get(&**to).cloned()) {
                    Some(to) => Entry { path, node: Node::Link(to), ..entry.clone() },
                    None => {
                        first_names.insert(to, path.clone());
                        Entry { path, ..by_path[&**to].clone() }
                    }
                },
                _ => Entry { path, ..entry.clone() },
            });
        }
        let root = entries.first_mut()?;
        let mut inherited: Vec<(String, String)> = Vec::new();
        let parent = |path: &&str| (!path.is_empty()).then(|| &top[..path.rfind('/').unwrap_or(0)]);
        let above: Vec<&Entry> =
            std::iter::successors(parent(&top), parent).map(|path| by_path[path]).collect();
        if root.node == Node::Directory && root.key().is_none() {
            root.xattrs.extend(
                above.iter().flat_map(|above| &above.xattrs).find(|xattr| xattr.0 == KEY_XATTR).cloned(),
            );
        }
        for setting in above.iter().flat_map(|above| &above.settings).chain(&self.inherited) {
            match wire::property::known(&setting.0) {
                _ if root.settings.iter().chain(&inherited).any(|nearer| nearer.0 == setting.0) => {}
                None => root.settings.push(setting.clone()),
                Some(known) if known.is_inherited => inherited.push(setting.clone()),
                Some(_) => {}
            }
        }
        let within = |file: &LeftOut| Some(LeftOut { path: below(&file.path)?, ..file.clone() });
        let left_out = self.left_out.iter().filter_map(within).collect();
        let path = format!("{}/{top}", self.path.trim_end_matches('/'));
        let head =
            Manifest::new(self.name.clone(), self.cluster.clone(), path, self.created_ms, self.snapshot);
        Some(Manifest { entries, inherited, left_out, ..head }).filter(Manifest::is_tree)
    }
}
