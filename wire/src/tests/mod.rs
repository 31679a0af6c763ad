//! Tests of the protocol as a whole: golden samples, and damaged input.

#[macro_use]
mod filled;

mod examples;
mod format;
mod golden;
mod locks;
mod mirrors;
mod posix;
mod properties;
mod protocol_10;
mod protocol_2;
mod protocol_3;
mod protocol_4;
mod protocol_5;
mod protocol_6;
mod protocol_8;
mod protocol_9;
mod snapshots;
mod takeover;
mod trash;
mod unreleased;
