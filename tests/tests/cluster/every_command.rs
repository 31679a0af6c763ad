//! Runs every command that the help lists: with `--json` it prints JSON, and without, it shows no name raw.

use crate::common::{Running, programs, run, write_synced};
use crate::compat::site::{SERVERS, Site, isolated};
use serde_json::Value;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

/// A name with control characters, and the forms in which text, a URI, XML and the event log show it.
const NAME: &str = "a\nRAW\tRAW\x1bRAW";
const ESCAPED: [&str; 5] = [
    r"a\nRAW\tRAW\u001bRAW",
    r"a\\nRAW\\tRAW\\u001bRAW",
    "a%0ARAW%09RAW%1BRAW",
    r"a&#10;RAW&#9;RAW\u001bRAW",
    "a?RAW?RAW?RAW",
];

/// Run in this order in the site's directory. `NAME` is [`NAME`], `TOKEN` the id of a token. The last word can be `&` for
/// a server, `?` if the exit status depends on the machine, `<FILE` or `>FILE`.
const WHILE_RUNNING: &str = "
    pstorage set-attr -n /NAME tier=1 trash=1mo
    pstorage set-attr -R /NAME tier=0 encoding=off
    pstorage get-attr /NAME
    pstorage encode /NAME
    pstorage explain /NAME/NAME
    pstorage what-if --lose 127.0.0.1 --add 1G
    pstorage what-if --encoding 2+1
    pstorage trace /NAME/NAME
    pstorage trace --slow
    pstorage revoke /NAME/NAME
    pstorage volume create /NAME.volumes/NAME 1M --parents
    pstorage volume resize /NAME.volumes/NAME 2M
    pstorage volume list
    pstorage volume info /NAME.volumes/NAME
    pstorage volume usage /NAME.volumes
    pstorage volume announce /NAME.volumes/NAME
    pstorage volume allow-resume /NAME.volumes/NAME
    pstorage clone /NAME.volumes/NAME /NAME.guest/NAME --parents
    pstorage snapshot create /NAME.guest/NAME own
    pstorage volume info /NAME.guest/NAME
    pstorage volume delete /NAME.guest/NAME --with-snapshots
    pstorage volume export /NAME.volumes/NAME NAME.exported
    pstorage volume import NAME.exported /NAME.imported
    pstorage volume delete /NAME.imported
    pstorage volume delete /NAME.volumes/NAME
    pstorage volume create /plain.raw 1M
    pstorage volume xml /plain.raw
    pstorage volume libvirt-hook NAME reconnect begin -
    pstorage key create tenant
    pstorage set-attr /NAME.volumes encryption-key=tenant
    pstorage clone --key tenant /NAME/NAME /NAME.volumes/NAME
    pstorage key rotate tenant
    pstorage key list
    pstorage backup create /NAME.volumes --to NAME.repository --key-file etc/clusters/pcs1/keys/tenant.key
    pstorage backup list NAME.repository --key-file etc/clusters/pcs1/keys/tenant.key
    pstorage backup verify NAME.repository --key-file etc/clusters/pcs1/keys/tenant.key
    pstorage backup restore NAME.repository --to /NAME.restored --key-file etc/clusters/pcs1/keys/tenant.key
    pstorage backup mount NAME.repository ssd --key-file etc/clusters/pcs1/keys/tenant.key &
    pstorage backup change-key NAME.repository --key-file etc/clusters/pcs1/keys/tenant.key --new-key-file etc/clusters/pcs1/keys/tenant.key
    pstorage backup prune NAME.repository --keep-last 1 --key-file etc/clusters/pcs1/keys/tenant.key
    pstorage key destroy tenant --yes
    pstorage snapshot list /NAME
    pstorage snapshot create /NAME@one
    pstorage clone /NAME@one/NAME /NAME/NAME.clone
    pstorage snapshot create /NAME two
    pstorage snapshot list /NAME
    pstorage snapshot list
    pstorage snapshot delete -R / --match * --dry-run
    pstorage snapshot diff /NAME@one /NAME@two
    pstorage snapshot send /NAME@two/NAME --from @one >stream
    pstorage snapshot send /NAME@one >stream
    pstorage snapshot receive /NAME.received <stream
    pstorage nbd /NAME@two/NAME --bitmap /NAME@one/NAME --socket NAME.nbd &
    pstorage vhost-user-blk /NAME@two/NAME --socket NAME.vhost &
    pstorage volume attach /NAME@two/NAME --nbd NAME.attached --daemon volumed
    pstorage volume guest-status --daemon volumed
    pstorage volume detach /NAME@two/NAME --daemon volumed
    pstorage snapshot rollback /NAME@one
    pstorage snapshot delete /NAME@one
    pstorage mirror run /NAME --to pcs1 --to-path /NAME.copy --once --limit 100MB/s
    pstorage mirror status
    pstorage mirror verify /NAME
    pstorage mirror demote /NAME
    pstorage mirror promote /NAME.copy
    pstorage mirror forget /NAME
    pstorage trash list
    pstorage trash restore /NAME.removed
    pstorage trash empty /NAME --older-than 1y
    pstorage health ?
    pstorage doctor ssd/NAME ?
    pstorage stat
    pstorage stat -X
    pstorage top ?
    pstorage dashboard &
    pstorage api &
    pstorage get-event
    pstorage check
    pstorage check-flush -l 127.0.0.1 --records NAME.records &
    pstorage report -o NAME.tar.gz
    pstorage discover pcs1
    pstorage upgrade
    pstorage recovery
    pstorage salvage /NAME
    pstorage marks /NAME
    pstorage accept /NAME
    pstorage get-config
    pstorage set-config mds.repl.max_rate=100MB/s
    pstorage-license new-key NAME.key
    pstorage-license sign --key maker.key --number PS.1 --owner Owner -o NAME.license
    pstorage-license show NAME.license
    pstorage load-license -f license.txt
    pstorage update-license -f NAME.license
    pstorage view-license
    pstorage stat-license
    pstorage-iscsi account-create -u guest --secret-stdin <password
    pstorage-iscsi account-set -u guest --secret-stdin <password
    pstorage-iscsi account-list
    pstorage-iscsi create -n vm -s 1M -a 127.0.0.1
    pstorage-iscsi set -t vm -u guest
    pstorage-iscsi lun-add -t vm -s 1M
    pstorage-iscsi lun-grow -t vm -l 1 -s 2M
    pstorage-iscsi lun-set -t vm -l 1 --serial other
    pstorage-iscsi lun-list -t vm
    pstorage-iscsi lun-del -t vm -l 1 -n
    pstorage-iscsi lun-del -t vm -l 1
    pstorage-iscsi snapshot-create -t vm -n one
    pstorage-iscsi snapshot-list -t vm
    pstorage-iscsi snapshot-switch -t vm -n one
    pstorage-iscsi snapshot-delete -t vm -n one
    pstorage-iscsi unregister -t vm
    pstorage-iscsi register -t vm -a 127.0.0.1
    pstorage-iscsi start -t vm
    pstorage-iscsi list
    pstorage-iscsi state
    pstorage-iscsi stop -t vm
    pstorage-iscsi delete -t vm -n
    pstorage-iscsi delete -t vm
    pstorage-iscsi account-delete -u guest
    pstorage make-token --role client --path /NAME
    pstorage list-tokens
    pstorage revoke-token TOKEN
    pstorage auth-node --etc other -b 127.0.0.1 --password-file password
    pstorage set-role 2 --role client --path /NAME
    pstorage show-role --etc other
    pstorage list-nodes
    pstorage deauth-node -n 2
    pstorage deauth-node 2
    pstorage passwd --password-file password
    pstorage rotate-key
    pstorage rotate-key --cancel
    pstorage make-cs -r NAME.cs --shards 1 --capacity 256M --journal-size 4M
    pstorage configure-cs -r NAME.cs -n -t 1
    pstorage advise-configuration --ssd ssd/NAME --cs NAME.cs
    pstorage list-services -C
    pstorage list-drives -a
    pstorage rm-cs -n 4
    pstorage rm-cs --wait 4
    pstorage add-mds -a 127.0.0.1:2540 -r NAME.mds
    pstorage rm-mds -n 4
    pstorage rm-mds 4
    pstorage maintenance start 127.0.0.1 --force
    pstorage maintenance list
    pstorage may-stop --or-unused
    pstorage maintenance stop 127.0.0.1 --force
    pstorage host fence gone --force
    pstorage host status gone
    pstorage host list
    pstorage host unfence gone
    pstorage host set-witness 1 --clear
    pstorage backup-metadata NAME.backup
    pstorage check-metadata NAME.backup
";
const WITHOUT_SERVERS: &str = "
    pstorage recover-mds -r mds1 --force
    pstorage restore-metadata NAME.backup -r NAME.restored -a 127.0.0.1:2550
    pstorage make-mds -c new -I -a 127.0.0.1:2560 -r NAME.new
    pstorage init -c fresh fresh -n -a 127.0.0.1:2570 --base-dir NAME.base --mount NAME.mnt
    pstorage local up NAME.local --mds 1 --cs 1 --shards 1 --capacity 1G --journal-size 4M
    pstorage local demo NAME.local --image NAME.backup
    pstorage local status NAME.local
    pstorage local down NAME.local
    pstorage completion bash
    pstorage man NAME.man
";
/// They need hosts and devices of their own, which `setup.rs` has.
const IN_SETUP: &str = "
    pstorage join
    pstorage add-disk
    pstorage replace-disk
    pstorage replace-ssd
    pstorage remove-disk
    pstorage host remove
    pstorage host set-address
";
/// Each fails with a message that quotes the name.
const MISTAKES: &str = "
    pstorage NAME
    pstorage rm-cs NAME
    pstorage add-disk NAME.missing
    pstorage replace-disk 1 NAME.missing
    pstorage get-attr /NAME.missing
    pstorage set-attr /NAME tier=9
    pstorage set-config NAME=1
    pstorage clone /NAME/NAME /NAME/NAME
    pstorage snapshot delete /NAME
    pstorage-iscsi account-delete -u NAME
    pstorage-license show NAME.missing
    pstorage-mount -c pcs1 --etc etc NAME.missing
    pstorage-mount -c pcs1 --etc etc ssd -o NAME
    pstorage-csd -r NAME.missing --etc etc
    pstorage-mdsd --NAME
    pcs-bench disk NAME.missing
";

fn lines(script: &str) -> impl Iterator<Item = &str> {
    script.trim().lines().map(str::trim)
}

/// `pstorage --help` has only the everyday commands.
pub fn word_for_all_help(command: &str) -> &'static str {
    if command == "pstorage" { "help" } else { "--help" }
}

/// The subcommands that a help text lists, under one heading or several.
pub fn subcommands(help: &str) -> impl Iterator<Item = &str> {
    let sections = help.split("\n\n").filter_map(|section| section.split_once('\n'));
    let lists = sections.filter(|(heading, _)| heading.to_lowercase().ends_with("commands:"));
    let lines = lists.flat_map(|(_, list)| list.lines()).filter(|line| !line.starts_with("   "));
    lines.filter_map(|line| line.split_whitespace().next()).filter(|name| *name != "help")
}

#[test]
fn the_scripts_run_every_command_of_the_help() {
    let mut left = vec!["pstorage".to_string(), "pstorage-iscsi".into(), "pstorage-license".into()];
    while let Some(command) = left.pop() {
        let words: Vec<&str> = command.split(' ').collect();
        let help = run(words[0], &[&words[1..], &[word_for_all_help(&command)]].concat());
        let below: Vec<String> = subcommands(help.ok()).map(|name| format!("{command} {name}")).collect();
        assert_eq!(help.text.contains("<COMMAND>"), !below.is_empty(), "{}", help.text);
        let mut script = lines(WHILE_RUNNING).chain(lines(WITHOUT_SERVERS)).chain(lines(IN_SETUP));
        assert!(
            script.any(|line| line.split(' ').collect::<Vec<_>>().starts_with(&words)),
            "add a line for '{command}'"
        );
        left.extend(below);
    }
}

fn command_of(site: &Site, line: &str) -> Command {
    let mut words = line.split(' ').filter(|word| !word.starts_with(['&', '?', '<', '>']));
    let mut command = match words.next().unwrap() {
        "pstorage" => site.command("pstorage", &site.cluster_arguments()),
        "pstorage-iscsi" => site.iscsi_command(""),
        program => site.command(program, ""),
    };
    let token = || {
        let tokens: Value = serde_json::from_str(site.admin("--json list-tokens").ok()).unwrap();
        tokens[0]["id"].as_str().unwrap().to_string()
    };
    command.args(words.map(|word| if word == "TOKEN" { token() } else { word.replace("NAME", NAME) }));
    command
}

/// Runs a line. Returns whether it succeeded, its result, and its other output.
fn output_of(site: &Site, line: &str, flags: &[&str]) -> (bool, String, String) {
    let mut command = command_of(site, line);
    command.args(flags).stdin(Stdio::null());
    let (mark, file) = line.rsplit(' ').next().unwrap().split_at(1);
    match mark {
        "&" => {
            let mut server = Running(command.stdout(Stdio::piped()).spawn().unwrap());
            let mut first = String::new();
            BufReader::new(server.0.stdout.as_mut().unwrap()).read_line(&mut first).unwrap();
            // A raw line feed would have ended the line within the name.
            let is_whole = !first.is_empty() && !first.ends_with("/a\n");
            server.signal("-TERM");
            server.0.wait().unwrap();
            return (is_whole, first, String::new());
        }
        "<" => _ = command.stdin(File::open(site.path(file)).unwrap()),
        ">" => _ = command.stdout(File::create(site.path(file)).unwrap()),
        _ => {}
    }
    let ended = command.output().unwrap();
    let [out, err] = [ended.stdout, ended.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    let is_ok = ended.status.success() || mark == "?";
    if mark == ">" { (is_ok, err, out) } else { (is_ok, out, err) }
}

fn without_names(text: &str) -> String {
    // The name of a backup has only the letters of its path.
    ESCAPED.iter().fold(text.replace("a-RAW-RAW-RAW", ""), |text, escaped| text.replace(escaped, ""))
}

/// Runs the scripts, and gives each line with its result to `is_right`.
fn run_all(name: &str, flags: &[&str], is_right: fn(&str, &str) -> bool) {
    isolated(|| {
        let mut site = Site::create(name, &programs());
        site.start_gateway();
        site.admin("set-attr / trash=1d").ok();
        let mount = site.dir.0.join(NAME);
        fs::create_dir(&mount).unwrap();
        fs::create_dir(site.dir.0.join("ssd").join(NAME)).unwrap();
        let mounts = "pstorage-mount -c pcs1 --etc etc -l logs/mount.log -f NAME";
        let serving = Running(command_of(&site, mounts).spawn().unwrap());
        site.wait("the mount answers", |_| mount.join(".pstorage.info").exists());
        let _volumed =
            Running(command_of(&site, "pstorage-volumed -c pcs1 --etc etc -r volumed").spawn().unwrap());
        site.wait("the disk daemon listens", |site| site.dir.0.join("volumed/control").exists());
        fs::create_dir(mount.join(NAME)).unwrap();
        write_synced(&mount.join(NAME).join(NAME), &[7; 8192]);
        let removed = mount.join(format!("{NAME}.removed"));
        write_synced(&removed, b"data");
        fs::remove_file(removed).unwrap();
        let mut wrong = Vec::new();
        let mut run_script = |site: &Site, script| {
            for line in lines(script) {
                let (is_ok, result, other) =
                    output_of(site, line, if script == MISTAKES { &[] } else { flags });
                let is_expected = match script {
                    MISTAKES => !is_ok && result.is_empty() && other.contains(ESCAPED[0]),
                    _ => is_ok && is_right(line, &result),
                };
                if !is_expected || without_names(&format!("{other}{result}")).contains("RAW") {
                    println!("# {line}\n{other}{result}");
                    wrong.push(line);
                }
            }
        };
        run_script(&site, MISTAKES);
        run_script(&site, WHILE_RUNNING);
        site.wait("the mount is not busy", |_| nix::mount::umount(&mount).is_ok());
        drop(serving);
        site.kill(&SERVERS);
        run_script(&site, WITHOUT_SERVERS);
        assert!(wrong.is_empty(), "see the output of {wrong:#?}");
    });
}

#[test]
fn with_json_every_command_prints_json_and_nothing_else() {
    run_all("all-json", &["--json"], |line, result| {
        // Only sentences may lack the exact name.
        if result.contains(r#""path": "/a?"#) {
            return false;
        }
        let is_stream = ["get-event", "rm-cs --wait"].iter().any(|stream| line.contains(stream));
        let values = if is_stream { result.trim_end().split('\n').collect() } else { vec![result] };
        values
            .into_iter()
            .all(|text| matches!(serde_json::from_str(text), Ok(Value::Object(_) | Value::Array(_))))
    });
}

#[test]
fn text_escapes_the_line_feeds_of_names_and_keeps_its_own() {
    run_all("all-text", &[], |line, result| {
        !without_names(result).contains(r"\n") || line.contains("completion")
    });
}
