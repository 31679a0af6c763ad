//! Measures how often a chunk server's shard allocates memory for a request in steady state, on the production runtime
//! with real sockets and a real disk.

use engine::{CsShard, CsShardConfig};
use shards::blocking::BlockingConn;
use shards::count::{CountingAllocator, allocations, count_this_thread};
use shards::ring::{self, RingConfig};
use shards::{BLOCK_BYTES, Buf, BufMut};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};
use wire::auth::Credentials;
use wire::data::block_crcs;
use wire::hello::{Initiator, Peer, Step};
use wire::{
    ChunkId, ClientId, CsId, DataMeta, Epoch, Frame, Grant, Head, Kind, LeaseId, Replica, Role, Status, flags,
};

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

const TIMEOUT: Duration = Duration::from_secs(20);
const CHUNK: ChunkId = ChunkId(7);
const CHUNK_BLOCKS: u32 = 4096;
/// Further chunks, over which writes are scattered as on a large disk.
const CHUNKS: u32 = 500;

/// A client that waits for each answer.
struct Client {
    conn: BlockingConn,
    addr: SocketAddr,
    next_request: u64,
    chunk: ChunkId,
}

impl Client {
    /// Connects once the shard has chosen its port.
    fn connect(dir: &Path) -> Client {
        let began = Instant::now();
        let port_file = dir.join("shard-000/port");
        let addr = loop {
            assert!(began.elapsed() < TIMEOUT, "the shard does not listen");
            if let Ok(Ok(port)) = std::fs::read_to_string(&port_file).map(|t| t.trim().parse::<u16>()) {
                break SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            }
            std::thread::sleep(Duration::from_millis(10));
        };
        let mut conn = BlockingConn::connect(addr, wire::framing, TIMEOUT).unwrap();
        let me = Peer::Client { client: ClientId(1), generation: 1 };
        let (greeting, hello) = Initiator::new(Credentials::Open, "test", me, [7; 32]);
        let CsShardConfig { level, cluster_id, .. } = CsShardConfig::for_test();
        let mut greeting = greeting.with_cluster_info(wire::ClusterInfo { level, id: cluster_id });
        conn.send(&hello.encode()).unwrap();
        loop {
            let frame = Frame::decode(conn.receive(TIMEOUT).unwrap()).unwrap();
            match greeting.on_frame(&frame, conn.channel()).unwrap() {
                Step::Send(proof) => conn.send(&proof.encode()).unwrap(),
                Step::Finished { .. } => return Client { conn, addr, next_request: 0, chunk: CHUNK },
            }
        }
    }

    fn ask(&mut self, mut head: Head, meta: &DataMeta, payload: Buf) -> Frame {
        self.next_request += 1;
        head.request = self.next_request;
        head.chunk = self.chunk;
        head.epoch = Epoch(1);
        let request = Frame::data(head, meta, payload);
        let is_small = request.payload.len() <= BLOCK_BYTES;
        self.conn.send(&if is_small { wire::batch::packed(&[request]) } else { request.encode() }).unwrap();
        let answer = Frame::decode(self.conn.receive(TIMEOUT).unwrap()).and_then(wire::batch::unpacked);
        let answer = answer.unwrap().remove(0);
        assert_eq!((answer.head.status, answer.head.request), (Status::Ok, self.next_request));
        answer
    }

    fn write(&mut self, block: u32, payload: &Buf, first: bool) {
        let mut head = Head::new(Kind::Write, 0);
        head.offset_bytes = block * BLOCK_BYTES as u32;
        let replica = Replica { cs: CsId(1), addr: self.addr, role: Role::InSync };
        let grant = first.then(|| Grant { replicas: vec![replica], min_replicas: 1 });
        head.flags = if first { flags::GRANT } else { 0 };
        let crcs = block_crcs(payload).collect();
        self.ask(head, &DataMeta { lease: LeaseId(1), grant, crcs, ..DataMeta::default() }, payload.clone());
    }

    fn read(&mut self, block: u32, blocks: u32) -> Frame {
        let mut head = Head::new(Kind::Read, 0);
        head.offset_bytes = block * BLOCK_BYTES as u32;
        head.length_bytes = blocks * BLOCK_BYTES as u32;
        self.ask(head, &DataMeta { lease: LeaseId(1), ..DataMeta::default() }, Buf::empty())
    }
}

/// Allocations per operation, after a warm-up with the same operations.
fn per_operation(what: &str, count: u32, mut operation: impl FnMut(u32)) -> f64 {
    (0..count).for_each(&mut operation);
    let before = allocations();
    (0..count).for_each(&mut operation);
    let each = (allocations() - before) as f64 / f64::from(count);
    println!("{what}: {each:.2} allocations each");
    each
}

#[test]
fn requests_in_steady_state_allocate_nothing() {
    let _alone = crate::alone();
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let shard = ring::spawn(RingConfig::new("cs", dir.path(), wire::framing), || {
        count_this_thread();
        CsShard::new(CsShardConfig::for_test())
    })
    .unwrap();
    let mut client = Client::connect(dir.path());
    let block = |fill: u8| {
        let mut buf = BufMut::zeroed(BLOCK_BYTES);
        buf.fill(fill);
        buf.freeze()
    };
    let mut large = BufMut::zeroed(1 << 20);
    large.iter_mut().enumerate().for_each(|(i, b)| *b = (i / 4096 + 1) as u8);
    let large = large.freeze();
    for at in (0..CHUNK_BLOCKS).step_by(256) {
        client.write(at, &large, at == 0);
    }
    let scattered = |i: u32| i * 769 % CHUNK_BLOCKS;
    let idle = {
        let before = allocations();
        std::thread::sleep(Duration::from_secs(1));
        allocations() - before
    };
    println!("idle: {idle} allocations a second");
    let reads = per_operation("read of 4 KiB", 2000, |i| {
        let answer = client.read(scattered(i), 1);
        assert_eq!(answer.payload[0], (scattered(i) % 256 + 1) as u8);
    });
    let large_writes = per_operation("write of 1 MiB", 64, |i| client.write(i % 16 * 256, &large, false));
    let writes =
        per_operation("write of 4 KiB", 1000, |i| client.write(scattered(i), &block(i as u8), false));
    let wait_for_write_back = || {
        let began = Instant::now();
        loop {
            let (tell, hear) = std::sync::mpsc::channel();
            shard
                .mailbox()
                .send(engine::ShardMessage::Figures(Box::new(move |figures| _ = tell.send(figures.load))));
            if hear.recv_timeout(TIMEOUT).unwrap().journal_used_bytes == 0 {
                return;
            }
            assert!(began.elapsed() < 3 * TIMEOUT, "the journal is not trimmed");
            std::thread::sleep(Duration::from_millis(250));
        }
    };
    let mut write_elsewhere = |i: u32, first: bool| {
        client.chunk = ChunkId(CHUNK.0 + 1 + u64::from(i % CHUNKS));
        client.write(0, &block(i as u8), first);
    };
    // Three rounds of write-back give each chunk its map page, its lists and its deltas.
    for round in 0..3 {
        (0..CHUNKS).for_each(|i| write_elsewhere(i, round == 0));
        wait_for_write_back();
    }
    let scattered_writes =
        per_operation("write of 4 KiB to another chunk, with its write-back", 4 * CHUNKS, |i| {
            write_elsewhere(i, false);
            if i + 1 == 4 * CHUNKS {
                wait_for_write_back();
            }
        });
    shard.shutdown();
    shard.join().unwrap();
    assert!(reads < 0.2, "reads");
    // These blocks all wait for one checkpoint or few, so the pool of buffers still grows during the test.
    assert!(writes < 2.0, "writes of one block");
    // A checkpoint allocates its lists, however many writes it has.
    assert!(scattered_writes < 0.5, "scattered writes");
    assert!(large_writes < 16.0, "writes of 1 MiB, whose 256 checksums take memory of their own");
}

/// Batches of requests on one lane, and how many of them the lane's thread gets through without an allocation. Its timers
/// allocate a little, whatever the load.
fn clean_batches(lane: &client::LaneHandle, volume: &client::Volume, blocks: usize) -> u32 {
    const WARM_UP: u32 = 20;
    let (tell, hear) = std::sync::mpsc::channel();
    let (mut batch, mut clean, mut before) = (0, 0, 0);
    let batches = move |results: &[client::Result<client::Outcome>], next: &mut Vec<client::Request>| {
        count_this_thread();
        assert!(results.iter().all(Result::is_ok), "{results:?}");
        clean += u32::from(batch > WARM_UP && allocations() == before);
        (batch, before) = (batch + 1, allocations());
        if batch > WARM_UP + 100 {
            return tell.send(clean).unwrap();
        }
        for n in 0..4 {
            let (offset, len) = ((n * blocks * BLOCK_BYTES) as u64, blocks * BLOCK_BYTES);
            next.push(match (n as u32 + batch) % 2 {
                0 => client::Request::Read { offset, len },
                _ => client::Request::Write { offset, data: BufMut::zeroed(len).freeze() },
            });
        }
    };
    pstorage_tests::front::run_on(lane, volume, Box::new(batches));
    hear.recv_timeout(6 * TIMEOUT).unwrap()
}

#[test]
fn reads_and_overwrites_on_a_lane_allocate_nothing() {
    let _alone = crate::alone();
    let c = crate::common::Cluster::new("lane-allocations");
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--replicas", "1"]);
    let config = client::setup::load(c.dir.path("etc").as_ref(), "local").unwrap();
    let cluster = client::Cluster::connect(config).unwrap();
    let volume = client::Volume::create(&cluster, "disk", 1 << 20).unwrap();
    // The control node's lane comes last: from then on its thread is counted too.
    for (number, lane) in cluster.lanes(2).unwrap().iter().enumerate().rev() {
        for blocks in [1, 16] {
            let clean = clean_batches(lane, &volume, blocks);
            println!("lane {number}, {blocks} blocks: {clean} of 100 batches without an allocation");
            // An allocation for each request would leave none.
            assert!(clean >= 25, "lane {number}, requests of {blocks} blocks");
        }
    }
    cluster.close().unwrap();
}
