//! Why a keyring can't give a key.

use super::Source;
use super::keyring::COMMAND_TIMEOUT;
use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The text is that of [`wire::encryption::check_key_name`].
    #[error("{0}")]
    InvalidName(String),
    #[error("this host lacks the key '{name}': copy it to {file}")]
    Missing { name: String, file: PathBuf },
    #[error("the key '{name}' in {place}: {source}")]
    Unreadable { name: String, place: Source, source: SourceError },
    /// No secret of the key opens the file's record. The text is that of [`super::Secrets::unlock`].
    #[error("{0}")]
    WrongSecret(String),
}

/// Why a file, a credential or a command has given no secrets.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    #[error("{}", shards::text::cause(.0))]
    Io(#[from] std::io::Error),
    #[error("it is longer than 64 KiB")]
    TooLong,
    /// The text is that of [`super::Secrets::parse`].
    #[error("{0}")]
    Malformed(String),
    #[error("it has failed ({0})")]
    Failed(std::process::ExitStatus),
    #[error("it has not ended within {} s", COMMAND_TIMEOUT.as_secs())]
    TimedOut,
}
