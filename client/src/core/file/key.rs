//! How the blocks of an open file are stored.
//!
//! Invariant: no block of an encrypted file is moved while its key is [`FileKey::None`].

use crate::error::{ClientError, Result};
use crate::keys::Cipher;
use std::sync::Arc;
use wire::Status;
use wire::encryption::Salt;
use wire::mds_api::{FileAttr, mode_bits};

#[derive(Clone, Default)]
pub enum FileKey {
    /// The file is plain, or its key is not known yet.
    #[default]
    None,
    Known(Salt, Arc<Cipher>),
    /// The file is encrypted, and the program moves its blocks as they are stored. Its last block counts whole.
    Ciphertext,
}

pub fn is_encrypted(attr: &FileAttr) -> bool {
    attr.mode & mode_bits::ENCRYPTED != 0
}

impl FileKey {
    /// What the blocks of a file with these attributes pass through.
    pub fn cipher(&self, attr: &FileAttr) -> Result<Option<&Arc<Cipher>>> {
        match self {
            FileKey::Known(_, cipher) => Ok(Some(cipher)),
            FileKey::None if is_encrypted(attr) => {
                Err(ClientError::refused(Status::NoKey, "the file has become encrypted: open it again"))
            }
            FileKey::None | FileKey::Ciphertext => Ok(None),
        }
    }

    pub fn salt(&self) -> Option<Salt> {
        if let FileKey::Known(salt, _) = self { Some(*salt) } else { None }
    }

    pub fn is_none(&self) -> bool {
        matches!(self, FileKey::None)
    }

    /// How many bytes of a file of this size a program sees.
    pub fn visible_bytes(&self, size: u64) -> u64 {
        match self {
            FileKey::Ciphertext => size.next_multiple_of(shards::BLOCK_BYTES as u64),
            _ => size,
        }
    }

    /// Refuses to change a part of a block that can't be decrypted.
    pub fn check_partial_block(&self) -> Result<()> {
        match self {
            FileKey::Ciphertext => {
                Err(ClientError::Invalid("without its key, a file changes only by whole blocks"))
            }
            _ => Ok(()),
        }
    }
}
