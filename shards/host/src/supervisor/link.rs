//! Messages between a mount's supervisor and the programs that talk to it (docs/formats.md, "Mount takeover").
//!
//! A supervisor runs for as long as its mount, so it meets programs of later releases: messages are only ever added, and
//! unknown ones are ignored.

use crate::descriptors;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;

/// More than the kernel allows for a command line by default.
const MAX_BYTES: usize = 4 << 20;

pub struct Link(pub(super) UnixStream);

pub struct Message {
    pub name: String,
    pub words: Vec<OsString>,
    pub files: Vec<File>,
}

impl Message {
    /// The words of a refusal.
    pub fn text(&self) -> String {
        self.words.iter().map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
    }
}

impl Link {
    /// The link of a serving process, which is its standard input.
    pub fn to_supervisor() -> io::Result<Link> {
        Ok(Link(io::stdin().as_fd().try_clone_to_owned()?.into()))
    }

    pub fn send(&self, name: &str, words: &[&OsStr], files: &[RawFd]) -> io::Result<()> {
        let mut body = name.as_bytes().to_vec();
        for word in words {
            body.push(0);
            body.extend_from_slice(word.as_bytes());
        }
        descriptors::send(&self.0, &[&(body.len() as u32).to_le_bytes()[..], &body].concat(), files)
    }

    /// Sends a message without files. If that fails the other side has exited, which is noticed elsewhere.
    pub fn say(&self, name: &str, text: &str) {
        let _ = self.send(name, &[text.as_ref()], &[]);
    }

    pub fn receive(&self) -> io::Result<Message> {
        let (mut length, mut files) = ([0; 4], Vec::new());
        self.fill(&mut length, &mut files)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > MAX_BYTES {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut body = vec![0; length];
        self.fill(&mut body, &mut files)?;
        let mut words = body.split(|byte| *byte == 0).map(OsStr::from_bytes);
        let name = words.next().unwrap_or_default().to_string_lossy().into_owned();
        Ok(Message { name, words: words.map(OsString::from).collect(), files })
    }

    /// Skips all messages of other names.
    pub fn wait_for(&self, name: &str) -> io::Result<Message> {
        loop {
            let message = self.receive()?;
            if message.name == name {
                return Ok(message);
            }
        }
    }

    /// Sends any number of files with their names.
    pub(super) fn send_kept(&self, kept: &[(OsString, File)]) -> io::Result<()> {
        let send = |name: &str, part: &[(OsString, File)]| {
            let (names, files): (Vec<&OsStr>, Vec<_>) =
                part.iter().map(|(name, file)| (&**name, file.as_raw_fd())).unzip();
            self.send(name, &names, &files)
        };
        let (last, more) = kept.split_at(kept.len().min(descriptors::MAX_FILES));
        more.chunks(descriptors::MAX_FILES).try_for_each(|part| send("more-files", part))?;
        send("files", last)
    }

    /// The files that the supervisor keeps, with their names. They follow `start`, and come again before `go`.
    pub fn receive_kept(&self) -> io::Result<Vec<(OsString, File)>> {
        let mut kept = Vec::new();
        loop {
            let Message { name, words, files } = self.receive()?;
            if name == "files" || name == "more-files" {
                kept.extend(words.into_iter().zip(files));
            }
            if name == "files" {
                return Ok(kept);
            }
        }
    }

    fn fill(&self, mut into: &mut [u8], files: &mut Vec<File>) -> io::Result<()> {
        while !into.is_empty() {
            match descriptors::receive(&self.0, into, files)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => into = &mut into[count..],
            }
        }
        Ok(())
    }
}

impl AsFd for Link {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn messages_keep_their_bytes_their_words_and_their_own_files() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let (ours, theirs) = (Link(ours), Link(theirs));
        (&ours.0).write_all(b"\x06\0\0\0go\0a\0\xff").unwrap();
        ours.say("of-a-later-release", "");
        ours.send("files", &["".as_ref()], &[ours.0.as_raw_fd(); 2]).unwrap();
        let go = theirs.receive().unwrap();
        assert_eq!((&*go.name, go.files.len()), ("go", 0));
        assert_eq!(go.words, [OsStr::new("a"), OsStr::from_bytes(b"\xff")]);
        let files = theirs.wait_for("files").unwrap();
        assert_eq!((files.words.len(), files.files.len()), (1, 2));
        (&ours.0).write_all(&u32::MAX.to_le_bytes()).unwrap();
        assert!(theirs.receive().is_err());
    }

    #[test]
    fn more_files_are_kept_than_one_message_takes() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let (ours, theirs) = (Link(ours), Link(theirs));
        for count in [0, 300] {
            let file = |n: usize| (OsString::from(n.to_string()), File::open("/dev/null").unwrap());
            ours.send_kept(&(0..count).map(file).collect::<Vec<_>>()).unwrap();
            let names = theirs.receive_kept().unwrap().into_iter().map(|(name, _)| name);
            let mut numbers: Vec<usize> = names.map(|name| name.to_str().unwrap().parse().unwrap()).collect();
            numbers.sort_unstable();
            assert!(numbers.into_iter().eq(0..count));
        }
    }
}
