//! Adds and removes lines of `fstab`. All other bytes of the file stay as they are.

use crate::error::{Result, at};
use shards::text::none_if_missing;
use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

const ESCAPES: [(&str, &str); 4] = [("\\", "\\134"), (" ", "\\040"), ("\t", "\\011"), ("\n", "\\012")];

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    pub source: String,
    pub dir: PathBuf,
    pub kind: String,
    pub options: String,
}

impl Entry {
    pub fn parse(line: &[u8]) -> Option<Entry> {
        let line = String::from_utf8_lossy(line);
        let plain = |word: &str| {
            ESCAPES.iter().rev().fold(word.to_string(), |word, (to, from)| word.replace(from, to))
        };
        let mut words = line.split_ascii_whitespace().map(plain);
        let source = words.next().filter(|word| !word.starts_with('#'))?;
        let dir = words.next()?.into();
        Some(Entry {
            source,
            dir,
            kind: words.next().unwrap_or_default(),
            options: words.next().unwrap_or_default(),
        })
    }

    fn to_line(&self) -> String {
        let escaped =
            |word: &str| ESCAPES.iter().fold(word.to_string(), |word, (from, to)| word.replace(from, to));
        let words = [&self.source, &*self.dir.to_string_lossy(), &self.kind, &self.options].map(escaped);
        let fsck_pass = if self.kind == "ext4" { 2 } else { 0 };
        format!("{} 0 {fsck_pass}\n", words.join(" "))
    }
}

pub struct Fstab(PathBuf);

impl Fstab {
    pub fn at(path: PathBuf) -> Fstab {
        Fstab(path)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    fn bytes(&self) -> Result<Vec<u8>> {
        Ok(none_if_missing(fs::read(&self.0)).map_err(at(&self.0))?.unwrap_or_default())
    }

    pub fn entries(&self) -> Result<Vec<Entry>> {
        Ok(self.bytes()?.split(|byte| *byte == b'\n').filter_map(Entry::parse).collect())
    }

    pub fn add(&self, entry: &Entry) -> Result {
        let mut bytes = self.bytes()?;
        bytes.extend(bytes.last().is_some_and(|last| *last != b'\n').then_some(b'\n'));
        self.replace(&[&bytes, entry.to_line().as_bytes()].concat())
    }

    pub fn remove(&self, dir: &Path) -> Result {
        let bytes = self.bytes()?;
        let stays = |line: &&[u8]| Entry::parse(line).is_none_or(|entry| entry.dir != dir);
        self.replace(&bytes.split_inclusive(|byte| *byte == b'\n').filter(stays).collect::<Vec<_>>().concat())
    }

    /// Atomically: a host with half an fstab does not boot.
    fn replace(&self, bytes: &[u8]) -> Result {
        let path = self.0.canonicalize().unwrap_or_else(|_| self.0.clone());
        let dir = path.parent().expect("an absolute path of a file");
        let fail = at(&path);
        let mode = path.metadata().map_or(Permissions::from_mode(0o644), |found| found.permissions());
        let mut aside = tempfile::Builder::new().prefix(".fstab-").tempfile_in(dir).map_err(fail)?;
        aside.write_all(bytes).and_then(|()| aside.as_file().set_permissions(mode)).map_err(fail)?;
        aside.as_file().sync_all().map_err(fail)?;
        aside.persist(&path).map_err(|failed| fail(failed.error))?;
        File::open(dir).and_then(|dir| dir.sync_all()).map_err(fail)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_comes_and_goes_and_the_rest_stays() {
        let dir = tempfile::tempdir().unwrap();
        let real = dir.path().join("real");
        let fstab = Fstab::at(dir.path().join("fstab"));
        let before = b"# Gr\xf6\xdfe\n#/dev/sdb /a\\040b xfs\n/dev/sda1\t/  ext4 defaults 0 1";
        fs::write(&real, before)
            .and_then(|()| fs::set_permissions(&real, Permissions::from_mode(0o640)))
            .unwrap();
        std::os::unix::fs::symlink(&real, fstab.path()).unwrap();
        let entry = Entry {
            source: "UUID=1".into(),
            dir: "/a b\\040".into(),
            kind: "xfs".into(),
            options: "ro".into(),
        };
        fstab.add(&entry).unwrap();
        assert_eq!(fstab.entries().unwrap()[1..], *std::slice::from_ref(&entry));
        fstab.remove(&entry.dir).unwrap();
        assert_eq!(fs::read(&real).unwrap(), [&before[..], b"\n"].concat());
        assert_eq!(real.metadata().unwrap().permissions().mode() & 0o777, 0o640);
    }
}
