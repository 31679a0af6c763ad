//! `local demo`: stores a disk image and reads it back, and attaches a volume.

use super::{CLUSTER, Cluster, DISK_DAEMON, Shape, bring_up, program, start_disk_daemon};
use crate::Outcome;
use crate::commands::explain;
use crate::commands::nbd::unix_uri;
use crate::commands::volume::socket_path;
use admin::operations::volumes;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use sha2::{Digest, Sha256};
use shards::text::hex;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use volumed::control::{self, Action, Attached};
use volumed::store::{Endpoint, Options};
use wire::ask;

const VOLUME: &str = "/demo-volume.raw";
const VOLUME_BYTES: u64 = 1 << 30;
const DEMO_BYTES: u64 = 256 << 20;
const PIECE: usize = 1 << 20;

pub fn demo(shape: &Shape, image: Option<&Path>, json: bool) -> Outcome {
    let c = bring_up(shape, json)?;
    let source = match image {
        Some(path) => path.to_path_buf(),
        None => make_image(&c)?,
    };
    let name = "demo.img";
    let target = c.mount_point().join(name);
    let p = c.stat()?.default_policy;
    c.context.say("");
    c.context.say(&format!(
        "Storing {} as {} with replicas {}:{}",
        source.display(),
        target.display(),
        p.normal,
        p.minimum
    ));
    let (stored, write_rate) = store(&source, &target)?;
    c.context.say(&format!("  stored and synced at {write_rate:.0} MB/s, SHA-256 {stored}"));
    let (read, read_rate) = read_back(&target)?;
    c.context.say(&format!("  read back at         {read_rate:.0} MB/s, SHA-256 {read}"));
    if stored != read {
        return Err("the data read back differs from the data written".into());
    }
    let address = attach_volume(&c)?;
    if json {
        let mut facts = c.facts();
        facts["volume"] = json!({ "path": VOLUME, "address": address });
        facts["image"] = json!({
            "path": target.to_string_lossy(), "sha256": stored,
            "write_mb_per_s": write_rate, "read_mb_per_s": read_rate,
        });
        return crate::print_json(&facts);
    }
    crate::print_page("  checksums are equal\n\nPlacement of its chunks:");
    let path = format!("/{name}");
    wait_for_close(&c, &path)?;
    explain::explain(&c.context, &path)?;
    let dir = c.dir.display();
    let program = program();
    let admin = format!("{program} -c {CLUSTER} --etc {dir}/etc");
    println!();
    match address {
        Some(address) => {
            println!("The disk daemon serves the volume {VOLUME} by NBD. A guest gets it with");
            println!("          qemu-system-x86_64 -drive 'format=raw,if=virtio,file={address}' …");
        }
        None => println!(
            "The volume {VOLUME} is not attached, because {dir} is too long for the path of a socket."
        ),
    }
    println!();
    println!("Stop:     {program} local down {dir}      (start again: {program} local up {dir})");
    println!("Next:     store files in {}, and watch the cluster with", c.mount_point().display());
    println!("          {admin} volume info {VOLUME}");
    println!("          {admin} top");
    println!("          {admin} dashboard      (then open the address that it prints)");
    Ok(())
}

/// Starts the disk daemon, and has it serve an empty volume. Returns the volume's URI, or `None` if its socket's path is too long.
fn attach_volume(c: &Cluster) -> Outcome<Option<String>> {
    let dir = c.dir.join(DISK_DAEMON);
    if !dir.exists() {
        fs::DirBuilder::new().mode(0o700).create(&dir).map_err(shards::text::at(&dir))?;
    }
    start_disk_daemon(c)?;
    match volumes::create(&mut c.context.link()?, VOLUME, VOLUME_BYTES) {
        // It was grown since an earlier demo.
        Ok(_) | Err(admin::Error::ExistsWithOtherSize { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    let Ok(socket) = socket_path(&c.dir.join("run/demo.sock")) else { return Ok(None) };
    let address = unix_uri(&VOLUME[1..], &socket);
    let options = Options {
        endpoint: Endpoint::Nbd(socket),
        read_only: false,
        owner: None,
        queues: None,
        shared: false,
        allow_resize: false,
        domain: None,
    };
    let command =
        control::Command { cluster: CLUSTER.into(), path: VOLUME.into(), action: Action::Attach(options) };
    control::ask::<Attached>(&dir, &command)?;
    Ok(Some(address))
}

/// Waits briefly until the mount has released a closed file, which deletes the chunk that it allocated ahead.
fn wait_for_close(c: &Cluster, path: &str) -> Outcome {
    let mut link = c.context.link()?;
    let attr = link.resolve(path)?;
    let needed = attr.size_bytes.div_ceil(attr.chunk_bytes.into());
    for _ in 0..100 {
        if link.ask(ask::FileChunks { file: attr.file })?.total <= needed {
            break;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// A disk image with a real file system if this machine can make one, else with data that doesn't compress.
fn make_image(c: &Cluster) -> Outcome<PathBuf> {
    let path = c.dir.join("logs").join("demo-source.img");
    let fail = shards::text::at(&path);
    if path.exists() {
        return Ok(path);
    }
    let mut file = File::create(&path).map_err(fail)?;
    let mut state = 0x9e37_79b9_7f4a_7c15u64;
    let mut piece = vec![0u8; PIECE];
    for _ in 0..DEMO_BYTES / PIECE as u64 {
        for word in piece.chunks_mut(8) {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            word.copy_from_slice(&state.to_le_bytes());
        }
        file.write_all(&piece).map_err(fail)?;
    }
    drop(file);
    // mke2fs is in Debian's e2fsprogs. The free blocks of its file system keep the data from above.
    let made = Command::new("/sbin/mke2fs")
        .args(["-q", "-F", "-t", "ext4", "-E", "nodiscard"])
        .arg(&path)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    match made {
        Ok(status) if status.success() => {
            c.context.say(&format!("Created an ext4 disk image of {} MiB", DEMO_BYTES >> 20))
        }
        _ => c
            .context
            .say(&format!("Created a raw disk image of {} MiB (mke2fs is not installed)", DEMO_BYTES >> 20)),
    }
    Ok(path)
}

fn bar(total: u64) -> ProgressBar {
    let bar = ProgressBar::new(total);
    let style = ProgressStyle::with_template("  {bar:40} {bytes}/{total_bytes} {bytes_per_sec} {eta}");
    bar.set_style(style.expect("a valid template"));
    bar
}

/// Reads a file with a progress bar. Each piece goes to `take`, at the end an empty one. Returns checksum and MB/s.
fn pass_on(mut from: File, path: &Path, mut take: impl FnMut(&[u8]) -> Outcome) -> Outcome<(String, f64)> {
    let fail = shards::text::at(path);
    let total = from.metadata().map_err(fail)?.len();
    let (bar, mut hash, mut piece, began) = (bar(total), Sha256::new(), vec![0u8; PIECE], Instant::now());
    loop {
        let got = from.read(&mut piece).map_err(fail)?;
        take(&piece[..got])?;
        if got == 0 {
            break;
        }
        hash.update(&piece[..got]);
        bar.inc(got as u64);
    }
    bar.finish_and_clear();
    Ok((hex(&hash.finalize()), total as f64 / 1e6 / began.elapsed().as_secs_f64()))
}

/// Copies and syncs.
fn store(source: &Path, target: &Path) -> Outcome<(String, f64)> {
    let from = File::open(source).map_err(shards::text::at(source))?;
    let mut to = File::create(target).map_err(shards::text::at(target))?;
    pass_on(from, source, |piece| {
        let done = if piece.is_empty() { to.sync_all() } else { to.write_all(piece) };
        done.map_err(shards::text::at(target))
    })
}

fn read_back(target: &Path) -> Outcome<(String, f64)> {
    let file = File::open(target).map_err(shards::text::at(target))?;
    // Drop it from the page cache, so that the chunk servers are asked.
    let _ = nix::fcntl::posix_fadvise(&file, 0, 0, nix::fcntl::PosixFadviseAdvice::POSIX_FADV_DONTNEED);
    pass_on(file, target, |_| Ok(()))
}
