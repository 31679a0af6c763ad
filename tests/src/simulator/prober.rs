//! A node that asks shards, as `pstorage check` does.

use shards::{ConnId, Event, Io, Node};
use std::collections::HashMap;
use std::net::SocketAddr;
use wire::auth::Credentials;
use wire::hello::{Initiator, Peer, Step};
use wire::{Frame, Status};

/// Called with the answer, or with what went wrong.
pub type Done = Box<dyn FnOnce(Result<Frame, String>) + Send>;

pub struct Probe {
    pub addr: SocketAddr,
    pub request: Frame,
    pub done: Done,
}

pub struct Prober {
    cluster: String,
    key: Credentials,
    asked: HashMap<ConnId, (Probe, Initiator)>,
}

impl Prober {
    pub fn new(cluster: &str, key: Credentials) -> Prober {
        Prober { cluster: cluster.into(), key, asked: HashMap::new() }
    }
}

impl Node for Prober {
    type Message = Probe;

    fn handle(&mut self, event: Event<Probe>, io: &mut dyn Io) {
        match event {
            Event::Message(probe) => {
                let conn = io.connect(probe.addr);
                let mut nonce = [0; 32];
                nonce.chunks_mut(8).for_each(|part| part.copy_from_slice(&io.random().to_le_bytes()));
                let (greeting, hello) = Initiator::new(self.key.clone(), &self.cluster, Peer::Tool, nonce);
                io.send(conn, hello.encode());
                self.asked.insert(conn, (probe, greeting));
            }
            Event::Frame { conn, frame } => {
                let Some((probe, greeting)) = self.asked.get_mut(&conn) else { return };
                let frame =
                    Frame::decode(frame).and_then(wire::batch::unpacked).expect("a whole frame").remove(0);
                if greeting.may_send() && frame.head.chunk == probe.request.head.chunk {
                    let (probe, _) = self.asked.remove(&conn).expect("looked at above");
                    io.close(conn);
                    return (probe.done)(Ok(frame));
                }
                match greeting.on_frame(&frame, io.channel(conn)) {
                    Ok(Step::Send(next)) => {
                        io.send(conn, next.encode());
                        if greeting.may_send() {
                            wire::batch::send(io, conn, probe.request.clone(), true);
                        }
                    }
                    Ok(Step::Finished { .. }) => {}
                    Err(failed) if failed.status == Status::NotEncrypted => {
                        let (probe, _) = self.asked.remove(&conn).expect("looked at above");
                        io.close(conn);
                        io.encrypt(true);
                        self.handle(Event::Message(probe), io);
                    }
                    Err(failed) => {
                        let (probe, _) = self.asked.remove(&conn).expect("looked at above");
                        (probe.done)(Err(failed.reason));
                    }
                }
            }
            Event::Closed { conn, why } => {
                if let Some((probe, _)) = self.asked.remove(&conn) {
                    (probe.done)(Err(format!("{}: {why}", probe.addr)));
                }
            }
            _ => {}
        }
    }
}
