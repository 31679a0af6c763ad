//! Raft's messages as bytes: protobuf, as the `raft` crate defines them.

use protobuf::Message as _;
use raft::eraftpb::Message;

pub fn encode_message(message: &Message) -> Vec<u8> {
    message.write_to_bytes().expect("a raft message always serialises")
}

pub fn decode_message(bytes: &[u8]) -> Result<Message, String> {
    Message::parse_from_bytes(bytes).map_err(|e| e.to_string())
}
