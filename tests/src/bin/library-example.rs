use client::{Buf, Cluster, FrontEnd, Outcome, Queue, Request, Volume, setup};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::sync::mpsc::{Sender, channel};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let name = std::env::args().nth(1).ok_or("name a cluster")?;
    let cluster = Cluster::connect(setup::load(&setup::default_etc(), &name)?)?;

    // A file. With `false`, one that exists is opened.
    let file = cluster.create("/greeting", 0o600, false)?;
    file.write_at(0, Buf::from_slice(b"hello"))?;
    file.write_bytes(5, ", world".into())?;
    assert_eq!(&file.read_at(0, 5)?[..], b"hello");
    assert_eq!(file.read_bytes(7, 100)?, "world");
    println!("mode {:o}, {} bytes in use", file.attr()?.mode & 0o7777, file.usage()?.data_bytes);
    for chunk in file.map()?.chunks {
        println!("{chunk:?}"); // Its number and the servers that have it.
    }
    for change in file.changes(None)?.iter().filter(|change| !change.is_hole) {
        println!("data at {:?}", change.range);
    }
    file.close()?;

    // A thin block device of 1 GiB. `call` waits, and `submit` takes a callback.
    let volume = Volume::create(&cluster, "/disk", 1 << 30)?;
    volume.call(Request::Write { offset: 0, data: Buf::from_slice(&[7; 8192]) })?;
    let (done, results) = channel();
    let discarded = done.clone();
    volume.submit(Request::Zero { offset: 0, len: 4096 }, Box::new(move |result| _ = discarded.send(result)));
    results.recv()??;

    // The shortest path: an event loop on the thread of a lane.
    let reader = Reader { wakeup: UnixDatagram::unbound()?, volume: Some(volume.clone()), done };
    cluster.lanes(2)?[1].host(Box::new(reader));
    assert_eq!(results.recv()??, Outcome::Data(Buf::from_slice(&[0, 7])));
    volume.close()?;
    Ok(cluster.close()?)
}

struct Reader {
    /// A real front end gets its requests here. The lane wakes up when it is readable.
    wakeup: UnixDatagram,
    volume: Option<Volume>,
    done: Sender<client::Result<Outcome>>,
}

impl FrontEnd for Reader {
    fn descriptor(&self) -> RawFd {
        self.wakeup.as_raw_fd()
    }

    /// Is called again and again, until it returns false.
    fn turn(&mut self, queue: &mut Queue<'_>, _is_readable: bool) -> bool {
        if let Some(volume) = self.volume.take() {
            queue.submit(&volume, 1, Request::Read { offset: 4095, len: 2 });
        }
        let Some(completion) = queue.completion() else { return true };
        assert_eq!(completion.tag, 1);
        _ = self.done.send(completion.result);
        false
    }
}
