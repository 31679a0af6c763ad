//! Puts load on an NBD server with one thread, as cheaply as the loads on a mount and on vhost-user-blk do.

use perf::measure::{Case, Figures, Offsets, Operation, Run};
use shards::{Buf, BufMut, Timestamp};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

const MAX_BLOCK_BYTES: usize = 1 << 20;
const BUFFER_BYTES: usize = 192 << 10;
const REQUEST_MAGIC: u32 = 0x2560_9513;
pub const REPLY_BYTES: usize = 16;

pub struct NbdDisk {
    replies: BufReader<UnixStream>,
    requests: BufWriter<UnixStream>,
    bytes: u64,
    noise: Vec<Buf>,
}

impl NbdDisk {
    pub fn connect(socket: &Path) -> io::Result<NbdDisk> {
        let mut stream = UnixStream::connect(socket)?;
        stream.read_exact(&mut [0; 18])?;
        // Fixed newstyle without zeroes, and NBD_OPT_EXPORT_NAME for the default export.
        stream.write_all(b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\0")?;
        let mut size = [0; 8];
        stream.read_exact(&mut size)?;
        stream.read_exact(&mut [0; 2])?;
        NbdDisk::negotiated(stream, u64::from_be_bytes(size))
    }

    pub fn negotiated(stream: UnixStream, bytes: u64) -> io::Result<NbdDisk> {
        Ok(NbdDisk {
            replies: BufReader::with_capacity(BUFFER_BYTES, stream.try_clone()?),
            requests: BufWriter::with_capacity(BUFFER_BYTES, stream),
            bytes,
            noise: perf::drive::noise_blocks(8, MAX_BLOCK_BYTES),
        })
    }

    fn submit(&mut self, slot: usize, is_write: bool, offset: u64, len: usize) -> io::Result<()> {
        self.requests.write_all([REQUEST_MAGIC, is_write.into()].map(u32::to_be_bytes).as_flattened())?;
        self.requests.write_all([slot as u64, offset].map(u64::to_be_bytes).as_flattened())?;
        self.requests.write_all(&(len as u32).to_be_bytes())?;
        self.requests.write_all(&self.noise[slot % self.noise.len()][..if is_write { len } else { 0 }])
    }

    /// Reads a reply and its data, and returns its slot. Requests are sent before it waits.
    fn completed(&mut self, data: &mut [u8]) -> io::Result<usize> {
        if self.replies.buffer().len() < REPLY_BYTES + data.len() {
            self.requests.flush()?;
        }
        // Large data is received in place, as by qemu and the kernel. The buffer would copy it a second time.
        let is_in_place = data.len() > BUFFER_BYTES && self.replies.buffer().is_empty();
        let replies: &mut dyn Read = if is_in_place { self.replies.get_mut() } else { &mut self.replies };
        let mut reply = [0; REPLY_BYTES];
        replies.read_exact(&mut reply)?;
        let reply = u128::from_be_bytes(reply);
        match (reply >> 64) as i32 {
            0 => replies.read_exact(data).map(|()| reply as u64 as usize),
            errno => Err(io::Error::from_raw_os_error(errno)),
        }
    }

    /// Writes every block once.
    pub fn fill(&mut self) -> io::Result<()> {
        (0..self.bytes).step_by(MAX_BLOCK_BYTES).enumerate().try_for_each(|(slot, offset)| {
            self.submit(slot, true, offset, MAX_BLOCK_BYTES.min((self.bytes - offset) as usize))?;
            self.completed(&mut []).map(drop)
        })
    }

    pub fn run(&mut self, case: Case, time: Duration) -> io::Result<Figures> {
        let began = Instant::now();
        let now = || Timestamp(began.elapsed().as_nanos() as u64);
        let (mut run, mut offsets) = (Run::new(case, now(), time), Offsets::new(case, self.bytes));
        let is_write = case.operation == Operation::Write;
        // Aligned, as the buffers of guests and of the other loads are.
        let mut data = BufMut::zeroed(if is_write { 0 } else { case.block_bytes });
        let mut start = |disk: &mut NbdDisk, run: &mut Run, slot| match run.start(slot, now()) {
            true => disk.submit(slot, is_write, offsets.take(), case.block_bytes),
            false => Ok(()),
        };
        (0..case.depth).try_for_each(|slot| start(self, &mut run, slot))?;
        while !run.is_over() {
            let slot = self.completed(&mut data)?;
            run.complete(slot, now());
            start(self, &mut run, slot)?;
        }
        Ok(run.figures())
    }
}
