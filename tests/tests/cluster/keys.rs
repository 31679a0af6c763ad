//! Encryption at rest. `encryption.rs` is about the network.

use crate::common::*;
use crate::iscsi::{Gateway, Initiator};
use crate::read_cache::Mount;
use crate::takeover::{crash, survives_crashes, upgrade};
use crate::transfer::{becomes, described, shell, small, write_at};
use crate::volumed::{Daemon, connect};
use crate::{nbd, vhost};
use client::keys::Secrets;
use nix::sys::signal::Signal;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use wire::encryption::{KEY_XATTR, KeyRecord};
use wire::mds_api::{LeaseMode, MdsReply, MdsRequest};

const MIB: u64 = 1 << 20;
const TIMEOUT: Duration = Duration::from_secs(20);
const MARKER: &str = "A tenant's plaintext, 32 bytes. ";

/// Gives the new directory `/t` the new key `t`.
pub fn encrypt(c: &Cluster) {
    shell(c, "mkdir mnt/t && p key create t && p set-attr /t encryption-key=t").ok();
}

pub fn key_file(c: &Cluster) -> PathBuf {
    c.dir.0.join("etc/clusters/local/keys/t.key")
}

fn marked(bytes: usize) -> Vec<u8> {
    MARKER.bytes().cycle().take(bytes).collect()
}

/// The files of servers, caches and logs, and all else outside the mounts and the keys, that hold one of these texts.
fn files_with(c: &Cluster, texts: &[&str]) -> Vec<String> {
    let mut grep = Command::new("grep");
    grep.args(["-rlaF", "-D", "skip", "--exclude-dir=mnt*", "--exclude-dir=keys"]).arg(&c.dir.0);
    texts.iter().for_each(|text| _ = grep.args(["-e", text]));
    String::from_utf8_lossy(&grep.env("LC_ALL", "C").output().unwrap().stdout)
        .lines()
        .map(String::from)
        .collect()
}

/// A closed file keeps its key for a moment.
fn await_no_key(path: &Path) {
    wait_until("the open fails", TIMEOUT, || {
        File::open(path).is_err_and(|why| why.raw_os_error() == Some(libc::ENOKEY))
    });
}

/// The record of a file and its first blocks, as the servers have them.
fn stored(c: &Cluster, path: &str, bytes: usize) -> (KeyRecord, Vec<u8>) {
    let config = client::setup::load(&c.dir.0.join("etc"), "local").unwrap();
    let cluster = client::Cluster::connect_with(config, client::ClientCore::without_keys).unwrap();
    let file = cluster.open(path, LeaseMode::Read).unwrap();
    let Ok(MdsReply::Xattr { value }) =
        cluster.mds_message(MdsRequest::GetXattr { file: file.handle().file, name: KEY_XATTR.into() })
    else {
        panic!("{path} has no record")
    };
    (KeyRecord::decode(&value).unwrap(), file.read_at(0, bytes).unwrap().to_vec())
}

#[test]
fn no_front_end_leaves_plaintext_or_the_key_in_any_file() {
    let c = small("keys-marker");
    encrypt(&c);
    let data = marked(64 << 10);
    write_synced(&c.mnt("t/buffered"), &marked(100_001));
    shell(&c, "for disk in direct nbd vhost daemon; do p volume create /t/$disk 4M; done").ok();
    // The second write of each takes the lane's short path.
    let direct =
        File::options().read(true).write(true).custom_flags(libc::O_DIRECT).open(c.mnt("t/direct")).unwrap();
    (0..2).for_each(|_| direct.write_all_at(&shards::Buf::from_slice(&data), 0).unwrap());
    drop(direct);

    let (etc, socket) = (c.dir.path("etc"), c.dir.path("nbd.sock"));
    let server =
        Running::start("pstorage", &["-c", "local", "--etc", &etc, "nbd", "/t/nbd", "--socket", &socket]);
    wait_until("NBD listens", TIMEOUT, || std::os::unix::net::UnixStream::connect(&socket).is_ok());
    let (mut guest, _) = nbd::Raw::connect(&socket);
    for _ in 0..2 {
        guest.send(1, 0, data.len() as u32, &data);
        assert_eq!(guest.try_reply().unwrap().1, 0);
    }
    drop(guest);
    server.signal("-TERM");

    // The server of the tests serves this path.
    fs::hard_link(c.mnt("t/vhost"), c.mnt("disk")).unwrap();
    let (single, daemon) = (vhost::Server::start(&c, "v", &[]), Daemon::start(&c, "d"));
    for mut guest in [single.connect(), connect(&daemon.attach("t/daemon", "--vhost-user"))] {
        for _ in 0..2 {
            assert_eq!(vhost::write(&mut guest.queues[0], 0, &data[..8192]), 0);
            assert_eq!(vhost::read(&mut guest.queues[0], 4096, 8192), [&data[..4096], &[0; 4096]].concat());
        }
    }

    c.admin(&["set-attr", "/", "encryption-key=t"]);
    let (gateway, port) = (Gateway::start(&c, "g"), free_ports());
    let iqn = gateway.admin(&["create", "-n", "lun", "-s", "4M", "-a", &format!("127.0.0.1:{port}")]);
    gateway.admin(&["start", "--open", "-t", "lun"]);
    let mut initiator = Initiator::login(port, "iqn.2026-11.test:i", iqn.trim(), None).unwrap();
    (0..2).for_each(|_| drop(initiator.write(1, &data).unwrap().ok()));
    assert!(initiator.read(1, data.len()) == data);

    let cached = Mount::new(&c, "mnt-cached", &["-C", &c.dir.path("read.cache"), "-R", "16"]);
    for (name, len) in
        [("buffered", 100_001), ("direct", 64 << 10), ("nbd", 64 << 10), ("vhost", 8192), ("daemon", 8192)]
    {
        for _ in 0..4 {
            shell(&c, &format!("dd if=mnt-cached/t/{name} of=/dev/null iflag=direct bs=64K status=none"))
                .ok();
        }
        assert!(read(&cached.file(&format!("t/{name}")))[..len] == marked(len), "{name}");
    }
    drop(cached);
    shell(&c, "p snapshot create /t s && p snapshot send /t s >stream && p backup-metadata metadata").ok();
    shell(&c, "p report -o report.tar.gz && tar xf report.tar.gz").ok();
    let secret = fs::read_to_string(key_file(&c)).unwrap().lines().last().unwrap().to_string();
    assert_eq!(files_with(&c, &[MARKER, &secret]), [""; 0]);

    // The search does find what is plain.
    c.admin(&["set-attr", "/", "encryption-key=none"]);
    write_synced(&c.mnt("plain"), &data);
    assert!(files_with(&c, &[MARKER]).iter().any(|path| path.contains("/cs1/")));
}

#[test]
fn openssl_decrypts_a_stored_block() {
    let c = small("keys-openssl");
    encrypt(&c);
    let plain = pattern(1, 4);
    write_synced(&c.mnt("t/f"), &plain);
    let (record, blocks) = stored(&c, "/t/f", plain.len());
    let hex = shards::text::hex;
    // Python's ctypes calls the library, because `openssl enc` has no XTS.
    let script = "import ctypes as c, ctypes.util, sys
ssl = c.CDLL(ctypes.util.find_library('crypto') or 'libcrypto.so.3')
ssl.EVP_CIPHER_CTX_new.restype = ssl.EVP_aes_256_xts.restype = c.c_void_p
key, block = bytes.fromhex(sys.argv[1].replace(':', '')), bytes.fromhex(sys.argv[2])
context, out = c.c_void_p(ssl.EVP_CIPHER_CTX_new()), c.create_string_buffer(4096)
assert ssl.EVP_DecryptInit_ex(context, c.c_void_p(ssl.EVP_aes_256_xts()), None, key, (3).to_bytes(16, 'little'))
assert ssl.EVP_DecryptUpdate(context, out, c.byref(c.c_int()), block, 4096)
print(out.raw.hex())";
    let secret = fs::read_to_string(key_file(&c)).unwrap().lines().last().unwrap().to_string();
    let options = format!(
        "-kdfopt digest:SHA256 -kdfopt hexkey:{secret} -kdfopt hexsalt:{}",
        hex(&record.salt.unwrap())
    );
    let key = shell(&c, &format!("openssl kdf -keylen 64 {options} -kdfopt 'info:pstorage data key' HKDF"));
    let decrypted =
        run_command(Command::new("python3").args(["-c", script, key.ok().trim(), &hex(&blocks[3 * 4096..])]));
    assert!(decrypted.ok().trim() == hex(&plain[3 * 4096..]));
}

#[test]
fn a_missing_or_wrong_key_fails_the_open_and_open_files_go_on() {
    let c = small("keys-missing");
    encrypt(&c);
    let (data, key) = (pattern(1, 256), fs::read(key_file(&c)).unwrap());
    ["t/closed", "t/open", "t/guest"].iter().for_each(|name| write_synced(&c.mnt(name), &data));
    let daemon = Daemon::start(&c, "d");
    let socket = daemon.attach("t/guest", "--vhost-user");
    let mut guest = connect(&socket);
    assert!(vhost::read(&mut guest.queues[0], 0, 4096) == data[..4096]);
    let open =
        File::options().read(true).write(true).custom_flags(libc::O_DIRECT).open(c.mnt("t/open")).unwrap();
    let nbd = "p nbd /t/closed --socket s";

    fs::write(key_file(&c), &*Secrets::random().to_text()).unwrap();
    await_no_key(&c.mnt("t/closed"));
    shell(&c, nbd).refused(&["key 't' is the wrong one"]);
    assert_eq!(c.json(&["key", "list"])["keys"][0]["state"], "wrong");
    shell(&c, "p key rotate t").refused(&["copy the newest key"]);
    fs::remove_file(key_file(&c)).unwrap();
    shell(&c, nbd).refused(&["lacks the key 't'", "keys/t.key"]);
    shell(&c, "p key create t").refused(&["has files or directories under a key named 't'"]);
    assert_eq!(File::create(c.mnt("t/new")).unwrap_err().raw_os_error(), Some(libc::ENOKEY));
    assert!(!c.mnt("t/new").exists());
    // A control panel needs no key.
    shell(&c, "p volume create /t/v 1M && p volume resize /t/v 2M && p clone /t/closed /t/clone && p check")
        .ok();

    let mut block = shards::BufMut::zeroed(4096);
    let mut goes_on = |nth: usize| {
        open.read_exact_at(&mut block, 4096 * nth as u64).unwrap();
        assert!(block[..] == data[4096 * nth..][..4096]);
        open.write_all_at(&block, 4096 * nth as u64).unwrap();
    };
    upgrade(&c.mnt(""));
    goes_on(1);
    if survives_crashes() {
        crash(&c.mnt(""), Signal::SIGKILL);
        goes_on(2);
    }
    c.admin(&["snapshot", "create", "/t", "s"]);
    goes_on(3);
    daemon.crash();
    assert_eq!(vhost::write(&mut guest.queues[0], 4096, &data[4096..8192]), 0);
    assert!(vhost::read(&mut guest.queues[0], 0, 8192) == data[..8192]);
    drop(open);

    // The other sources.
    fs::create_dir(c.dir.0.join("credentials")).unwrap();
    fs::write(c.dir.0.join("credentials/pstorage-key-t"), &key).unwrap();
    shell(&c, "export CREDENTIALS_DIRECTORY=$PWD/credentials; p clone --key t /t/closed /t/copy").ok();
    let command = key_file(&c).with_file_name("command");
    fs::write(&command, "#!/bin/sh\nexit 3\n").unwrap();
    fs::set_permissions(&command, PermissionsExt::from_mode(0o700)).unwrap();
    shell(&c, nbd).refused(&["the command", "has failed"]);
    fs::write(&command, format!("#!/bin/sh\ncat {}/pstorage-key-$1\n", c.dir.path("credentials"))).unwrap();
    ["closed", "open", "guest", "clone", "copy"]
        .iter()
        .for_each(|name| assert!(read(&c.mnt("t").join(name)) == data, "{name}"));
}

#[test]
fn nothing_plain_enters_an_encrypted_directory() {
    let c = crate::semantics::small_with_writeback("keys-plain");
    let template = [marked(MIB as usize), vec![0; 6 * MIB as usize], marked(MIB as usize + 512)].concat();
    shell(&c, "mkdir -p mnt/tree mnt/t/sub && echo old >mnt/t/old && echo x >mnt/tree/f && p key create t && p key create u").ok();
    write_synced(&c.mnt("template"), &template);
    shell(&c, "p snapshot create /tree s && p snapshot send /tree s >stream && touch mnt/t/sub/1 mnt/t/sub/2 mnt/t/sub/3").ok();
    shell(&c, "p set-attr /t encryption-key=missing")
        .refused(&["lacks the key 'missing'", "Nothing was changed"]);
    shell(&c, "p set-attr /template encryption-key=t").refused(&["only a directory", "clone --key"]);
    assert!(shell(&c, "p set-attr /t encryption-key=t").ok().contains("stay plain, such as /t/old"));
    assert!(c.admin(&["get-attr", "/t/sub"]).contains("encryption-key=t (inherited)"));
    let key_of = |path: &str| c.json(&["get-attr", path])["encryption-key"].as_str().map(String::from);

    for refused in [
        fs::rename(c.mnt("template"), c.mnt("t/a")),
        fs::rename(c.mnt("tree"), c.mnt("t/sub/a")),
        fs::hard_link(c.mnt("template"), c.mnt("t/a")),
    ] {
        assert_eq!(refused.unwrap_err().raw_os_error(), Some(libc::EXDEV));
    }
    for line in [
        "p clone /template /t/a",
        "p clone /tree@s /t/a",
        "p snapshot receive /t/a <stream",
        "p mirror run /tree --to local --to-path /t/m --once",
    ] {
        shell(&c, line).refused(&["encrypted with the key 't'"]);
    }
    shell(&c, "p clone --key u /template /t/a").refused(&["encrypted with the key 't'"]);
    fs::rename(c.mnt("t/old"), c.mnt("t/sub/old")).unwrap();

    let writer = File::options().write(true).open(c.mnt("template")).unwrap();
    shell(&c, "p clone --key t /template /t/cloned && p clone --key u /t/cloned /other").ok();
    drop(writer);
    shell(&c, "cp mnt/template mnt/t/copied && cp mnt/t/copied mnt/t/again && cp mnt/t/copied mnt/out").ok();
    shell(&c, "cp mnt/template mnt/m && mv mnt/m mnt/t/moved && for n in $(seq 4 40); do echo $n >mnt/t/sub/$n; done").ok();
    for (path, key) in [
        ("t/cloned", "t"),
        ("t/copied", "t"),
        ("t/again", "t"),
        ("t/moved", "t"),
        ("other", "u"),
        ("out", ""),
    ] {
        assert!(read(&c.mnt(path)) == template, "{path}");
        assert_eq!(key_of(&format!("/{path}")).unwrap_or_default(), key, "{path}");
    }
    assert!(c.json(&["snapshot", "create", "/t/cloned", "s"]).is_object() && key_of("/t/sub/40").is_some());
    shell(&c, "p snapshot send /t/cloned s >thin").ok();
    assert!(fs::metadata(c.dir.path("thin")).unwrap().size() < 3 * MIB);
    assert_ne!(
        stored(&c, "/t/copied", 4096).1,
        stored(&c, "/t/again", 4096).1,
        "each file has its own data key"
    );
    assert_eq!(fs::rename(c.mnt("other"), c.mnt("t/other")).unwrap_err().raw_os_error(), Some(libc::EXDEV));
    assert!(
        !shell(
            &c,
            "getfattr -m - mnt/t/cloned; python3 -c 'import os; print(os.listxattr(\"mnt/t/cloned\"))'"
        )
        .text
        .contains(KEY_XATTR)
    );
}

#[test]
fn streams_and_mirrors_need_no_key_and_a_rotation_rewrites_no_data() {
    let (a, b) = (small("keys-a"), small("keys-b"));
    encrypt(&a);
    fs::create_dir(a.mnt("t/vms")).unwrap();
    write_synced(&a.mnt("t/vms/odd"), &marked(70_001));
    write_at(&a.mnt("t/vms/sparse"), 3 * MIB + 5, b"alone");
    shell(
        &a,
        "p clone /t/vms/odd /t/vms/clone && p set-attr /t trash=1d && echo x >mnt/t/gone && rm mnt/t/gone",
    )
    .ok();
    let (old_key, aside) = (fs::read(key_file(&a)).unwrap(), a.dir.0.join("aside"));
    let round = |name: &str, from: &str| {
        fs::rename(key_file(&a), &aside).unwrap();
        let (stream, etc) = (b.dir.path("stream"), b.dir.path("etc"));
        shell(
            &a,
            &format!("p snapshot create /t/vms {name} && p snapshot send /t/vms {name} {from} >{stream}"),
        )
        .ok();
        shell(&a, &format!("p mirror run /t/vms --to local --to-etc {etc} --to-path /copy --once && p mirror verify /t/vms --to-etc {etc}")).ok();
        shell(&b, "p snapshot receive /received <stream").ok();
        assert_eq!(files_with(&b, &[MARKER]), [""; 0]);
        fs::rename(&aside, key_file(&a)).unwrap();
        fs::create_dir_all(key_file(&b).parent().unwrap()).unwrap();
        fs::copy(key_file(&a), key_file(&b)).unwrap();
        ["received", "copy"].iter().for_each(|copy| becomes(&b.mnt(copy), &described(&a.mnt("t/vms"))));
        assert!(read(&b.mnt("copy/odd")).starts_with(MARKER.as_bytes()));
        fs::remove_file(key_file(&b)).unwrap();
    };
    round("one", "");
    await_no_key(&b.mnt("copy/odd"));
    shell(&a, "p snapshot send /t/vms@one/odd | p snapshot receive --to-file out").refused(&["encrypted"]);
    shell(&a, "truncate -s 65999 mnt/t/vms/odd && truncate -s 200000 mnt/t/vms/clone && cp mnt/t/vms/odd mnt/t/vms/n && mv mnt/t/vms/n mnt/t/vms/sparse").ok();
    round("two", "--from one");

    let (before, files) = (stored(&a, "/t/vms/odd", 8192), described(&a.mnt("t/vms")));
    assert_eq!(a.json(&["key", "rotate", "t"])["finished"], true);
    let after = stored(&a, "/t/vms/odd", 8192);
    assert!(before.1 == after.1 && before.0.fingerprint != after.0.fingerprint);
    round("three", "--from two");
    let both = fs::read_to_string(key_file(&a)).unwrap();
    fs::write(key_file(&a), old_key).unwrap();
    await_no_key(&a.mnt("t/vms/.snapshots/one/odd"));
    fs::write(key_file(&a), both.lines().nth(1).unwrap()).unwrap();
    shell(&a, "p trash restore /t/gone && cat mnt/t/gone mnt/t/vms/.snapshots/one/odd >/dev/null && echo new >mnt/t/new").ok();
    becomes(&a.mnt("t/vms"), &files);

    // The copy encrypts its new files once it is promoted.
    b.admin(&["mirror", "promote", "/copy"]);
    assert_eq!(b.json(&["get-attr", "/copy"])["encryption-key"], "t");
    let listed = a.admin(&["key", "destroy", "t"]);
    assert!(
        listed.contains("/t/vms/odd") && listed.contains("Nothing was changed") && key_file(&a).exists(),
        "{listed}"
    );
    a.admin(&["key", "destroy", "t", "--yes"]);
    await_no_key(&a.mnt("t/vms/odd"));
}

#[test]
#[ignore = "prints figures"]
fn what_a_key_costs() {
    const BLOCKS: u64 = 20_000;
    let cipher = client::keys::Cipher::new(client::keys::DataKey::from_bytes(&pattern(1, 1)[..64]).unwrap());
    let (plain, mut times) = (marked(4096), Vec::new());
    for _ in 0..15 {
        let began = std::time::Instant::now();
        for offset in (0..BLOCKS).map(|block| block * 4096) {
            assert!(cipher.decrypt(offset, &cipher.encrypt(offset, &plain))[..] == plain);
        }
        times.push(began.elapsed().as_secs_f64() * 1e6 / (2 * BLOCKS) as f64);
    }
    times.sort_by(f64::total_cmp);
    println!("us to encrypt or decrypt a block: {:.2}, from {:.2} to {:.2}", times[7], times[0], times[14]);
}

#[test]
fn a_rotation_needs_a_source_that_lasts_and_each_command_acts_on_all_sources() {
    let c = small("keys-sources");
    encrypt(&c);
    write_synced(&c.mnt("t/disk"), b"data");
    let run =
        |line: &str| shell(&c, &format!("export PSTORAGE_KEYS=lent; K=etc/clusters/local/keys; {line}"));
    let opens = |copy: &str| _ = run(&format!("p clone --key t /t/disk /t/{copy}")).ok();
    run("mkdir lent && mv $K/t.key vault && cp vault lent/t.key").ok();
    run("p key rotate t").refused(&["until a reboot", "where it is kept"]);
    run("ln -s $PWD/lent/t.key $K/t.key && p key rotate t").refused(&["until a reboot"]);
    run("rm $K/t.key && cmp vault lent/t.key && (printf '%064d\\n' 7; cat vault) >lent/t.key").ok();
    run("p key rotate t").refused(&["nothing was changed", "--kept-elsewhere"]);
    assert!(
        run("cp lent/t.key vault && p key rotate t --kept-elsewhere").ok().contains("outside the cluster")
    );

    // After a reboot the lent copy is the old one again, and must not hide the file or the command.
    run("cp vault $K/t.key && p key rotate t && cmp lent/t.key $K/t.key && cp vault lent/t.key").ok();
    opens("by-file");
    assert!(run("p key list 2>&1").ok().contains("lent/t.key lacks the newest secret"));
    run("mv $K/t.key new && cp vault $K/t.key").ok();
    run("printf '#!/bin/sh\\ncat %s/new' $PWD >$K/t.command && chmod +x $K/t.command").ok();
    opens("by-command");

    let destroyed = run("p key destroy t --yes");
    assert!(destroyed.code == 1 && destroyed.text.contains("still gets the key"), "{}", destroyed.text);
    assert!(!key_file(&c).exists() && !c.dir.0.join("lent/t.key").exists());
}
