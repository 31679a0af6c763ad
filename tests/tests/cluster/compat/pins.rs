//! Programs keep working: all that `tests/fixtures/*/pins.txt` lists is still there. A pin is one fact that scripts rely
//! on, such as a flag, an exit code, a key of JSON or XML, a metric or a route. Wording is never pinned.

use super::site::{SERVERS, Site, isolated};
use super::{fixtures, level_7, programs_from};
use crate::common::{pattern, programs, read, run_command, write_synced};
use regex::Regex;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

type Pins = BTreeSet<String>;

const PINS: &str = "pins.txt";
const PROGRAMS: [&str; 10] = [
    "pstorage",
    "pstorage-mdsd",
    "pstorage-csd",
    "pstorage-mount",
    "pstorage-volumed",
    "pstorage-iscsid",
    "pstorage-iscsi",
    "pstorage-license",
    "pstorage-hwflush-check",
    "pcs-bench",
];
const MOUNT_METRICS: &str = "127.0.0.1:9610";
const API: &str = "127.0.0.1:9531";
const DASHBOARD: &str = "127.0.0.1:9530";
/// Some figures appear only after a client's second report.
const FIGURES_WITHIN: Duration = Duration::from_secs(60);

fn pins() -> Pins {
    let dirs = fs::read_dir(fixtures()).expect("tests/fixtures").map(|entry| entry.expect("an entry").path());
    let text: String = dirs.filter_map(|dir| fs::read_to_string(dir.join(PINS)).ok()).collect();
    assert!(text.lines().count() > 1000, "the pins of the last release are there");
    text.lines().map(String::from).collect()
}

fn is_of_command_line(pin: &str) -> bool {
    pin.starts_with("usage ")
}

fn assert_kept<'a>(pins: impl Iterator<Item = &'a String>, found: &Pins) {
    let lost: Vec<&str> = pins.filter(|pin| !found.contains(*pin)).map(String::as_str).collect();
    assert!(lost.is_empty(), "a release had these, and programs may rely on them:\n{}", lost.join("\n"));
}

#[test]
fn commands_and_flags_of_the_last_release_are_there() {
    let programs = programs_from("PSTORAGE_PROGRAMS").unwrap_or_else(programs);
    let pins: Pins = pins().into_iter().filter(|pin| is_of_command_line(pin)).collect();
    let commands = pins.iter().filter_map(|pin| pin.strip_prefix("usage ")?.strip_suffix(": exists"));
    let mut found = Pins::new();
    commands.for_each(|command| drop(observe_usage(&programs, command, &mut found)));
    assert_kept(pins.iter(), &found);
}

#[test]
fn answers_metrics_and_routes_of_the_last_release_are_there() {
    let programs = programs_from("PSTORAGE_PROGRAMS").unwrap_or_else(programs);
    let pins: Pins = pins().into_iter().filter(|pin| !is_of_command_line(pin)).collect();
    isolated(|| {
        let (mut site, mut found) = start(&programs);
        observe_changes(&mut site, &mut found);
        let began = Instant::now();
        while !pins.is_subset(&found) && began.elapsed() < FIGURES_WITHIN {
            observe_figures(&site, &mut found);
        }
        assert_kept(pins.iter(), &found);
    });
}

#[test]
#[ignore = "generates the pins of a release: tests/fixtures/README.md"]
fn generate() {
    let dir = fixtures().join(std::env::var("PSTORAGE_FIXTURE").expect("PSTORAGE_FIXTURE names the release"));
    assert!(!dir.join(PINS).exists(), "{} has pins, and those of a release never change", dir.display());
    let programs = programs_from("PSTORAGE_PROGRAMS").unwrap_or_else(programs);
    isolated(|| {
        let (mut site, mut found) = start(&programs);
        observe_changes(&mut site, &mut found);
        // Only what is there every time is a promise.
        std::thread::sleep(Duration::from_secs(5));
        let samples = [(); 3].map(|()| {
            let mut figures = Pins::new();
            observe_figures(&site, &mut figures);
            figures
        });
        found.extend(
            samples[0].iter().filter(|pin| samples.iter().all(|sample| sample.contains(*pin))).cloned(),
        );
        let mut commands: Vec<String> = PROGRAMS.map(String::from).into();
        while let Some(command) = commands.pop() {
            commands.extend(observe_usage(&programs, &command, &mut found));
        }
        let lines = found.iter().filter(|pin| is_worth_pinning(pin, &found)).map(|pin| format!("{pin}\n"));
        fs::create_dir_all(&dir).expect("a directory");
        fs::write(dir.join(PINS), lines.collect::<String>()).expect("written");
    });
}

/// Leaves out what another pin implies, and the elements of lists that are empty on some machines or at some moments.
fn is_worth_pinning(pin: &str, all: &Pins) -> bool {
    let has_type = |path: &str| {
        ["object", "array", "boolean", "number", "string"]
            .iter()
            .any(|kind| all.contains(&format!("{path} {kind}")))
    };
    let optional = [
        ".also[]",
        ".wrong[]",
        ".next[]",
        ".why[]",
        ": .findings[]",
        ".todo string",
        "metric mount: pstorage_volume_",
    ];
    !pin.strip_suffix(" any").is_some_and(has_type) && !optional.iter().any(|part| pin.contains(part))
}

// ---- The command line ----

/// Notes the flags of a command such as `pstorage local up`, from its help. Returns its subcommands.
fn observe_usage(programs: &Path, command: &str, found: &mut Pins) -> Vec<String> {
    static FLAG: std::sync::LazyLock<Regex> = std::sync::LazyLock::new(|| {
        Regex::new(r"(?m)^ {2,6}(?:(-\w)(?:, )?)?(--[\w-]+)?(?:\.\.\.)?( <)?").expect("an expression")
    });
    let mut words = command.split(' ');
    let mut help = Command::new(programs.join(words.next().expect("a program")));
    let help = run_command(
        help.args(words).arg(crate::every_command::word_for_all_help(command)).env("COLUMNS", "10000"),
    );
    if help.code != 0 {
        return Vec::new();
    }
    let mut note = |fact: &str| found.insert(format!("usage {command}: {fact}"));
    note("exists");
    for line in FLAG.captures_iter(&help.text) {
        for flag in [line.get(1), line.get(2)].into_iter().flatten() {
            note(&format!("{}{}", flag.as_str(), if line.get(3).is_some() { " VALUE" } else { "" }));
        }
    }
    for variable in help.text.split("[env: ").skip(1) {
        note(&format!("env {}", variable.split(['=', ']']).next().expect("a name")));
    }
    crate::every_command::subcommands(&help.text).map(|name| format!("{command} {name}")).collect()
}

// ---- Answers of a cluster ----

fn start(programs: &Path) -> (Site, Pins) {
    let mut site = Site::create("pins", programs);
    let options =
        format!("-C {} -R 4 -o metrics={MOUNT_METRICS},{MOUNT_OPTIONS}", site.path("ssd/mount.cache"));
    let mount = site.mount("mnt", &options);
    write_synced(&mount.join("file"), &pattern(1, 64));
    assert!(read(&mount.join("file")) == pattern(1, 64));
    site.spawn("dashboard", "pstorage", &format!("{} dashboard -T 500", site.cluster_arguments()));
    site.spawn("api", "pstorage", &format!("{} api", site.cluster_arguments()));
    site.start_gateway();
    level_7::start_daemon(&mut site);
    site.wait("the servers have reported their drives", |site| {
        site.stat()["cs"].as_array().is_some_and(|all| all.iter().all(|cs| cs["drive"].is_object()))
    });
    (site, Pins::new())
}

/// Options of releases that a mount must accept. Of two that contradict each other, the last one counts.
const MOUNT_OPTIONS: &str = "rw,nodev,nosuid,noexec,noatime,relatime,async,allow_other,nonempty,timeout=120,slow=5000,\
                             loglevel=info,defaults,auto,noauto,nouser,nofail,_netdev,x-systemd.automount,nodiratime,\
                             subdir=/,open_wait=30,lanes=1";

/// Commands that run once, in this order, in the site's directory. `pstorage` and `pstorage-iscsi` get the cluster's name and
/// `--json`. A line that begins with `?` has an exit code that depends on the machine.
const CHANGES: &str = "
    pstorage get-attr /file
    pstorage get-attr /
    pstorage get-attr /missing
    pstorage set-attr /file replicas=3:2 tier=0
    pstorage set-attr -n -R / replicas=2
    pstorage set-attr /file replicas=x
    pstorage clone /file /clone
    pstorage clone /file /clone-of-nothing/file
    pstorage revoke /file
    pstorage explain /file
    pstorage explain 1
    pstorage explain CS#1
    pstorage explain CS#99
    pstorage trace /file
    pstorage trace /file --write --count 3
    pstorage trace --slow
    pstorage check
    pstorage check --repair
    pstorage get-config
    pstorage get-config -v
    pstorage get-config no.such.key
    pstorage set-config mds.repl.max_rate=100 mds.lease.timeout=60000
    pstorage set-config no.such.key=1
    pstorage get-event
    pstorage list-services
    pstorage list-services -C
    pstorage list-nodes
    pstorage deauth-node -n 99
    pstorage passwd --password-file password
    pstorage rotate-key
    pstorage rotate-key --cancel
    pstorage view-license
    pstorage load-license -f password
    pstorage load-license -f license.txt
    pstorage update-license -f license.txt
    pstorage view-license
    pstorage stat-license
    pstorage discover pcs1
    pstorage discover
    ?pstorage doctor
    pstorage report -o report.tar.gz
    pstorage rm-mds -n 3
    pstorage rm-mds 99
    pstorage rm-cs --dry-run 3
    pstorage make-cs -r cs4 -a 127.0.0.1 --shards 1 --capacity 256M --journal-size 4M
    pstorage make-cs -r cs4
    pstorage configure-cs -r cs4
    pstorage configure-cs -r cs4 --journal ssd --cache ssd --cache-size 4M
    pstorage rm-cs --dry-run 4
    pstorage rm-cs --wait 4
    pstorage add-mds -a 127.0.0.1:2540 -r mds4
    pstorage rm-mds 4
    pstorage local up local --mds 1 --cs 1 --shards 1 --capacity 1G --journal-size 4M
    pstorage local status local
    pstorage local down local
    pstorage local status missing
    pstorage completion bash
    pstorage no-such-command
    pstorage stat --no-such-flag
    pstorage --version
    pstorage-iscsi create -n vm1 -s 2M -a 127.0.0.1:3260
    pstorage-iscsi create -n vm1 -s 2M -a 127.0.0.1:3260
    pstorage-iscsi set -t vm1 -u guest --initiator iqn.2026-12.test:guest
    pstorage-iscsi lun-add -t vm1 -s 1M
    pstorage-iscsi lun-grow -t vm1 -l 1 -s 2M
    pstorage-iscsi lun-list -t vm1
    pstorage-iscsi lun-del -t vm1 -l 1 -y
    pstorage-iscsi snapshot-create -t vm1 -n first
    pstorage-iscsi snapshot-list -t vm1
    pstorage-iscsi snapshot-switch -t vm1 -n first
    pstorage-iscsi snapshot-delete -t vm1 -n first
    pstorage-iscsi start -t vm1
    pstorage-iscsi list
    pstorage-iscsi list -t vm1
    pstorage-iscsi state
    pstorage-iscsi account-list
    pstorage-iscsi stop -t vm1
    pstorage-iscsi delete -t vm1 -y
    pstorage-iscsi account-delete -u guest
    pstorage-iscsi start -t missing
    pstorage-iscsi no-such-command
    pstorage-license show license.txt
    pstorage-license show password
    pstorage-license no-such-command
    pstorage-mdsd -r missing --etc etc
    pstorage-mdsd --no-such-flag
    pstorage-csd -r missing --etc etc
    pstorage-csd --no-such-flag
    pstorage-mount -c pcs1 --etc etc -l logs/refused.log missing
    pstorage-mount -c pcs1 --etc etc -l logs/refused.log -o no-such-option ssd
    pstorage-mount --no-such-flag
    pstorage-iscsid --no-such-flag
    pstorage-hwflush-check --no-such-flag
";

/// The same for the commands that release 0.6 adds. `/tenant` holds `disk`, and its trash `removed`.
const CHANGES_OF_0_6: &str = "
    pstorage upgrade
    pstorage upgrade --finalize
    ?pstorage health
    pstorage health --ignore NO_SUCH_CODE
    pstorage set-attr /tenant quota=1G iops-limit=5000 iops-burst=9000 bandwidth-limit=100M bandwidth-burst=200M
    pstorage set-attr /tenant quota=0
    pstorage get-attr /tenant
    pstorage get-attr /tenant/disk
    pstorage snapshot create /tenant one
    pstorage snapshot create /tenant one
    pstorage trash list /tenant
    pstorage trash restore /tenant/removed
    pstorage trash restore /tenant/missing
    pstorage trash empty /tenant --older-than 1d --yes
    pstorage snapshot create /tenant two
    pstorage snapshot list /tenant
    pstorage snapshot list /tenant --no-space
    pstorage snapshot diff /tenant one two
    pstorage snapshot diff /tenant/disk one two
    pstorage snapshot send /tenant missing
    pstorage snapshot receive /received
    pstorage snapshot rollback /tenant one --yes
    pstorage snapshot delete /tenant two --yes
    pstorage snapshot delete /tenant missing --yes
    pstorage mirror run /tenant --to pcs1 --to-path /mirrored --once
    pstorage mirror status
    pstorage mirror promote /mirrored --force
    pstorage mirror promote /mirrored
    pstorage mirror demote /mirrored --discard
    pstorage mirror forget /mirrored
    pstorage mirror forget /tenant
    pstorage mirror forget /tenant
    pstorage set-attr /cold encoding=2+1
    pstorage encode /cold --wait
    pstorage get-attr /cold
    pstorage explain /cold
    pstorage make-token --role client --path /tenant --read-only --expires 1h --uses 1
    pstorage list-tokens
    pstorage revoke-token 00000000
    pstorage show-role
    pstorage set-role 99 --role client
    pstorage maintenance list
    pstorage maintenance start no-such-host
    pstorage maintenance start 127.0.0.1 --dry-run
    pstorage maintenance start 127.0.0.1 --dry-run --force
    pstorage backup-metadata backup
    pstorage recovery
    pstorage recover-mds -r missing
    pstorage restore-metadata password -r restored -a 127.0.0.1:2550
    pstorage vhost-user-blk /missing --socket vhost.sock
    pstorage nbd /missing --socket nbd.sock
    pstorage-mount --upgrade ssd
";

/// The same for release 0.7. `/keyed` is an empty directory.
const CHANGES_OF_0_7: &str = "
    pstorage key create one
    pstorage key create one
    pstorage set-attr /keyed encryption-key=one
    pstorage volume create /keyed/disk 2M
    pstorage volume create /keyed/disk 2M
    pstorage volume create /keyed/disk 1M
    pstorage volume resize /keyed/disk 4M
    pstorage volume resize /keyed/disk 1M
    pstorage clone --key one /file /keyed/copy
    pstorage clone /file /keyed/plain
    pstorage get-attr /keyed/disk
    pstorage key list
    pstorage key rotate one
    pstorage key rotate missing
    pstorage key destroy one
    pstorage backup create /keyed --to repository --key-file password
    pstorage backup list repository --key-file password
    pstorage backup list repository --key-file license.txt
    pstorage backup verify repository --key-file password
    pstorage backup restore repository --key-file password --to /keyed/restored
    pstorage backup restore repository missing --key-file password --to /none
    pstorage backup prune repository --key-file password --keep-last 1 --yes
    pstorage volume attach /keyed/disk --nbd disk.sock --daemon volumed
    pstorage volume attach /missing --nbd missing.sock --daemon volumed
    pstorage volume list /keyed
    pstorage volume delete /keyed/disk --yes
    pstorage volume detach /keyed/disk --daemon volumed
    pstorage volume delete /keyed/restored/disk --yes
    pstorage volume attach /keyed/disk --vhost-user disk.sock --daemon volumed
    pstorage mirror run /keyed/restored --to pcs1 --to-path /keyed/mirrored --once
    pstorage mirror verify /keyed/restored
    pstorage list-drives
    pstorage what-if --lose 1
    pstorage what-if --lose no-such-host
    pstorage what-if --add 2x1T
    pstorage salvage /file
    pstorage salvage /missing
    pstorage marks
    pstorage accept /file
    pstorage join no-token --dry-run
    pstorage add-disk no-such-device --dry-run
    pstorage-volumed --no-such-flag
";

/// The same for release 0.8.
const CHANGES_OF_0_8: &str = "
    pstorage host fence lost
    pstorage host fence lost --force
    pstorage host fence lost
    pstorage host status lost
    pstorage host list
    pstorage volume list --host lost
    pstorage volume attach --from-host lost --daemon volumed
    pstorage volume detach /keyed/disk --lost-host lost
    pstorage host unfence lost
    pstorage host remove no-such-host --dry-run
    pstorage host set-address no-address --dry-run
    pstorage check-metadata
    pstorage check-metadata backup
    pstorage check-metadata password
    pstorage backup create /keyed --to second --key-file password
    pstorage backup change-key repository --key-file password --new-key-file license.txt
    pstorage backup verify repository --key-file license.txt --part 5%
";

/// The same for release 0.9.
const CHANGES_OF_0_9: &str = "
    pstorage volume create /vms/web/disk 1M --parents
    pstorage volume export /vms/web/disk disk.raw --format raw
    pstorage volume export /vms/web/disk disk.raw --format raw
    pstorage volume export /vms/web/disk disk.raw --format raw --compare-only
    pstorage volume import disk.raw /vms/web/imported --format raw
    pstorage volume import disk.raw /vms/web/imported --format raw
    pstorage volume import disk.raw /vms/web/imported --format raw --compare-only
    pstorage volume import license.txt /vms/web/imported --format raw --compare-only
    pstorage clone /vms/web/disk /vms/db/disk --parents
    pstorage set-attr /vms/db failure-domain=host per-domain=3 iops-limit-per-gb=77777 total-iops-limit=99999
    pstorage get-attr /vms/db
    pstorage snapshot create /vms/web/disk nightly-1
    pstorage snapshot create /vms/db nightly-1
    pstorage volume info /vms/web/disk
    pstorage volume info /keyed/disk
    pstorage volume info /missing
    pstorage volume xml /vms/web/disk --target vda
    pstorage volume allow-resume /vms/web/disk
    pstorage volume guest-status --daemon volumed
    pstorage volume usage /keyed --from 1d
    pstorage snapshot list /vms --recursive --match nightly-*
    pstorage snapshot delete /vms/db --recursive --match nightly-* --dry-run
    pstorage snapshot delete /vms/db --recursive --match nightly-* --yes
    pstorage volume delete /vms/web/disk --yes
    pstorage volume delete /vms/web/disk --with-snapshots --yes
    pstorage get-event --path /vms/web/disk
    pstorage get-event --audit
    pstorage what-if --encoding 2+1 --below /keyed
    pstorage host set-witness 2
    pstorage host set-witness 2 --clear
    pstorage host set-witness 99
    pstorage host fence --room no-such-room
";

fn observe_changes(site: &mut Site, found: &mut Pins) {
    site.create_account("guest", "the-secret-of-the-guest");
    observe_commands(site, CHANGES, found);

    let mount = site.dir.0.join("mnt");
    fs::create_dir(mount.join("tenant")).expect("created");
    site.admin("set-attr /tenant trash=7d").ok();
    for (name, blocks) in [("tenant/disk", 16), ("tenant/removed", 1), ("cold", 512)] {
        write_synced(&mount.join(name), &pattern(2, blocks));
    }
    fs::remove_file(mount.join("tenant/removed")).expect("removed");
    observe_commands(site, CHANGES_OF_0_6, found);

    fs::create_dir(mount.join("keyed")).expect("created");
    observe_commands(site, CHANGES_OF_0_7, found);
    observe_commands(site, CHANGES_OF_0_8, found);
    observe_commands(site, CHANGES_OF_0_9, found);
    observe_api(found);
}

fn observe_commands(site: &mut Site, commands: &str, found: &mut Pins) {
    let mut done: Vec<&str> = Vec::new();
    for line in commands.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let again = if done.contains(&line) { " (again)" } else { "" };
        done.push(line);
        if line.starts_with("pstorage check") {
            site.wait_healthy();
        } else if line == "pstorage volume list /keyed" {
            site.wait("the disk daemon has reported", |site| {
                site.admin("--json volume list /keyed").text.contains("nbd")
            });
        } else if line.starts_with("pstorage volume usage") {
            site.wait("the volume has a record", |site| {
                site.admin(&line["pstorage ".len()..]).text.contains("/keyed")
            });
        }
        observe_command(site, line, again, found);
    }
}

fn observe_command(site: &Site, line: &str, suffix: &str, found: &mut Pins) {
    let (program, arguments) = line.trim_start_matches('?').split_once(' ').expect("a command");
    let mut command = match program {
        "pstorage" => site.command(program, &format!("{} --json {arguments}", site.cluster_arguments())),
        "pstorage-iscsi" => site.iscsi_command(&format!("--json {arguments}")),
        _ => site.command(program, arguments),
    };
    let ended = command.stdin(Stdio::null()).output().expect("it runs");
    let name = format!("{program} {arguments}{suffix}");
    if !line.starts_with('?') {
        found.insert(format!("exit {name}: {}", ended.status.code().expect("no signal")));
    }
    if !ended.status.success() {
        println!("{name}: {}", String::from_utf8_lossy(&ended.stderr).trim());
    }
    for value in serde_json::Deserializer::from_slice(&ended.stdout).into_iter().map_while(Result::ok) {
        note_keys(&format!("json {name}: "), &value, found);
    }
}

/// The API's document names its routes, statuses and keys, and `tests/api.sh` holds the server to it.
fn observe_api(found: &mut Pins) {
    let document: Value = serde_json::from_str(&get(API, "/api/v1/openapi.json").1).expect("JSON");
    let entries = |value: &Value| value.as_object().cloned().into_iter().flatten();
    for (path, methods) in entries(&document["paths"]) {
        for (method, operation) in entries(&methods) {
            let statuses = entries(&operation["responses"]).map(|(status, _)| status);
            let parameters = operation["parameters"]
                .as_array()
                .into_iter()
                .flatten()
                .map(|parameter| format!("?{}", parameter["name"]));
            found.extend(statuses.chain(parameters).map(|fact| format!("route api {method} {path}: {fact}")));
        }
    }
    for (name, schema) in entries(&document["components"]["schemas"]) {
        found.extend(entries(&schema["properties"]).map(|(key, _)| format!("json api {name}: .{key}")));
    }
}

/// Notes the path and type of every value. Of a null, which has no type yet, it notes the path.
fn note_keys(path: &str, value: &Value, found: &mut Pins) {
    let kind = match value {
        Value::Object(map) => {
            for (key, value) in map {
                note_keys(&format!("{path}.{key}"), value, found);
            }
            "object"
        }
        Value::Array(list) => {
            list.iter().for_each(|value| note_keys(&format!("{path}[]"), value, found));
            "array"
        }
        Value::Null => "",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
    };
    if !kind.is_empty() {
        found.insert(format!("{path} {kind}"));
    }
    found.insert(format!("{path} any"));
}

/// Observes what changes nothing, and may be repeated.
fn observe_figures(site: &Site, found: &mut Pins) {
    read(&site.dir.0.join("mnt/file"));
    observe_command(site, "pstorage stat", "", found);
    note_xml(site.admin("stat -X").ok(), found);
    for file in ["read_cache", "statistics"] {
        let text =
            fs::read_to_string(site.path(&format!("mnt/.pstorage.info/{file}"))).expect("the mount answers");
        found.extend(
            text.lines().filter_map(|line| Some(format!("info {file}: {}", line.split_once(": ")?.0))),
        );
    }
    let servers = SERVERS.map(|name| (name.trim_end_matches(char::is_numeric), Site::metrics_address(name)));
    for (role, address) in servers
        .into_iter()
        .chain([("mount", MOUNT_METRICS.into()), ("volumed", level_7::DAEMON_METRICS.into())])
    {
        found.insert(format!("route {role} /healthz: {}", get(&address, "/healthz").0));
        let (answer, text) = get(&address, "/metrics");
        found.insert(format!("route {role} /metrics: {answer}"));
        note_metrics(role, &text, found);
    }
    let pages = [
        "/",
        "/app.js",
        "/style.css",
        "/missing",
        "/api/status",
        "/api/samples?after=0",
        "/api/servers?all=1",
    ];
    let more = ["/api/clients", "/api/events?limit=5&least=info", "/api/explain?cs=1", "/api/explain"];
    let lists = [
        "/api/volumes",
        "/api/drives",
        "/api/mirrors",
        "/api/targets",
        "/api/hosts",
        "/api/volume?path=/keyed/disk",
    ];
    for path in pages.into_iter().chain(more).chain(lists) {
        let (answer, body) = get(DASHBOARD, path);
        found.insert(format!("route dashboard {path}: {answer}"));
        if let Ok(value) = serde_json::from_str(&body) {
            note_keys(&format!("json dashboard {path}: "), &value, found);
        }
    }
    std::thread::sleep(Duration::from_millis(300));
}

/// The status with the media type of a success, and the body.
fn get(address: &str, path: &str) -> (String, String) {
    let mut stream = TcpStream::connect(address).unwrap_or_else(|e| panic!("{address}: {e}"));
    stream.set_read_timeout(Some(FIGURES_WITHIN)).expect("it can be set");
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n").as_bytes()).expect("sent");
    let mut text = String::new();
    stream.read_to_string(&mut text).expect("an answer");
    let (head, body) = text.split_once("\r\n\r\n").expect("a head");
    let status = head.split(' ').nth(1).expect("a status");
    let media = head.lines().find_map(|line| line.strip_prefix("Content-Type: ")?.split(';').next());
    (format!("{status} {}", media.filter(|_| status == "200").unwrap_or("-")), body.into())
}

/// Notes the type of each family, and the labels of each sample.
fn note_metrics(role: &str, text: &str, found: &mut Pins) {
    for line in text.lines() {
        if let Some(family) = line.strip_prefix("# TYPE ") {
            found.insert(format!("metric {role}: {family}"));
        } else if !line.starts_with('#') {
            let (name, labels) = line.split_once(['{', ' ']).expect("a sample");
            let names = labels.split("\",").filter_map(|label| label.split_once("=\"")).map(|(name, _)| name);
            found.extend(names.map(|label| format!("metric {role}: {name} by {label}")));
        }
    }
}

/// Notes the path of each element and attribute.
fn note_xml(text: &str, found: &mut Pins) {
    let mut path: Vec<&str> = Vec::new();
    for tag in text.split('<').skip(1).map(|rest| rest.split('>').next().expect("a tag")) {
        if tag.starts_with('/') {
            path.pop();
        } else if !tag.starts_with('?') {
            path.push(tag.split([' ', '/']).next().expect("a name"));
            found.insert(format!("xml stat: {}", path.join("/")));
            for attribute in tag.split(' ').filter_map(|word| word.split_once("=\"")) {
                found.insert(format!("xml stat: {}@{}", path.join("/"), attribute.0));
            }
            if tag.ends_with('/') {
                path.pop();
            }
        }
    }
}
