//! The bytes of a log entry: one command, or from feature level 8 on a *batch* of several (docs/formats.md).
//!
//! The commands of a batch are applied in their order, each with the index of the entry, and mean what they would mean
//! in entries of their own. So the state knows nothing of batches.
//!
//! From level 9 on, the [`Author`] of a request may stand before its command, for the audit log.

use crate::state::{Author, Command, CommandError};

/// The first byte of a batch. That of a command is its feature level.
const BATCH: u8 = 0x88;
/// The first byte of an entry with an author.
const AUTHORED: u8 = 0x89;

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum EntryError {
    /// Commands are counted from 1.
    #[error("command {nth} of the batch is cut off")]
    Truncated { nth: usize },
    #[error("its author is damaged")]
    Author,
    #[error(transparent)]
    Command(#[from] CommandError),
}

/// Joins encoded commands.
pub fn encode(mut commands: Vec<Vec<u8>>) -> Vec<u8> {
    assert!(!commands.is_empty(), "an entry has a command");
    if commands.len() == 1 {
        return commands.remove(0);
    }
    let mut bytes = vec![BATCH];
    for command in commands {
        bytes.extend_from_slice(&(command.len() as u32).to_le_bytes());
        bytes.extend_from_slice(&command);
    }
    bytes
}

/// Puts an author before an encoded command.
pub fn with_author(author: &Author, command: &[u8]) -> Vec<u8> {
    let author = wire::encode!(author);
    [&[AUTHORED][..], &(author.len() as u32).to_le_bytes(), &author, command].concat()
}

/// Returns the author, if the entry has one, and at least one command.
pub fn decode(bytes: &[u8]) -> Result<(Option<Author>, Vec<Command>), EntryError> {
    let Some(rest) = bytes.strip_prefix(&[AUTHORED]) else { return Ok((None, decode_commands(bytes)?)) };
    let (author, command) = split_counted(rest).ok_or(EntryError::Author)?;
    let author = wire::decode!(Author, author).map_err(|_| EntryError::Author)?;
    Ok((Some(author), vec![Command::decode(command)?]))
}

/// Takes a length and so many bytes. Returns those, and the rest.
fn split_counted(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, body) = bytes.split_first_chunk()?;
    body.split_at_checked(u32::from_le_bytes(*len) as usize)
}

fn decode_commands(bytes: &[u8]) -> Result<Vec<Command>, EntryError> {
    let Some(mut rest) = bytes.strip_prefix(&[BATCH]) else { return Ok(vec![Command::decode(bytes)?]) };
    let mut commands = Vec::new();
    while commands.is_empty() || !rest.is_empty() {
        let (command, behind) =
            split_counted(rest).ok_or(EntryError::Truncated { nth: commands.len() + 1 })?;
        commands.push(Command::decode(command)?);
        rest = behind;
    }
    Ok(commands)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Internal;
    use shards::sim::Rng;
    use wire::{ChunkId, CsId};

    #[test]
    fn a_batch_keeps_its_bytes() {
        assert_eq!(encode(vec![vec![1, 2], vec![3]]), [0x88, 2, 0, 0, 0, 1, 2, 1, 0, 0, 0, 3]);
        assert_eq!(encode(vec![vec![1, 2]]), [1, 2]);
        assert_eq!(decode_commands(&[BATCH]), Err(EntryError::Truncated { nth: 1 }));
    }

    #[test]
    fn an_author_comes_back_and_damage_is_no_panic() {
        for seed in 0..500 {
            let mut rng = Rng::new(seed);
            let mut author = Author::default();
            author.shown.user = "u".repeat(rng.below(40) as usize);
            let command = Command::internal(seed, Internal::Noop);
            let mut bytes = with_author(&author, &command.encode());
            assert_eq!(decode(&bytes), Ok((Some(author), vec![command])));
            assert_eq!(decode(&bytes[..rng.between(1, 20) as usize]), Err(EntryError::Author));
            let at = rng.below(bytes.len() as u64) as usize;
            bytes[at] ^= 1 << rng.below(8);
            assert!(decode(&bytes).unwrap_or_default().1.len() <= 1);
        }
    }

    #[test]
    fn commands_come_back_in_order_and_damage_is_no_panic() {
        for seed in 0..500 {
            let mut rng = Rng::new(seed);
            let report = |n| Internal::Forked { cs: CsId(1), to: ChunkId(n), sequence: None };
            let commands: Vec<_> =
                (0..rng.between(2, 9)).map(|n| Command::internal(seed, report(n))).collect();
            let mut bytes = encode(commands.iter().map(Command::encode).collect());
            assert_eq!(decode_commands(&bytes).as_ref(), Ok(&commands));
            let at = rng.below(bytes.len() as u64) as usize;
            assert!(
                commands[..commands.len() - 1]
                    .starts_with(&decode_commands(&bytes[..at]).unwrap_or_default())
            );
            bytes[at] ^= 1 << rng.below(8);
            assert!(decode_commands(&bytes).unwrap_or_default().len() <= commands.len());
        }
    }
}
