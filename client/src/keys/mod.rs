//! Encryption at rest (docs/internals/encryption.md). A *key* has a name and one or more [`Secret`]s, which only the hosts
//! of its users have. Each encrypted file has a [`DataKey`], which a secret and the file's record yield together.
//!
//! | file | subject |
//! |---|---|
//! | `keyring`, `error` | where a host finds the secrets of a key, or why it does not |
//! | `secret` | from a secret to a data key |
//! | `xts` | the cipher of the blocks |

mod error;
mod keyring;
mod secret;
mod xts;

pub use error::{KeyError, SourceError};
pub use keyring::{Keyring, Source};
pub use secret::{DataKey, Secret, Secrets};
pub use xts::Cipher;
