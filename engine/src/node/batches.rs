//! The messages of a [batch](wire::batch). Each is handled as if it had come alone, but their sender is looked up once, and
//! what they cause is sent together.

use super::CsShard;
use super::accepted::Sender;
use shards::mutant::{Mutant, on};
use shards::{ConnId, Io};
use wire::{Frame, FrameError};

impl CsShard {
    pub(super) fn on_batch(
        &mut self,
        io: &mut dyn Io,
        conn: ConnId,
        batch: &Frame,
    ) -> Result<(), FrameError> {
        let messages = wire::batch::messages(batch)?;
        self.accepted.note_batch(conn);
        let sender = match self.accepted.sender(conn) {
            Some(Sender::Limited(..)) if on(Mutant::BatchSkipsPermits) => Some(Sender::Trusted(None)),
            sender => sender,
        };
        let is_relayed = self.relays.serves(conn);
        if let (Some(Sender::Trusted(client)), false) = (sender, is_relayed) {
            for request in messages {
                self.request_of(io, client, conn, request);
                self.take_outcomes(io);
            }
        } else if let Some(addr) = self.links.addr_of(conn).filter(|addr| self.links.hears(*addr, io.now())) {
            for answer in messages {
                self.peer_answer(io, addr, answer);
                self.take_outcomes(io);
            }
        } else {
            // Any of these may end the connection, and the others then have no sender.
            for message in messages {
                // What was meant for the target of a relay is not for this shard.
                if is_relayed && !self.relays.serves(conn) {
                    break;
                }
                self.on_frame(io, conn, message);
                self.take_outcomes(io);
            }
        }
        self.act(io);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CsShardConfig;
    use shards::sim::{NetAsk, TestIo};
    use shards::{BLOCK_BYTES, Buf, Channel, Event, Node};
    use wire::auth::Credentials;
    use wire::hello::{Initiator, Peer, Step};
    use wire::relay::Relay;
    use wire::{
        BlockCrc, ChunkId, ClientId, CsId, DataMeta, Epoch, Grant, Head, Kind, LeaseId, Replica, Role,
    };
    use wire::{Status, flags};

    const CLIENT: Peer = Peer::Client { client: ClientId(1), generation: 1 };

    /// A shard with an open store, and a connection to it.
    struct Rig {
        shard: CsShard,
        io: TestIo,
        conn: ConnId,
    }

    impl Rig {
        fn new() -> Rig {
            let (mut config, mut io) = (CsShardConfig::for_test(), TestIo::new(1));
            config.store.journal_bytes = 1 << 20;
            let cluster_info = wire::ClusterInfo { level: config.level, id: config.cluster_id };
            let mut rig = Rig { shard: CsShard::new(config), conn: io.new_conn(), io };
            rig.handle(Event::Start);
            rig.shard.accept(&mut rig.io, rig.conn);
            let (caller, hello) = Initiator::new(Credentials::Open, "test", CLIENT, [1; 32]);
            let challenge = rig.send(hello.encode()).remove(0);
            let step = caller.with_cluster_info(cluster_info).on_frame(&challenge, Channel::Plain);
            let Ok(Step::Send(proof)) = step else { panic!("no proof") };
            rig.send(proof.encode());
            rig
        }

        fn handle(&mut self, event: Event<crate::ShardMessage>) {
            self.shard.handle(event, &mut self.io);
            while let Some((op, result)) = self.io.complete_next() {
                self.shard.handle(Event::Disk { op, result }, &mut self.io);
            }
        }

        /// Returns the answers.
        fn send(&mut self, frame: shards::RawFrame) -> Vec<Frame> {
            self.handle(Event::Frame { conn: self.conn, frame });
            let sent = self.io.net.drain(..).filter_map(|ask| match ask {
                NetAsk::Send(conn, frame) if conn == self.conn => Frame::decode(frame).ok(),
                _ => None,
            });
            sent.flat_map(|frame| wire::batch::unpacked(frame).expect("whole messages")).collect()
        }

        /// To the first block of a new chunk of this number.
        fn write(&self, number: u64, crc_of: u8) -> Frame {
            let addr = self.shard.address().expect("it listens");
            let grant =
                Grant { replicas: vec![Replica { cs: CsId(1), addr, role: Role::InSync }], min_replicas: 1 };
            let crcs = [BlockCrc::of(&[crc_of; BLOCK_BYTES])].into_iter().collect();
            let meta = DataMeta { lease: LeaseId(1), grant: Some(grant), crcs, ..DataMeta::default() };
            let head = Head {
                chunk: ChunkId(number),
                epoch: Epoch(1),
                flags: flags::GRANT,
                ..Head::new(Kind::Write, number)
            };
            Frame::data(head, &meta, Buf::from_slice(&[7; BLOCK_BYTES]))
        }

        fn chunks(&self) -> Vec<u64> {
            self.shard.store().expect("it is open").chunks().map(|chunk| chunk.0).collect()
        }
    }

    #[test]
    fn each_write_of_a_batch_succeeds_or_fails_by_itself() {
        let mut rig = Rig::new();
        let batch = wire::batch::packed(&[rig.write(1, 7), rig.write(2, 8), rig.write(3, 7)]);
        let mut answers =
            Vec::from_iter(rig.send(batch).iter().map(|frame| (frame.head.request, frame.head.status)));
        answers.sort_by_key(|(request, _)| *request);
        assert_eq!(answers, [(1, Status::Ok), (2, Status::Checksum), (3, Status::Ok)]);
        assert_eq!(rig.chunks(), [1, 3]);
    }

    #[test]
    fn the_rest_of_a_batch_is_dropped_when_its_relay_ends() {
        let mut rig = Rig::new();
        let relay = Relay { cs: CsId(2), addr: ([127, 0, 0, 2], 20_000).into(), client: CLIENT };
        rig.send(relay.frame(ChunkId(1)).encode());
        // They come before the relay is open, which ends it.
        let batch = wire::batch::packed(&[rig.write(1, 7), rig.write(2, 7)]);
        assert_eq!((rig.send(batch), rig.chunks()), (vec![], vec![]));
    }
}
