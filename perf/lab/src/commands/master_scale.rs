//! `pcs-lab master-scale`: what many chunk servers cost the master, when idle and for each chunk that it places
//! (`perf/master-scale.sh`). The master is the real one; the servers are a [`Fleet`].

use crate::fleet::{Answer, CLUSTER, Fleet, Order};
use clap::Parser;
use mds::control::{MdsControl, MdsPeer};
use mds::{MdsConfig, MdsNode};
use perf::cpu::Watched;
use shards::ring::{self, RingConfig};
use shards::sim::{HostId, World};
use shards::{ConnId, Event, Io, Node};
use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};
use wire::ask::{self, Request};
use wire::auth::Credentials;
use wire::mds_api::{CsStatus, FileKind, MdsReply};
use wire::{ClusterInfo, MdsId, ROOT};

const SERVERS_OF_HOST: u32 = 12;
/// Servers that start at once.
const BATCH: u32 = 25;
/// After the last server has started: the master's grace time ends, and it logs that they are active.
const SETTLE: Duration = Duration::from_secs(4);
const PLACE_EVERY: Duration = Duration::from_millis(5);
const ANSWER_WITHIN: Duration = Duration::from_secs(60);

/// Measures the master with many simulated chunk servers.
#[derive(Parser)]
pub struct Args {
    #[arg(long)]
    servers: u32,
    #[arg(long, default_value_t = 4)]
    shards: u16,
    #[command(subcommand)]
    what: What,
}

#[derive(clap::Subcommand)]
enum What {
    /// Prints the percentage of a core that a running master of the new cluster "scale", without a password, takes.
    Idle {
        master: SocketAddr,
        #[arg(value_parser = Watched::parse)]
        pid: Watched,
        #[arg(long, default_value_t = 20)]
        seconds: u64,
    },
    /// Places chunks in virtual time. Run it under callgrind with --toggle-collect='*counted_event*'.
    Place {
        #[arg(long, default_value_t = 500)]
        chunks: u32,
    },
}

/// A fleet on a ring, or in the simulated world.
trait Driver {
    fn order(&mut self, order: Order);
    fn answer(&mut self) -> Result<Answer, String>;
    fn wait(&mut self, time: Duration);

    fn reply<R: Request>(&mut self) -> Result<R::Reply, String> {
        match self.answer()? {
            Answer::Reply(reply) => match *reply {
                MdsReply::Failed { detail, .. } => Err(detail),
                reply => R::reply(reply).map_err(|why| why.to_string()),
            },
            _ => Err("an answer out of turn".into()),
        }
    }

    fn ask<R: Request>(&mut self, request: R) -> Result<R::Reply, String> {
        self.order(Order::Ask(Box::new(request.into_message())));
        self.reply::<R>()
    }

    fn start_servers(&mut self, servers: u32) -> Result<(), String> {
        self.answer()?; // Connected.
        for first in (0..servers).step_by(BATCH as usize) {
            let batch = first..servers.min(first + BATCH);
            for n in batch.clone() {
                let request = ask::NewCs { host: "new".into(), nonce: u128::from(n + 1).to_le_bytes() };
                self.order(Order::Ask(Box::new(request.into_message())));
            }
            for cs in batch.clone().map(|_| self.reply::<ask::NewCs>()).collect::<Vec<_>>() {
                self.order(Order::Start(cs?));
            }
            batch.into_iter().try_for_each(|_| self.answer().map(drop))?;
        }
        self.wait(SETTLE);
        self.check_active(servers)
    }

    fn check_active(&mut self, servers: u32) -> Result<(), String> {
        let stat = self.ask(ask::ListServices)?;
        match stat.cs.iter().filter(|cs| cs.status == CsStatus::Active).count() {
            active if active == servers as usize => Ok(()),
            active => Err(format!("{active} of {servers} servers are active")),
        }
    }
}

struct Real(ring::Mailbox<Order>, Receiver<Answer>);

impl Driver for Real {
    fn order(&mut self, order: Order) {
        self.0.send(order);
    }

    fn answer(&mut self) -> Result<Answer, String> {
        self.1.recv_timeout(ANSWER_WITHIN).map_err(|error| format!("the simulated servers: {error}"))
    }

    fn wait(&mut self, time: Duration) {
        std::thread::sleep(time);
    }
}

struct Simulated(World, HostId, Receiver<Answer>);

impl Driver for Simulated {
    fn order(&mut self, order: Order) {
        self.0.message::<Fleet>(self.1, order);
    }

    fn answer(&mut self) -> Result<Answer, String> {
        let until = self.0.now().after(ANSWER_WITHIN);
        while self.0.now() < until && self.0.stopped(self.1).is_none() {
            if let Ok(answer) = self.2.try_recv() {
                return Ok(answer);
            }
            self.0.step();
        }
        Err(format!("the simulated servers: {:?}", self.0.stopped(self.1)))
    }

    fn wait(&mut self, time: Duration) {
        self.0.run_for(time);
    }
}

/// The master, with the client's requests and the completions of its log apart from heartbeats and ticks.
struct Counted {
    master: MdsNode,
    /// The first connection.
    client: Option<ConnId>,
    is_counting: bool,
}

impl Counted {
    #[inline(never)]
    fn counted_event(&mut self, event: Event<<MdsNode as Node>::Message>, io: &mut dyn Io) {
        self.master.handle(event, io);
        std::hint::black_box(()); // No tail call, which would end the count.
    }
}

impl Node for Counted {
    /// Counting begins.
    type Message = ();

    fn handle(&mut self, event: Event<()>, io: &mut dyn Io) {
        let (event, counts) = match event {
            Event::Message(()) => return self.is_counting = true,
            Event::Frame { conn, frame } => (Event::Frame { conn, frame }, self.client == Some(conn)),
            Event::Disk { op, result } => (Event::Disk { op, result }, true),
            Event::Accepted { conn, peer } => {
                self.client.get_or_insert(conn);
                (Event::Accepted { conn, peer }, false)
            }
            Event::Start => (Event::Start, false),
            Event::Shutdown => (Event::Shutdown, false),
            Event::Timer { id } => (Event::Timer { id }, false),
            Event::Connected { conn } => (Event::Connected { conn }, false),
            Event::Closed { conn, why } => (Event::Closed { conn, why }, false),
        };
        match counts && self.is_counting {
            true => self.counted_event(event, io),
            false => self.master.handle(event, io),
        }
    }
}

pub fn main(args: Args) -> Result<(), String> {
    let (answers, answered) = channel();
    let shards = args.shards;
    match args.what {
        What::Idle { master, pid, seconds } => {
            let config = RingConfig::new("fleet", "/", wire::framing);
            let fleet = ring::spawn(config, move || Fleet::new(master, SERVERS_OF_HOST, shards, answers));
            let fleet = fleet.map_err(|error| format!("starting a thread: {error}"))?;
            let percent = idle(&mut Real(fleet.mailbox(), answered), args.servers, &pid, seconds);
            fleet.shutdown();
            fleet.join().map_err(|error| error.to_string())?;
            println!("{:.1}", percent?);
            Ok(())
        }
        What::Place { chunks } => {
            let mut world = World::new(1);
            let peer = MdsPeer::at(MdsId(1), ([10, 0, 0, 1], 2510).into())?;
            let control = MdsControl::first_quorum(CLUSTER, "00".repeat(16), peer.id, &[peer]);
            let control = control.with_cluster_info(ClusterInfo::of_new_cluster([1; 16]));
            let master = MdsNode::new(MdsConfig::new(control, Credentials::Open));
            let hosts = [("mds", peer.addr.ip()), ("fleet", [10, 0, 0, 2].into())];
            let [mds, fleet] = hosts.map(|(name, ip)| world.add_host(name, ip));
            world.start(mds, Counted { master, client: None, is_counting: false });
            world.run_for(SETTLE);
            world.start(fleet, Fleet::new(peer.addr, SERVERS_OF_HOST, shards, answers));
            place(&mut Simulated(world, fleet, answered), mds, args.servers, chunks)
        }
    }
}

fn idle(fleet: &mut Real, servers: u32, master: &Watched, seconds: u64) -> Result<f64, String> {
    fleet.start_servers(servers)?;
    let cpu = || master.cpu().ok_or("the master has exited");
    let (before, began) = (cpu()?, Instant::now());
    fleet.wait(Duration::from_secs(seconds));
    let share = (cpu()? - before).as_secs_f64() / began.elapsed().as_secs_f64();
    fleet.check_active(servers).map(|()| share * 100.0)
}

fn place(fleet: &mut Simulated, mds: HostId, servers: u32, chunks: u32) -> Result<(), String> {
    fleet.start_servers(servers)?;
    fleet.ask(ask::SetPolicy {
        file: ROOT,
        name: "replicas".into(),
        value: "3:2".into(),
        recursive: false,
    })?;
    let session = ask::OpenSession { host: "vm".into(), mount_point: "/m".into(), nonce: 1 };
    let client = fleet.ask(session)?.client;
    let create = ask::Create {
        client,
        parent: ROOT,
        name: "image".into(),
        kind: FileKind::File,
        mode: 0o600,
        uid: 0,
        gid: 0,
        symlink_target: String::new(),
        exclusive: true,
        open: true,
    };
    let ask::Created { attr, lease: Some(lease), .. } = fleet.ask(create)? else {
        return Err("no file".into());
    };
    fleet.0.message::<Counted>(mds, ());
    for first in 1..=chunks {
        fleet.ask(ask::Allocate { client, file: attr.file, lease, first, count: 1 })?;
        fleet.wait(PLACE_EVERY);
    }
    Ok(())
}
