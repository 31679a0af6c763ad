//! Buckets that behave in other ways than MinIO over HTTP: a mock, and MinIO over HTTPS.

use super::bad_days::with_disks;
use super::*;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::sync::Mutex;
use std::time::Instant;

/// The status with any headers, and the body.
type Reply = (String, Vec<u8>);
/// It gets the head of each request, and may answer in the bucket's place.
type Quirk = Arc<dyn Fn(&str) -> Option<Reply> + Send + Sync>;

fn refusal(status: &str, code: &str) -> Reply {
    (status.into(), format!("<Error><Code>{code}</Code></Error>").into())
}

/// It finds a key behind `site/` in any address, and checks no signature.
#[derive(Default)]
struct Mock {
    url: String,
    objects: Mutex<BTreeMap<String, Vec<u8>>>,
    quirk: Mutex<Option<Quirk>>,
    sent_bytes: AtomicU64,
}

impl Mock {
    fn start() -> Arc<Mock> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mock =
            Arc::new(Mock { url: format!("http://{}", listener.local_addr().unwrap()), ..Mock::default() });
        let serving = mock.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let mock = serving.clone();
                std::thread::spawn(move || mock.serve(&client));
            }
        });
        mock
    }

    fn behave(&self, quirk: impl Fn(&str) -> Option<Reply> + Send + Sync + 'static) {
        *self.quirk.lock().unwrap() = Some(Arc::new(quirk));
    }

    fn serve(&self, mut client: &TcpStream) -> std::io::Result<()> {
        client.set_nodelay(true)?;
        let mut reader = BufReader::new(client);
        loop {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                if reader.read_line(&mut head)? == 0 {
                    return Ok(());
                }
            }
            let mut body =
                vec![0; behind(&head, "content-length: ").map_or(0, |bytes| bytes.parse().unwrap())];
            reader.read_exact(&mut body)?;
            let quirk = self.quirk.lock().unwrap().clone();
            let (status, body) =
                quirk.and_then(|quirk| quirk(&head)).unwrap_or_else(|| self.answer(&head, body));
            self.sent_bytes.fetch_add(body.len() as u64, SeqCst);
            client.write_all(
                &[format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n", body.len()).into(), body]
                    .concat(),
            )?;
        }
    }

    fn answer(&self, head: &str, body: Vec<u8>) -> Reply {
        let head = head.replace("%2F", "/");
        let key = behind(&head, "site/").unwrap();
        let mut objects = self.objects.lock().unwrap();
        let mut reply = Vec::new();
        if head.starts_with("PUT") {
            objects.insert(key.into(), body);
        } else if head.starts_with("DELETE") {
            objects.remove(key);
        } else if head.contains("list-type") {
            reply.extend(b"<ListBucketResult xmlns='http://s3.amazonaws.com/doc/2006-03-01/'>");
            for (name, bytes) in objects.iter().filter(|(name, _)| name.starts_with(key)) {
                let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
                write!(
                    reply,
                    "<Contents><Key>site/{name}</Key><Size>{}</Size>{time}</Contents>",
                    bytes.len()
                )
                .unwrap();
            }
            reply.extend(b"</ListBucketResult>");
        } else {
            let Some(object) = objects.get(key) else { return refusal("404 Not Found", "NoSuchKey") };
            if let Some((first, last)) =
                behind(&head, "range: bytes=").and_then(|range| range.split_once('-'))
            {
                return ("206 Partial".into(), object[first.parse().unwrap()..=last.parse().unwrap()].into());
            }
            reply.clone_from(object);
        }
        ("200 OK".into(), reply)
    }

    fn run(&self, c: &Cluster, words: &str) -> Ended {
        run_command(&mut command(c, &self.url, words))
    }
}

fn behind<'a>(head: &'a str, start: &str) -> Option<&'a str> {
    head.split_once(start)?.1.split(['?', '&', ' ', '\r']).next()
}

fn reads_data(head: &str) -> bool {
    head.starts_with("GET") && head.contains("/packs/")
}

/// `R` stands for the repository.
fn command(c: &Cluster, endpoint: &str, words: &str) -> Command {
    let mut command = without_cluster(c, &words.replace(" R", " s3://bucket/site"));
    command.args(["-c", "local"]).env("AWS_ENDPOINT_URL", endpoint);
    command.envs([("AWS_ACCESS_KEY_ID", "tester"), ("AWS_SECRET_ACCESS_KEY", "a-test-password")]);
    command
}

#[test]
fn a_backup_gets_along_with_the_ways_of_other_servers() {
    let c = with_disks("backups-quirks", &["a"]);
    let mock = Mock::start();
    mock.behave(|head| head.contains("if-none-match").then(|| refusal("400 Bad", "NotImplemented")));
    mock.run(&c, "create /vms --to R").ok();

    mock.behave(|head| {
        Some(refusal(&format!("307 Moved\r\nlocation: /new/{}", behind(head, " /bucket/")?), ""))
    });
    mock.run(&c, "create /vms --to R").ok();
    mock.behave(|head| Some(refusal(&format!("307 Moved\r\nlocation: /{}", behind(head, " /")?), "")));
    mock.run(&c, "list R").refused(&["307", "AWS_ENDPOINT_URL"]);
    mock.behave(|head| {
        (!head.contains("eu-9")).then(|| refusal("301 Moved\r\nx-amz-bucket-region: eu-9", ""))
    });
    assert!(mock.run(&c, "list R").ok().contains("AWS_REGION=eu-9"));
    let late = "403 Forbidden\r\ndate: Sat, 01 Jan 2000 00:00:10 GMT";
    mock.behave(|head| (!head.contains("Date=20000101")).then(|| refusal(late, "AccessDenied")));
    assert!(mock.run(&c, "list R").ok().contains("clocks"));

    let first = Mutex::new(None);
    mock.behave(move |_| match &mut *first.lock().unwrap() {
        first @ None => {
            *first = Some(Instant::now());
            Some(refusal("429 Slow\r\nretry-after: 1", "SlowDown"))
        }
        Some(at) => (at.elapsed() < Duration::from_secs(1)).then(|| refusal("403 Forbidden", "TooSoon")),
    });
    mock.run(&c, "list R").ok();

    // The mock is the proxy too, so nothing resolves the host's name.
    mock.behave(|head| {
        (!head.contains(" http://bucket.localhost/")).then(|| refusal("404 No", "NoSuchBucket"))
    });
    let mut proxied = command(&c, "http://localhost", "list R");
    run_command(proxied.env("http_proxy", &mock.url)).refused(&["AWS_S3_ADDRESSING_STYLE"]);
    run_command(proxied.env("AWS_S3_ADDRESSING_STYLE", "virtual")).ok();
    mock.behave(|head| head.contains(" http://").then(|| refusal("403 Forbidden", "Proxied")));
    run_command(command(&c, &mock.url, "list R").env("HTTPS_PROXY", &mock.url)).ok();
    run_command(command(&c, &mock.url, "list R").env("HTTP_PROXY", &mock.url).env("NO_PROXY", "127.0.0.0/8"))
        .ok();

    mock.behave(|head| reads_data(head).then(|| refusal("403 Forbidden", "InvalidObjectState")));
    write_at(&c.mnt("vms/a"), 0, b"changed");
    assert!(
        json_of(&mock.run(&c, "create /vms --to R --json"))["uploaded_bytes"].as_u64() < Some(2 * EXTENT)
    );
    mock.run(&c, "prune R --keep-last 1").ok();
    mock.run(&c, "verify R").refused(&["archive class"]);
    mock.run(&c, "restore R --to-file out").refused(&["archive class", "--skip-unreadable"]);
    mock.run(&c, "restore R --to-file zeros --skip-unreadable").refused(&["bytes 0 to 1048576 are lost"]);
    mock.behave(|_| None);
    mock.run(&c, "restore R --to-file out").ok();
    shell(&c, "diff -r out mnt/vms").ok();
}

#[test]
fn a_restore_has_many_requests_in_flight_waits_resumes_and_cleans_up() {
    let c = with_disks("backups-outage", &[]);
    c.admin(&["set-config", "mds.lease.timeout=4000"]);
    let mock = Mock::start();
    let packs = || -> Vec<String> {
        mock.objects.lock().unwrap().keys().filter(|name| name.starts_with("packs")).cloned().collect()
    };
    let mut earlier = Vec::new();
    for disk in 0..4 {
        earlier = packs();
        write_synced(&c.mnt(&format!("vms/{disk}")), &noise(MIB));
        mock.run(&c, "create /vms --to R").ok();
    }
    // The bucket is down until all four packs have been asked for, and a little longer.
    let asked = Arc::new(Mutex::new(std::collections::BTreeSet::new()));
    mock.behave(move |head| {
        let mut asked = asked.lock().unwrap();
        let is_new = asked.insert(behind(head, "/packs/")?.to_string());
        (is_new || asked.len() < 4).then(|| refusal("503 Down", "SlowDown"))
    });
    mock.run(&c, "restore R --to-file waited --timeout 20").ok();

    let last = packs().into_iter().find(|name| !earlier.contains(name)).unwrap();
    let refusals = Arc::new(AtomicU64::new(0));
    for (to, out) in [("--to-file out", "out"), ("--to /out", "mnt/out")] {
        let last = last.clone();
        let count = refusals.clone();
        mock.behave(move |head| {
            head.contains(&last).then(|| refusal("503 Down", &count.fetch_add(1, SeqCst).to_string()))
        });
        mock.run(&c, &format!("restore R {to}-touched --timeout 1")).refused(&["the same command goes on"]);
        let touch = "rm 0 && truncate -s 9 1 && echo x | dd of=2 conv=notrunc,fsync";
        shell(&c, &format!("cd $(dirname {out})/.restore-*/tree && {touch}")).ok();
        mock.run(&c, &format!("restore R {to}-given-up --timeout 1")).refused(&["503", "--discard"]);
        mock.run(&c, &format!("restore R {to}-given-up --discard")).ok();
        mock.run(&c, &format!("restore R {to} --timeout 1")).refused(&["the same command goes on"]);
        refusals.store(0, SeqCst);
        let killed = Running(
            command(&c, &mock.url, &format!("restore R {to}")).stderr(Stdio::null()).spawn().unwrap(),
        );
        wait_until("the restore waits", TIMEOUT, || refusals.load(SeqCst) > 0);
        mock.run(&c, &format!("restore R {to}")).refused(&["another restore"]);
        drop(killed);

        mock.behave(|_| None);
        mock.sent_bytes.store(0, SeqCst);
        mock.run(&c, &format!("restore R {to}")).ok();
        assert!(mock.sent_bytes.load(SeqCst) < MIB + EXTENT);
        mock.run(&c, &format!("restore R {to}-touched")).ok();
        shell(&c, &format!("diff -r mnt/vms {out}-touched")).ok();
        shell(&c, &format!("diff -r mnt/vms {out} && ! ls -a {out}/.. | grep restore-")).ok();
    }
    assert!(mock.objects.lock().unwrap().keys().all(|name| !name.starts_with("pins")));
}

#[test]
#[ignore = "starts MinIO four times"]
fn backups_reach_minio_over_https() {
    let Ok(programs) = pstorage_tests::conda::install("minio-server").inspect_err(|why| skipped(why)) else {
        return;
    };
    let c = with_disks("backups-https", &[]);
    let request = "openssl req -x509 -newkey rsa:2048 -nodes -days 2";
    shell(&c, &format!("mkdir -p certs minio/bucket && {request} -subj /CN=ca -keyout ca.key -out ca.crt"))
        .ok();
    shell(&c, &format!("{request} -subj /CN=127.0.0.1 -keyout other.key -out other.crt")).ok();
    let signed =
        "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE -CA ca.crt -CAkey ca.key";
    for (options, trusted, is_valid) in [
        ("", "certs/public.crt", true),
        ("-addext subjectAltName=IP:127.0.0.1", "certs/public.crt", true),
        ("-addext subjectAltName=DNS:other.test", "certs/public.crt", false),
        (signed, "ca.crt", true),
    ] {
        shell(
            &c,
            &format!(
                "{request} -subj /CN=127.0.0.1 -keyout certs/private.key -out certs/public.crt {options}"
            ),
        )
        .ok();
        let pem = fs::read_to_string(c.dir.path(trusted)).unwrap();
        fs::write(c.dir.path("bundle"), format!("\u{feff}{}", pem.replace('\n', "\r\n"))).unwrap();
        let (_server, port) = start_minio(&c, &programs);
        let run = |words, bundle| {
            run_command(command(&c, &format!("https://127.0.0.1:{port}"), words).env("AWS_CA_BUNDLE", bundle))
        };
        run("list R", "other.crt").refused(&["certificate", "AWS_CA_BUNDLE"]);
        if is_valid {
            write_synced(&c.mnt("vms/a"), &noise(8 * MIB));
            run("create /vms --to R/ä+ö", "bundle").ok();
            run("restore R/ä+ö --to-file out", "bundle").ok();
            shell(&c, "diff -r out mnt/vms && rm -r out").ok();
        } else {
            run("list R", "bundle").refused(&["other.test", "AWS_ENDPOINT_URL"]);
        }
    }
}

#[test]
#[ignore = "a measurement"]
fn a_restore_after_60_nights() {
    const EXTENTS: u64 = 1024;
    let c = with_disks("backups-nights", &[]);
    let mock = Mock::start();
    let disks = ["a", "b", "c", "d"].map(|name| c.mnt(&format!("vms/{name}")));
    disks.iter().for_each(|disk| write_synced(disk, &noise(EXTENTS * EXTENT)));
    let mut rng = shards::sim::Rng::new(1);
    for _night in 0..60 {
        for disk in &disks {
            (0..EXTENTS / 100).for_each(|_| write_at(disk, rng.below(EXTENTS) * EXTENT, &noise(4096)));
        }
        mock.run(&c, "create /vms --to R").ok();
    }
    static REQUESTS: AtomicU64 = AtomicU64::new(0);
    mock.behave(|_| {
        REQUESTS.fetch_add(1, SeqCst);
        std::thread::sleep(Duration::from_millis(30));
        None
    });
    for _ in 0..3 {
        let began = Instant::now();
        mock.run(&c, "restore R --to-file out").ok();
        eprintln!("{:.2?}, {} requests", began.elapsed(), REQUESTS.swap(0, SeqCst));
        shell(&c, "diff -r out mnt/vms && rm -r out").ok();
    }
}
