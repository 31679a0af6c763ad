//! Why a stream is refused.

use super::VERSION_WITH_KEYS;

#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    #[error("reading the stream: {}", shards::text::cause(.0))]
    Read(#[source] std::io::Error),
    #[error("the input is not a stream of 'pstorage snapshot send'")]
    NotStream,
    #[error("the stream has version {version}, and this release reads up to version {VERSION_WITH_KEYS}")]
    Version { version: u32 },
    #[error("the stream is cut off after {intact_bytes} intact bytes")]
    Truncated { intact_bytes: u64 },
    #[error("the stream is damaged in the record at byte {offset}: {damage}")]
    Damaged { offset: u64, damage: Damage },
    #[error("more bytes follow the end of the stream: receive one stream at a time")]
    TrailingBytes,
}

/// What is wrong with one record.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Damage {
    #[error("it is too long")]
    TooLong,
    #[error("wrong checksum")]
    Checksum,
    #[error("it is no header")]
    NoHeader,
    #[error("it is malformed")]
    Malformed,
    #[error("it ends the stream too early")]
    EarlyEnd,
    #[error("it has more data than its header says")]
    TooMuchData,
    #[error("a file is too large, or refers to a base that the stream does not have")]
    File,
    #[error("a clone is too large, or does not belong into this version")]
    Clone,
    #[error("an encrypted file is too large, or does not belong into this version")]
    EncryptedFile,
    #[error("this record does not belong into the stream of a file")]
    OnlyForDirectories,
    #[error("a range is out of order, or outside its file")]
    Range,
    #[error("the path '{}' leads elsewhere", shards::input::excerpt(.path))]
    Path { path: String },
}
