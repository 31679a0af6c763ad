//! Receives the stream of a file into a plain sparse file, without a cluster.
//!
//! `FILE.snapshot` says which snapshot FILE holds, with the size and mtime by which a later change of FILE is noticed.
//! FILE is not touched before the whole stream has proved intact: a full stream is written to `FILE.incoming`, which then
//! takes FILE's name, and an incremental one is stored there and then applied. Applying it twice does no harm, so after
//! a crash the next call applies it again.

use super::stream::{Header, Reader, Record, StreamError, Writer};
use indicatif::ProgressBar;
use nix::fcntl::{FallocateFlags, fallocate};
use shards::text::{cause, hex, none_if_missing};
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, BufWriter, Read, Seek};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const NOTE_VERSION: u32 = 1;

#[derive(Debug, thiserror::Error)]
pub enum ToFileError {
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error("{path}: {}", cause(.source))]
    Io { path: PathBuf, source: io::Error },
    #[error(
        "this is the stream of a directory: send one of its files, as in 'snapshot send DIR/FILE SNAPSHOT'"
    )]
    Directory,
    #[error("this is the stream of an encrypted file: only a cluster can receive it")]
    Encrypted,
    #[error("{file} is not a regular file: name the file to write")]
    NotRegularFile { file: PathBuf },
    #[error("another command is receiving into {file}")]
    Locked { file: PathBuf },
    #[error("{file} exists: add --force to replace it")]
    Exists { file: PathBuf },
    #[error("{file} was changed after it was received: receive a full stream, with --force")]
    Changed { file: PathBuf },
    /// `reason` names the file.
    #[error("{reason}")]
    NoteUnreadable { reason: String },
    #[error("{note} is not a note of this release: move it away, and receive a full stream")]
    NoteInvalid { note: PathBuf },
    #[error(
        "the stream holds the changes since snapshot '{since}', but {note} does not exist: receive a full stream first"
    )]
    NoNote { since: String, note: PathBuf },
    #[error(
        "the stream holds the changes since snapshot '{since}', but {file} holds {} '{held}'",
        if .held == .since { "another snapshot named" } else { "snapshot" }
    )]
    OtherSnapshot { since: String, file: PathBuf, held: String },
    #[error(
        "{source}. {file} is incomplete until {incoming} is applied: repeat the command, or remove {note} and \
         receive a full stream"
    )]
    Incomplete { file: PathBuf, incoming: PathBuf, note: PathBuf, source: Box<ToFileError> },
}

impl From<ToFileError> for String {
    fn from(error: ToFileError) -> String {
        error.to_string()
    }
}

fn at(path: &Path) -> impl Fn(io::Error) -> ToFileError + Copy {
    move |source| ToFileError::Io { path: path.into(), source }
}

/// The contents of `FILE.snapshot`.
#[derive(serde::Serialize, serde::Deserialize)]
struct Note {
    version: u32,
    id: String,
    name: String,
    /// The size and the mtime (seconds, nanoseconds) of FILE. `None` while `FILE.incoming` is applied.
    complete: Option<(u64, i64, i64)>,
}

fn size_and_mtime(found: &fs::Metadata) -> (u64, i64, i64) {
    (found.len(), found.mtime(), found.mtime_nsec())
}

struct Target {
    file: PathBuf,
    note: PathBuf,
    incoming_path: PathBuf,
    /// Locked, which keeps other receivers out.
    incoming: File,
}

/// `replaces`: a full stream may replace a file that exists.
pub fn receive(
    file: &Path,
    input: impl Read,
    replaces: bool,
    bar: &ProgressBar,
) -> Result<Header, ToFileError> {
    let target = Target::lock(file)?;
    let is_interrupted = || Ok::<_, ToFileError>(target.note()?.is_some_and(|note| note.complete.is_none()));
    let received = is_interrupted().and_then(|is_interrupted| {
        if is_interrupted {
            target.apply_incoming()?;
        }
        let mut reader = Reader::begin(input)?;
        bar.set_length(reader.header.data_bytes);
        if reader.header.is_directory {
            return Err(ToFileError::Directory);
        }
        if reader.header.keys != super::stream::Keys::None {
            return Err(ToFileError::Encrypted);
        }
        match reader.header.base {
            None => target.receive_full(&mut reader, replaces, bar)?,
            Some(_) => target.receive_changes(&mut reader, bar)?,
        }
        Ok(reader.header)
    });
    if !matches!(is_interrupted(), Ok(true)) && target.holds_incoming() {
        let _ = fs::remove_file(&target.incoming_path); // The next call reuses one that stays.
    }
    received
}

impl Target {
    fn lock(file: &Path) -> Result<Target, ToFileError> {
        if file.metadata().is_ok_and(|found| !found.is_file()) || file.file_name().is_none() {
            return Err(ToFileError::NotRegularFile { file: file.into() });
        }
        let file = file.canonicalize().or_else(|_| std::path::absolute(file)).map_err(at(file))?;
        let beside = |ending: &str| {
            let mut name = file.clone().into_os_string();
            name.push(ending);
            PathBuf::from(name)
        };
        let (note, incoming_path) = (beside(".snapshot"), beside(".incoming"));
        let mut how = OpenOptions::new();
        how.read(true).write(true).create(true).mode(0o600).custom_flags(nix::libc::O_NOFOLLOW);
        let incoming = how.open(&incoming_path).map_err(at(&incoming_path))?;
        let target = Target { file, note, incoming_path, incoming };
        if target.incoming.try_lock().is_err() || !target.holds_incoming() {
            return Err(ToFileError::Locked { file: target.file });
        }
        Ok(target)
    }

    /// False once the locked file has become FILE, or was removed.
    fn holds_incoming(&self) -> bool {
        let inode = |found: io::Result<fs::Metadata>| found.ok().map(|found| found.ino());
        inode(self.incoming_path.metadata())
            .is_some_and(|named| Some(named) == inode(self.incoming.metadata()))
    }

    fn note(&self) -> Result<Option<Note>, ToFileError> {
        let Some(text) = shards::text::read_if_there(&self.note)
            .map_err(|reason| ToFileError::NoteUnreadable { reason })?
        else {
            return Ok(None);
        };
        let note = serde_json::from_str::<Note>(&text).ok().filter(|note| note.version == NOTE_VERSION);
        note.map(Some).ok_or_else(|| ToFileError::NoteInvalid { note: self.note.clone() })
    }

    fn store_note(&self, header: &Header, complete: Option<&File>) -> Result<(), ToFileError> {
        let complete =
            complete.map(File::metadata).transpose().map_err(at(&self.file))?.map(|m| size_and_mtime(&m));
        let (id, name) = (hex(&header.snapshot.id), header.snapshot.name.clone());
        let text = serde_json::json!(Note { version: NOTE_VERSION, id, name, complete }).to_string() + "\n";
        shards::ring::replace_file(&self.note, text.as_bytes()).map_err(at(&self.note))
    }

    fn sync_names(&self) -> Result<(), ToFileError> {
        let dir = self.file.parent().expect("an absolute path of a file");
        File::open(dir).and_then(|dir| dir.sync_all()).map_err(at(dir))
    }

    fn clear_incoming(&self) -> Result<(), ToFileError> {
        self.incoming.set_len(0).and_then(|()| (&self.incoming).rewind()).map_err(at(&self.incoming_path))
    }

    fn receive_full(
        &self,
        reader: &mut Reader<impl Read>,
        replaces: bool,
        bar: &ProgressBar,
    ) -> Result<(), ToFileError> {
        if !replaces && self.file.symlink_metadata().is_ok() {
            return Err(ToFileError::Exists { file: self.file.clone() });
        }
        self.clear_incoming()?;
        apply(reader, &self.incoming, &self.incoming_path, bar)?;
        // First, so that no crash leaves the old note beside the new file.
        none_if_missing(fs::remove_file(&self.note)).map_err(at(&self.note))?;
        self.sync_names()?;
        fs::rename(&self.incoming_path, &self.file).map_err(at(&self.file))?;
        self.sync_names()?;
        self.store_note(&reader.header, Some(&self.incoming))
    }

    fn receive_changes(&self, reader: &mut Reader<impl Read>, bar: &ProgressBar) -> Result<(), ToFileError> {
        let header = reader.header.clone();
        let base = header.base.as_ref().expect("the caller has looked");
        let Some(note) = self.note()? else {
            return Err(ToFileError::NoNote { since: base.name.clone(), note: self.note.clone() });
        };
        let is_repeated = note.id == hex(&header.snapshot.id);
        if note.id != hex(&base.id) && !is_repeated {
            return Err(ToFileError::OtherSnapshot {
                since: base.name.clone(),
                file: self.file.clone(),
                held: note.name,
            });
        }
        let check_unchanged =
            || match Some(size_and_mtime(&self.file.metadata().map_err(at(&self.file))?)) == note.complete {
                true => Ok(()),
                false => Err(ToFileError::Changed { file: self.file.clone() }),
            };
        check_unchanged()?;
        self.clear_incoming()?;
        let failed = at(&self.incoming_path);
        let mut spool = Writer::begin(BufWriter::new(&self.incoming), &header).map_err(failed)?;
        while let Some(record) = reader.record()? {
            spool.write(&record).map_err(failed)?;
            bar.inc(record.data_bytes());
        }
        spool.end().and_then(|_| self.incoming.sync_all()).map_err(failed)?;
        if is_repeated {
            return Ok(());
        }
        check_unchanged()?;
        self.sync_names()?;
        self.store_note(&header, None)?;
        self.apply_incoming()
    }

    fn apply_incoming(&self) -> Result<(), ToFileError> {
        let applied = (|| {
            let file = OpenOptions::new().write(true).open(&self.file).map_err(at(&self.file))?;
            (&self.incoming).rewind().map_err(at(&self.incoming_path))?;
            let mut reader = Reader::begin(BufReader::new(&self.incoming))?;
            apply(&mut reader, &file, &self.file, &ProgressBar::hidden())?;
            self.store_note(&reader.header, Some(&file))
        })();
        applied.map_err(|error| ToFileError::Incomplete {
            file: self.file.clone(),
            incoming: self.incoming_path.clone(),
            note: self.note.clone(),
            source: Box::new(error),
        })
    }
}

/// Of the attributes only the mtime is applied: a stream must not decide who may read or run a file of this host.
fn apply(
    reader: &mut Reader<impl Read>,
    file: &File,
    path: &Path,
    bar: &ProgressBar,
) -> Result<(), ToFileError> {
    while let Some(record) = reader.record()? {
        let applied = match record {
            Record::Make { node: super::stream::Node::File { size, from }, .. } => {
                if from.is_none() { file.set_len(0) } else { Ok(()) }.and_then(|()| file.set_len(size))
            }
            Record::Data { offset, data } => {
                file.write_all_at(&data, offset).map(|()| bar.inc(data.len() as u64))
            }
            Record::Hole { range } => punch(file, range),
            Record::Attributes { attributes, .. } => file.set_modified(
                SystemTime::UNIX_EPOCH + Duration::from_nanos(attributes.mtime_ns.max(0) as u64),
            ),
            Record::Make { .. } | Record::Remove { .. } => {
                unreachable!("the reader admits these only for directories")
            }
        };
        applied.map_err(at(path))?;
    }
    file.sync_all().map_err(at(path))
}

pub(crate) fn punch(file: &File, range: Range<u64>) -> io::Result<()> {
    let how = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    match fallocate(file, how, range.start as i64, (range.end - range.start) as i64) {
        Err(nix::Error::EOPNOTSUPP) => {
            let zeros = vec![0; 1 << 20];
            let write = |at: u64| file.write_all_at(&zeros[..(range.end - at).min(1 << 20) as usize], at);
            range.clone().step_by(zeros.len()).try_for_each(write)
        }
        other => Ok(other?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stream::tests::{bytes, data, file, header};

    fn stream(id: u8, base: Option<u8>, records: &[Record]) -> Vec<u8> {
        bytes(&header(id, base, false, records), records)
    }

    fn full() -> Vec<u8> {
        stream(1, None, &[file("", 8, None), data(1, b"abcde")])
    }

    fn changes() -> Vec<u8> {
        stream(2, Some(1), &[file("", 9, Some("")), Record::Hole { range: 2..4 }, data(8, b"z")])
    }

    fn take(path: &Path, stream: &[u8]) -> Result<(), ToFileError> {
        receive(path, stream, false, &ProgressBar::hidden()).map(drop)
    }

    #[test]
    fn a_cut_stream_or_one_for_another_base_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let (path, names) = (dir.path().join("vm.raw"), || fs::read_dir(dir.path()).unwrap().count());
        assert!(take(&path, &changes()).unwrap_err().to_string().contains("full stream first"));
        assert!(take(&path, &full()[..full().len() - 1]).is_err() && names() == 0);
        take(&path, &full()).unwrap();
        assert!(take(&path, &full()).unwrap_err().to_string().contains("--force"));
        assert!(take(&path, &changes()[..changes().len() - 1]).unwrap_err().to_string().contains("cut off"));
        assert!(
            take(&path, &stream(4, Some(3), &[file("", 1, Some(""))]))
                .unwrap_err()
                .to_string()
                .contains("holds snapshot 's1'")
        );
        assert_eq!((fs::read(&path).unwrap(), names()), (b"\0abcde\0\0".to_vec(), 2));
        for _ in 0..2 {
            take(&path, &changes()).unwrap();
            assert_eq!((fs::read(&path).unwrap(), names()), (b"\0a\0\0de\0\0z".to_vec(), 2));
        }
        File::open(&path).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert!(
            take(&path, &stream(3, Some(2), &[file("", 1, Some(""))]))
                .unwrap_err()
                .to_string()
                .contains("was changed")
        );
    }

    #[test]
    fn changes_that_a_crash_has_interrupted_are_completed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("vm.raw");
        take(&path, &full()).unwrap();
        let target = Target::lock(&path).unwrap();
        assert!(take(&path, &changes()).unwrap_err().to_string().contains("another command"));
        fs::write(&target.incoming_path, changes()).unwrap();
        target.store_note(&header(2, Some(1), false, &[]), None).unwrap();
        fs::write(&path, b"\0a\0\0de\0\0\0").unwrap();
        drop(target);
        take(&path, &stream(3, Some(2), &[file("", 9, Some("")), data(0, b"!")])).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"!a\0\0de\0\0z");
    }
}
