//! Raft's messages as bytes: protobuf, as the `raft` crate defines them in `eraftpb.proto`.
//!
//! The `protobuf` crate only encodes. Its parser is subject to RUSTSEC-2024-0437 (recursion in unknown groups), so bytes
//! from a peer or a disk are decoded here, by code that nests only as deep as the schema.
//! The `raft` crate calls that parser in one place, for a proposed change of members. Only the master itself proposes,
//! so [`decode_message`] refuses proposals.

use protobuf::{Message as _, ProtobufEnum};
use raft::eraftpb::{ConfChange, ConfState, Entry, Message, MessageType, Snapshot, SnapshotMetadata};

pub fn encode_message(message: &Message) -> Vec<u8> {
    message.write_to_bytes().expect("a raft message always serialises")
}

#[derive(Clone, Copy)]
enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

use Value::{Bytes, Number};

fn take_varint(bytes: &mut &[u8]) -> Result<u64, String> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = bytes.split_off_first().ok_or("it ends within a number")?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(number);
        }
    }
    Err("a number is longer than 10 bytes".into())
}

/// The number and the value of the next field; `None` at the end. The schema has only these two wire types.
fn take_field<'a>(bytes: &mut &'a [u8]) -> Result<Option<(u64, Value<'a>)>, String> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let key = take_varint(bytes)?;
    let value = match key & 7 {
        0 => Number(take_varint(bytes)?),
        2 => {
            let length = usize::try_from(take_varint(bytes)?).unwrap_or(usize::MAX);
            Bytes(bytes.split_off(..length).ok_or("it ends within a field")?)
        }
        other => return Err(format!("field {} has wire type {other}", key >> 3)),
    };
    Ok(Some((key >> 3, value)))
}

fn variant<T: ProtobufEnum>(number: u64) -> Result<T, String> {
    i32::try_from(number).ok().and_then(T::from_i32).ok_or_else(|| format!("unknown type {number}"))
}

pub fn decode_message(mut bytes: &[u8]) -> Result<Message, String> {
    let mut message = Message::default();
    while let Some(field) = take_field(&mut bytes)? {
        match field {
            (1, Number(kind)) => message.msg_type = variant(kind)?,
            (2, Number(to)) => message.to = to,
            (3, Number(from)) => message.from = from,
            (4, Number(term)) => message.term = term,
            (5, Number(term)) => message.log_term = term,
            (6, Number(index)) => message.index = index,
            (7, Bytes(entry)) => message.entries.push(decode_entry(entry)?),
            (8, Number(index)) => message.commit = index,
            (9, Bytes(snapshot)) => message.set_snapshot(decode_snapshot(snapshot)?),
            (10, Number(reject)) => message.reject = reject != 0,
            (11, Number(index)) => message.reject_hint = index,
            (12, Bytes(context)) => message.context = context.to_vec().into(),
            (13, Number(index)) => message.request_snapshot = index,
            (14, Number(priority)) => message.deprecated_priority = priority,
            (15, Number(term)) => message.commit_term = term,
            (16, Number(priority)) => message.priority = priority as i64,
            _ => {}
        }
    }
    match message.msg_type {
        MessageType::MsgPropose => Err("a proposal, which no server forwards".into()),
        _ => Ok(message),
    }
}

pub fn decode_entry(mut bytes: &[u8]) -> Result<Entry, String> {
    let mut entry = Entry::default();
    while let Some(field) = take_field(&mut bytes)? {
        match field {
            (1, Number(kind)) => entry.entry_type = variant(kind)?,
            (2, Number(term)) => entry.term = term,
            (3, Number(index)) => entry.index = index,
            (4, Bytes(data)) => entry.data = data.to_vec().into(),
            (5, Number(sync)) => entry.sync_log = sync != 0,
            (6, Bytes(context)) => entry.context = context.to_vec().into(),
            _ => {}
        }
    }
    Ok(entry)
}

fn decode_snapshot(mut bytes: &[u8]) -> Result<Snapshot, String> {
    let mut snapshot = Snapshot::default();
    while let Some(field) = take_field(&mut bytes)? {
        match field {
            (1, Bytes(data)) => snapshot.data = data.to_vec().into(),
            (2, Bytes(metadata)) => snapshot.set_metadata(decode_metadata(metadata)?),
            _ => {}
        }
    }
    Ok(snapshot)
}

fn decode_metadata(mut bytes: &[u8]) -> Result<SnapshotMetadata, String> {
    let mut metadata = SnapshotMetadata::default();
    while let Some(field) = take_field(&mut bytes)? {
        match field {
            (1, Bytes(conf)) => metadata.set_conf_state(decode_conf_state(conf)?),
            (2, Number(index)) => metadata.index = index,
            (3, Number(term)) => metadata.term = term,
            _ => {}
        }
    }
    Ok(metadata)
}

pub fn decode_conf_state(mut bytes: &[u8]) -> Result<ConfState, String> {
    let mut conf = ConfState::default();
    while let Some((number, value)) = take_field(&mut bytes)? {
        let ids = match (number, value) {
            (1, _) => &mut conf.voters,
            (2, _) => &mut conf.learners,
            (3, _) => &mut conf.voters_outgoing,
            (4, _) => &mut conf.learners_next,
            (5, Number(leave)) => {
                conf.auto_leave = leave != 0;
                continue;
            }
            _ => continue,
        };
        match value {
            Number(id) => ids.push(id),
            Bytes(mut packed) => {
                while !packed.is_empty() {
                    ids.push(take_varint(&mut packed)?);
                }
            }
        }
    }
    Ok(conf)
}

pub fn decode_conf_change(mut bytes: &[u8]) -> Result<ConfChange, String> {
    let mut change = ConfChange::default();
    while let Some(field) = take_field(&mut bytes)? {
        match field {
            (1, Number(id)) => change.id = id,
            (2, Number(kind)) => change.change_type = variant(kind)?,
            (3, Number(id)) => change.node_id = id,
            (4, Bytes(context)) => change.context = context.to_vec().into(),
            _ => {}
        }
    }
    Ok(change)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Groups of field 100, each inside the one before: a megabyte, which any frame or record can hold.
    fn nested_groups() -> Vec<u8> {
        [0xa3, 0x06].repeat(1 << 19)
    }

    fn inside(field: u8, body: &[u8]) -> Vec<u8> {
        let length = (0..4).map(|n| (body.len() >> (7 * n)) as u8 & 0x7f | if n < 3 { 0x80 } else { 0 });
        [field << 3 | 2].into_iter().chain(length).chain(body.iter().copied()).collect()
    }

    #[test]
    fn nested_groups_are_refused_in_every_part_of_a_message() {
        let groups = nested_groups();
        let in_conf = inside(9, &inside(2, &inside(1, &groups)));
        for message in [&groups, &inside(7, &groups), &inside(9, &groups), &in_conf] {
            assert_eq!(decode_message(message).unwrap_err(), "field 100 has wire type 3");
        }
        assert!(decode_entry(&groups).is_err() && decode_conf_state(&groups).is_err());
        assert!(decode_conf_change(&groups).is_err());
    }

    #[test]
    fn a_proposal_from_a_peer_does_not_reach_the_raft_crate_which_would_parse_it() {
        let proposal = Message { msg_type: MessageType::MsgPropose, ..Message::default() };
        assert!(decode_message(&encode_message(&proposal)).unwrap_err().contains("proposal"));
    }

    fn message(kind: u64, n: [u64; 16], data: Vec<u8>) -> Message {
        let entry = Entry {
            entry_type: variant(n[0] % 3).unwrap(),
            term: n[1],
            index: n[2],
            data: data.clone().into(),
            context: data[data.len() / 2..].to_vec().into(),
            sync_log: n[3] % 2 == 1,
            ..Entry::default()
        };
        let mut m = Message { msg_type: variant(kind).unwrap(), reject: n[4] % 2 == 1, ..Message::default() };
        [m.to, m.from, m.term, m.log_term, m.index, m.commit] = [n[5], n[6], n[7], n[8], n[9], n[10]];
        [m.commit_term, m.request_snapshot, m.reject_hint, m.deprecated_priority] =
            [n[11], n[12], n[13], n[14]];
        (m.priority, m.context, m.entries) =
            (n[15] as i64, data.into(), vec![entry, Entry::default()].into());
        let metadata = m.mut_snapshot().mut_metadata();
        (metadata.index, metadata.term) = (n[0], n[1]);
        let conf = metadata.mut_conf_state();
        (conf.voters, conf.learners, conf.auto_leave) = (n[..3].to_vec(), n[3..4].to_vec(), n[5] % 2 == 1);
        (conf.voters_outgoing, conf.learners_next) = (n[6..8].to_vec(), n[8..9].to_vec());
        m
    }

    proptest! {
        #[test]
        fn what_the_protobuf_crate_encodes_comes_back(kind in 3..=18u64, n: [u64; 16], data: Vec<u8>, cut: usize) {
            let change = ConfChange {
                change_type: variant(n[0] % 3).unwrap(), node_id: n[1], id: n[2], context: data.clone().into(),
                ..ConfChange::default()
            };
            prop_assert_eq!(decode_conf_change(&change.write_to_bytes().unwrap()), Ok(change));
            let message = message(kind, n, data);
            let mut bytes = encode_message(&message);
            prop_assert_eq!(decode_message(&bytes), Ok(message.clone()));
            let at = cut % bytes.len();
            prop_assert_ne!(decode_message(&bytes[..at]), Ok(message));
            bytes[at] ^= n[0] as u8;
            let _ = decode_message(&bytes); // Any result but a panic.
        }
    }
}
