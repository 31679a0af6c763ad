//! What a directory tree must hold, and the comparison with one on a mount.

use crate::common::read;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

pub type Contents = Rc<Vec<u8>>;

/// Regular files by their paths. The names of a hard link have the same number.
#[derive(Clone, Default)]
pub struct Tree {
    names: BTreeMap<String, u64>,
    files: BTreeMap<u64, Contents>,
    last_number: u64,
}

/// The size and the number of links of each path.
type Shape = BTreeMap<String, (u64, u64)>;

impl Tree {
    pub fn paths(&self) -> impl Iterator<Item = &String> {
        self.names.keys()
    }

    pub fn contents(&self, path: &str) -> Contents {
        self.files[&self.names[path]].clone()
    }

    pub fn edit(&mut self, path: &str) -> &mut Vec<u8> {
        Rc::make_mut(self.files.get_mut(&self.names[path]).expect("a name has its file"))
    }

    pub fn add(&mut self, path: &str, contents: Contents) {
        self.last_number += 1;
        self.files.insert(self.last_number, contents);
        assert!(self.names.insert(path.into(), self.last_number).is_none());
    }

    pub fn link(&mut self, path: &str, new: &str) {
        self.names.insert(new.into(), self.names[path]);
    }

    pub fn is_same_file(&self, a: &str, b: &str) -> bool {
        self.names.get(a) == self.names.get(b)
    }

    /// Returns the contents if this was the file's last name.
    pub fn remove(&mut self, path: &str) -> Option<Contents> {
        let number = self.names.remove(path)?;
        (self.links(number) == 0).then(|| self.files.remove(&number))?
    }

    fn links(&self, number: u64) -> u64 {
        self.names.values().filter(|other| **other == number).count() as u64
    }

    fn shape(&self) -> Shape {
        let of = |number: &u64| (self.files[number].len() as u64, self.links(*number));
        self.names.iter().map(|(path, number)| (path.clone(), of(number))).collect()
    }

    /// A mount trusts the names and sizes that it has cached for a second.
    pub fn await_shape(&self, root: &Path) {
        let (began, shape) = (Instant::now(), self.shape());
        while shape_of(root) != shape && began.elapsed() < Duration::from_secs(20) {
            std::thread::sleep(Duration::from_millis(50));
        }
        assert_eq!(shape_of(root), shape, "sizes and links below {}", root.display());
    }

    pub fn verify(&self, root: &Path) {
        self.await_shape(root);
        self.paths().for_each(|path| self.verify_file(root, path));
    }

    pub fn verify_file(&self, root: &Path, path: &str) {
        let (found, expected) = (read(&root.join(path)), self.contents(path));
        if found != *expected {
            let offset = found.iter().zip(expected.iter()).position(|(found, expected)| found != expected);
            let sizes = (found.len(), expected.len());
            panic!("{}/{path} differs at {offset:?}; sizes found and expected: {sizes:?}", root.display());
        }
    }
}

fn shape_of(root: &Path) -> Shape {
    let (mut shape, mut directories) = (Shape::new(), vec![root.to_path_buf()]);
    while let Some(directory) = directories.pop() {
        for path in fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()) {
            let Ok(metadata) = path.metadata() else { continue };
            if metadata.is_dir() {
                directories.push(path);
            } else {
                let name = path.strip_prefix(root).expect("below it").display().to_string();
                shape.insert(name, (metadata.len(), metadata.nlink()));
            }
        }
    }
    shape
}
