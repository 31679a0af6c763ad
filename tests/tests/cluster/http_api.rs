//! The HTTP API of a real cluster, as a panel uses it. tests/api.sh runs schemathesis against it.

use crate::common::{
    Cluster, Running, free_ports, pattern, programs, read, run, run_command, wait_until, write_synced,
};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::symlink;
use std::process::{Command, Stdio};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const MIB: u64 = 1 << 20;

pub struct Api {
    addr: SocketAddr,
    process: Running,
}

impl Api {
    pub fn start(c: &Cluster, options: &[&str]) -> Api {
        let addr = SocketAddr::from(([127, 0, 0, 1], free_ports()));
        let log = File::options().create(true).append(true).open(c.dir.path("api.log")).unwrap();
        let mut command = Command::new(programs().join("pstorage"));
        command.args(["-c", "local", "--etc", &c.dir.path("etc"), "api", "--listen", &addr.to_string()]);
        let mut process = Running(command.args(options).stdout(Stdio::piped()).stderr(log).spawn().unwrap());
        let mut line = String::new();
        BufReader::new(process.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert!(line.contains(&format!("://{addr}/api/v1")), "{line}");
        Api { addr, process }
    }

    /// A body that is no JSON is returned as a string.
    fn send(&self, request: &str) -> (u16, Value) {
        let mut stream = TcpStream::connect(self.addr).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{request}: {answer}"));
        (head[9..12].parse().unwrap(), serde_json::from_str(body).unwrap_or_else(|_| body.into()))
    }

    /// `line`: method, route, and the body if there is one.
    pub fn call(&self, token: &str, line: &str) -> (u16, Value) {
        let mut words = line.splitn(3, ' ');
        let [method, route, body] = [(); 3].map(|()| words.next().unwrap_or_default());
        self.send(&format!(
            "{method} /api/v1{route} HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {token}\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        ))
    }

    /// Each line: the expected status, with the error's code after a colon, and a request.
    fn expect(&self, token: &str, script: &str) {
        for line in script.trim().lines() {
            let (expected, request) = line.trim().split_once(' ').unwrap();
            let (status, body) = self.call(token, request);
            let found =
                body["error"]["code"].as_str().map_or(status.to_string(), |code| format!("{status}:{code}"));
            assert_eq!(found, expected, "{request}: {body}");
            // No answer names the directory above the tenants by itself.
            assert!(
                request.contains("tenants") || !body.to_string().contains("tenants"),
                "{request}: {body}"
            );
        }
    }

    fn get(&self, token: &str, route: &str) -> Value {
        let (status, body) = self.call(token, &format!("GET {route}"));
        assert_eq!(status, 200, "{route}: {body}");
        body
    }
}

fn token(c: &Cluster, granted: &str) -> String {
    c.admin(&[&["make-token", "--api"], &granted.split(' ').collect::<Vec<_>>()[..]].concat()).trim().into()
}

fn cluster(name: &str, mds: &str) -> Cluster {
    let c = Cluster::new(name);
    c.up_with(&["--mds", mds, "--cs", "1", "--shards", "1", "--capacity", "512M"]);
    c
}

/// Writes a volume through the mount, and waits until that has given its lease back.
fn fill(c: &Cluster, path: &str, seed: u64) {
    write_synced(&c.mnt(path), &pattern(seed, 256));
    wait_until_closed(c);
}

fn wait_until_closed(c: &Cluster) {
    wait_until("all leases are back", TIMEOUT, || c.json(&["volume", "list"])["totals"]["in_use"] == 0);
}

#[test]
fn an_error_names_the_key_or_the_parameter() {
    let c = cluster("api-keys", "1");
    let api = Api::start(&c, &[]);
    let admin = token(&c, "--role admin");
    c.admin(&["volume", "create", "/d/a", "1M", "--parents"]);
    for (key, request) in [
        ("size_bytes", r#"POST /volumes {"path": "/b", "size_bytes": "20G"}"#),
        ("size_bytes", r#"POST /volumes {"path": "/b", "size_bytes": 1048577}"#),
        ("source", r#"POST /clones {"path": "/b", "source": "d/a"}"#),
        ("name", r#"POST /snapshots {"path": "/d/a", "name": "a b"}"#),
        ("bandwidth_limit", r#"PATCH /limits?path=/d/a {"iops_limit": 5, "bandwidth_limit": 5}"#),
        ("total_iops_limit", r#"PATCH /limits?path=/d/a {"total_iops_limit": 5}"#),
        ("quota_bytes", r#"PUT /quota?path=/d {"quota_bytes": 18446744073709551615}"#),
        ("path", "GET /volumes?path=d"),
        ("name", "DELETE /snapshot?path=/d&name=%ff"),
        ("to", "GET /usage-records?from=30d&to=soon"),
    ] {
        let (status, body) = api.call(&admin, request);
        let message = body["error"]["message"].as_str().unwrap_or_default();
        assert!(status == 400 && message.contains(&format!("'{key}'")), "{request}: {status} {body}");
    }
    api.expect(&admin, r#"400:invalid_request POST /directories {"path": "/e"} {}"#);
}

#[test]
fn a_panel_manages_volumes_and_may_repeat_itself() {
    let c = cluster("api-panel", "1");
    let (api, admin) = (Api::start(&c, &[]), token(&c, "--role admin"));
    api.expect(
        &admin,
        r#"
        404:not_found POST /volumes {"path": "/vms/a", "size_bytes": 1048576}
        201 POST /directories {"path": "/vms"}
        200 POST /directories {"path": "/vms"}
        201 POST /volumes {"path": "/vms/a", "size_bytes": 1048576}
        409:exists POST /directories {"path": "/vms/a"}
        "#,
    );
    fill(&c, "vms/a", 1);
    let creations = r#"
        STATUS POST /snapshots {"path": "/vms/a", "name": "one"}
        STATUS POST /snapshots {"path": "/vms", "name": "all"}
        STATUS POST /clones {"source": "/vms/a", "path": "/vms/b c"}
        STATUS POST /clones {"source": "/vms@all/a", "path": "/vms/d"}
        200 POST /volumes {"path": "/vms/a", "size_bytes": 1048576}
    "#;
    api.expect(&admin, &creations.replace("STATUS", "201"));
    fill(&c, "vms/a", 2);
    fill(&c, "vms/d", 3);
    // Another server knows as much.
    Api::start(&c, &[]).expect(&admin, &creations.replace("STATUS", "200"));
    for (path, seed) in [("vms/a", 2), ("vms/b c", 1), ("vms/d", 3)] {
        assert!(read(&c.mnt(path)) == pattern(seed, 256), "{path}");
    }
    // What a first try leaves if it ends right after the clone.
    c.admin(&["clone", "/vms/a", "/vms/e"]);
    let open = File::options().write(true).open(c.mnt("vms/a")).unwrap();
    api.expect(
        &admin,
        r#"
        409:in_use POST /rollbacks {"path": "/vms/a", "name": "one"}
        409:in_use PATCH /volume?path=/vms/a {"size_bytes": 2097152}
        409:in_use DELETE /volume?path=/vms/a
        "#,
    );
    drop(open);
    wait_until_closed(&c);
    api.expect(
        &admin,
        r#"
        200 POST /clones {"source": "/vms/a", "path": "/vms/e"}
        409:exists POST /clones {"source": "/vms/a", "path": "/vms/d"}
        409:exists POST /clones {"source": "/vms/a", "path": "/vms/a"}
        409:exists POST /volumes {"path": "/vms/a", "size_bytes": 2097152}
        200 POST /rollbacks {"path": "/vms/a", "name": "one"}
        404:not_found POST /rollbacks {"path": "/vms/a", "name": "two"}
        200 PATCH /volume?path=/vms/b+c {"size_bytes": 2097152}
        200 PATCH /volume?path=%2Fvms%2Fb%20c {"size_bytes": 2097152}
        409:conflict PATCH /volume?path=/vms/b+c {"size_bytes": 1048576}
        409:read_only PATCH /volume?path=/vms/a@one {"size_bytes": 2097152}
        409:conflict DELETE /volume?path=/vms/a
        409:conflict DELETE /directory?path=/vms
        200 DELETE /volume?path=/vms/e
        404:not_found DELETE /volume?path=/vms/e
        200 PATCH /limits?path=/vms {"iops_limit": 500, "bandwidth_limit": 1048576}
        200 PATCH /limits?path=/vms/a {"iops_limit": 100, "iops_burst": 7}
        200 PATCH /limits?path=/vms/a {"iops_burst": null}
        400:invalid_request PATCH /limits?path=/vms/a {"bandwidth_burst": 8192, "iops_limit": 2000000000}
        200 PUT /quota?path=/vms {"quota_bytes": 4194304}
        409:conflict PUT /quota?path=/vms/a {"quota_bytes": 4194304}
        409:quota_exceeded POST /clones {"source": "/vms/a", "path": "/vms/f"}
        200 POST /clones {"source": "/vms/a", "path": "/vms/b c"}
        "#,
    );
    assert!(read(&c.mnt("vms/a")) == pattern(1, 256));
    let limits = json!({
        "path": "/vms/a", "iops_limit": 100, "iops_burst": null, "bandwidth_limit": MIB, "bandwidth_burst": null,
        "iops_limit_per_gb": null, "bandwidth_limit_per_gb": null, "iops_burst_limit": null, "bandwidth_burst_limit": null,
        "total_iops_limit": null, "total_bandwidth_limit": null, "inherited": ["bandwidth_limit"],
    });
    assert_eq!(api.get(&admin, "/limits?path=/vms/a"), limits);
    api.expect(&admin, r#"200 PATCH /limits?path=/vms {"total_iops_limit": 9000}"#);
    assert_eq!(api.get(&admin, "/limits?path=/vms")["total_iops_limit"], 9000);
    api.expect(&admin, r#"200 PATCH /limits?path=/vms {"total_iops_limit": null}"#);
    assert_eq!(
        api.get(&admin, "/quota?path=/vms")["used_bytes"],
        c.json(&["get-attr", "/vms"])["quota-used"]
    );

    // The commands say the same.
    wait_until_closed(&c);
    let (mut listed, mut after) = (Vec::new(), json!(""));
    while let Some(position) = after.as_str() {
        let page = api.get(&admin, &format!("/volumes?limit=2&after={}", position.replace(' ', "+")));
        listed.extend(page["volumes"].as_array().unwrap().clone());
        after = page["next"].clone();
    }
    assert_eq!((listed.len(), &json!(listed)), (3, &c.json(&["volume", "list"])["volumes"]));
    assert_eq!(api.get(&admin, "/usage?path=/vms")["overcommit"], 1.0);
    let snapshot = c.json(&["snapshot", "list", "/vms/a"])["snapshots"][0].take();
    assert_eq!(api.get(&admin, "/snapshots?path=/vms/a")["snapshots"][0]["id"], snapshot["id"]);
    assert_eq!(api.get(&admin, "/health")["status"], c.json(&["stat"])["status"]);
    api.expect(
        &admin,
        "200 DELETE /quota?path=/vms
        200 DELETE /snapshot?path=/vms/a&name=one
        404:not_found DELETE /snapshot?path=/vms/a&name=one
        200 DELETE /volume?path=/vms/a",
    );
    let log = fs::read_to_string(c.dir.path("api.log")).unwrap();
    let line = format!("token {}: 200 DELETE /api/v1/volume?path=/vms/a", &admin[5..13]);
    assert!(log.contains(&line) && !log.contains(&admin[14..]), "{log}");
}

#[test]
fn whatever_the_api_creates_it_lists_and_deletes() {
    let c = cluster("api-odd-files", "1");
    let api = Api::start(&c, &[]);
    let panel = token(&c, "--role client");
    let listed = |top: &str| -> Value {
        let page = api.get(&panel, &format!("/volumes?path={top}"));
        page["volumes"].as_array().unwrap().iter().map(|volume| volume["path"].clone()).collect()
    };
    for (name, bytes) in [("new.qcow2", 196_768), ("odd", 2 * MIB + 160), ("empty", 0), ("cd.iso", MIB)] {
        File::create(c.mnt(name)).unwrap().set_len(bytes).unwrap();
    }
    wait_until_closed(&c);
    assert_eq!(listed("/"), json!(["/new.qcow2"]));
    api.expect(
        &panel,
        r#"
        201 POST /directories {"path": "/c"}
        201 POST /clones {"source": "/new.qcow2", "path": "/c/a.img"}
        201 POST /clones {"source": "/odd", "path": "/c/b"}
        201 POST /clones {"source": "/empty", "path": "/c/c@d"}
        201 POST /clones {"source": "/cd.iso", "path": "/c/d.iso"}
        201 POST /volumes {"path": "/c/e.ISO", "size_bytes": 1048576}
        201 POST /volumes {"path": "/c/reservations0", "size_bytes": 1048576}
        201 POST /snapshots {"path": "/c/b", "name": "s"}
        200 POST /rollbacks {"path": "/c/b", "name": "s"}
        200 DELETE /snapshot?path=/c/b&name=s
        409:conflict DELETE /volume?path=/odd
        "#,
    );
    let created = ["/c/a.img", "/c/b", "/c/c@d", "/c/d.iso", "/c/e.ISO", "/c/reservations0"];
    assert_eq!(listed("/c"), json!(created));
    assert_eq!(api.get(&panel, "/usage?path=/c")["volumes"], created.len());
    for path in created {
        api.expect(&panel, &format!("200 DELETE /volume?path={path}"));
    }
    api.expect(&panel, "200 DELETE /directory?path=/c\n200 DELETE /volume?path=/new.qcow2");
}

#[test]
fn a_token_is_bound_by_its_role_and_its_directory() {
    let c = cluster("api-tokens", "1");
    for directory in ["tenants/a/shared", "tenants/b"] {
        fs::create_dir_all(c.mnt(directory)).unwrap();
    }
    fill(&c, "tenants/a/own", 1);
    fill(&c, "tenants/b/secret", 2);
    File::create(c.mnt("tenants/b/empty")).unwrap();
    symlink("../b/secret", c.mnt("tenants/a/relative")).unwrap();
    symlink("/tenants/b", c.mnt("tenants/a/absolute")).unwrap();
    for (name, link) in [("b/secret", "a/hard"), ("b/empty", "a/shared/empty"), ("a/own", "a/second")] {
        fs::hard_link(c.mnt(&format!("tenants/{name}")), c.mnt(&format!("tenants/{link}"))).unwrap();
    }
    for path in ["/tenants", "/tenants/a", "/tenants/a/shared", "/tenants/b/secret"] {
        c.admin(&["snapshot", "create", path, "s"]);
    }
    c.admin(&["set-attr", "/tenants/a/own", "iops-limit=50"]);
    let (api, tenant) = (Api::start(&c, &[]), token(&c, "--role client --path /tenants/a"));
    wait_until_closed(&c);
    let outside = || c.json(&["volume", "list", "/tenants/b"])["volumes"].take();
    let is_shared = |volume: &Value| volume["shared_bytes"].as_u64() > Some(0);
    wait_until("the space is counted", TIMEOUT, || outside().as_array().unwrap().iter().any(is_shared));
    let before = outside();
    api.expect(
        &tenant,
        r#"
        404:not_found GET /volume?path=/tenants/b/secret
        400:invalid_request GET /volume?path=/../b/secret
        400:invalid_request GET /volumes?path=/%2e%2e
        400:invalid_request POST /clones {"source": "/@s/../../b/secret", "path": "/x"}
        400:invalid_request POST /clones {"source": "/own", "path": "/../b/x"}
        404:not_found POST /clones {"source": "/..@s/b/secret", "path": "/x"}
        404:not_found POST /clones {"source": "/tenants@s/b/secret", "path": "/x"}
        409:conflict POST /clones {"source": "/relative", "path": "/x"}
        404:not_found POST /clones {"source": "/absolute/secret", "path": "/x"}
        404:not_found POST /volumes {"path": "/absolute/x", "size_bytes": 1048576}
        409:exists POST /volumes {"path": "/relative", "size_bytes": 1048576}
        409:conflict PATCH /volume?path=/relative {"size_bytes": 2097152}
        409:conflict GET /volumes?path=/absolute
        409:conflict POST /snapshots {"path": "/absolute", "name": "x"}
        403:forbidden POST /clones {"source": "/hard", "path": "/x"}
        404:not_found POST /clones {"source": "/hard@s", "path": "/x"}
        403:forbidden POST /clones {"source": "/@s/hard", "path": "/x"}
        403:forbidden POST /clones {"source": "/.snapshots/s/hard", "path": "/x"}
        403:forbidden PATCH /volume?path=/hard {"size_bytes": 2097152}
        403:forbidden DELETE /volume?path=/hard
        403:forbidden POST /snapshots {"path": "/hard", "name": "x"}
        403:forbidden POST /snapshots {"path": "/", "name": "x"}
        403:forbidden POST /rollbacks {"path": "/hard", "name": "s"}
        403:forbidden POST /rollbacks {"path": "/shared", "name": "s"}
        403:forbidden DELETE /snapshot?path=/hard&name=s
        403:forbidden POST /volumes {"path": "/shared/empty", "size_bytes": 1048576}
        403:forbidden PATCH /limits?path=/own {"iops_limit": 0}
        403:forbidden PUT /quota?path=/ {"quota_bytes": 1073741824}
        403:forbidden DELETE /quota?path=/
        403:forbidden GET /health
        201 POST /clones {"source": "/second", "path": "/copy"}
        201 POST /volumes {"path": "/new", "size_bytes": 1048576}
        200 PATCH /volume?path=/new {"size_bytes": 2097152}
        201 POST /snapshots {"path": "/own", "name": "mine"}
        200 POST /rollbacks {"path": "/own", "name": "mine"}
        "#,
    );
    assert_eq!(outside(), before);
    assert_eq!(fs::read_dir(c.mnt("tenants/b")).unwrap().count(), 2);
    assert_eq!(c.json(&["get-attr", "/tenants/a/copy"])["iops-limit"], 50, "a clone keeps the limit");
    let listed = api.get(&tenant, "/volumes?after=../b")["volumes"].take();
    let paths: Vec<&Value> = listed.as_array().unwrap().iter().map(|volume| &volume["path"]).collect();
    assert_eq!(json!(paths), json!(["/copy", "/hard", "/new", "/own", "/second"]));
    assert_eq!(api.get(&tenant, "/usage")["volumes"], 4);
    assert_eq!(api.get(&tenant, "/token")["confined"], true);

    api.expect(
        &token(&c, "--role client --path /tenants/a --read-only"),
        r#"200 GET /volume?path=/new
        403:forbidden POST /volumes {"path": "/new", "size_bytes": 2097152}
        403:forbidden PATCH /volume?path=/new {"size_bytes": 4194304}
        403:forbidden DELETE /volume?path=/new"#,
    );
    api.expect(
        &token(&c, "--role cs"),
        r#"200 GET /health
        403:forbidden GET /volumes
        403:forbidden POST /volumes {"path": "/x", "size_bytes": 1048576}"#,
    );

    // The directory stays the token's when it is renamed, and a new one of its name does not become that.
    fs::rename(c.mnt("tenants/a"), c.mnt("tenants/c")).unwrap();
    fs::rename(c.mnt("tenants/b"), c.mnt("tenants/a")).unwrap();
    api.expect(&tenant, "200 GET /volume?path=/new\n404:not_found GET /volume?path=/secret");
    fs::create_dir(c.mnt("gone")).unwrap();
    let (homeless, expiring) =
        (token(&c, "--role client --path /gone"), token(&c, "--role admin --expires 1s"));
    fs::remove_dir(c.mnt("gone")).unwrap();
    c.admin(&["revoke-token", &tenant]);
    wait_until("it expires", TIMEOUT, || api.call(&expiring, "GET /token").0 == 401);
    let valid = wire::token::Token::parse(&token(&c, "--role admin")).unwrap();
    let wrong_secret = wire::token::Token::new(valid.id.0.to_be_bytes(), [0; 16]).to_text();
    for wrong in [&tenant, &homeless, &wrong_secret, "", "pst1-"] {
        api.expect(wrong, "401:unauthorized GET /volumes\n401:unauthorized GET /health");
    }
}

#[test]
fn bad_input_is_refused_and_other_addresses_need_tls() {
    let c = cluster("api-input", "1");
    let (api, admin) = (Api::start(&c, &[]), token(&c, "--role admin"));
    api.expect(
        &admin,
        r#"
        404:no_route GET /nothing
        405:method_not_allowed PUT /volumes
        400:invalid_request GET /volumes?limit=0
        400:invalid_request GET /volumes?limit=1001
        400:invalid_request GET /volumes?colour=red
        400:invalid_request GET /volume
        400:invalid_request POST /volumes
        400:invalid_request POST /volumes ["/a", 1048576]
        400:invalid_request POST /volumes {"path": "/a"}
        400:invalid_request POST /volumes {"path": "a", "size_bytes": 1048576}
        400:invalid_request POST /volumes {"path": "/a", "path": "/b", "size_bytes": 1048576}
        400:invalid_request POST /volumes {"path": "/a", "size_bytes": 1048576, "thick": true}
        400:invalid_request POST /volumes {"path": "/a", "size_bytes": "1G"}
        400:invalid_request POST /volumes {"path": "/a", "size_bytes": -1048576}
        400:invalid_request POST /volumes {"path": "/a", "size_bytes": 18446744073709551104}
        400:invalid_request POST /snapshots {"path": "/", "name": "a/b"}
        400:invalid_request PUT /quota?path=/ {"quota_bytes": 0}
        400:invalid_request PATCH /limits?path=/ {"quota": 1}
        "#,
    );
    let create = |path: &str| format!(r#"POST /volumes {{"path": "/{path}", "size_bytes": 1048576}}"#);
    let nested = format!(r#"PATCH /limits?path=/ {{"iops_limit": {}"#, "[".repeat(16_000));
    let long_query = format!("GET /volume?path=/{}", "a".repeat(9000));
    let too_large = [create(&"a".repeat(256)), nested, create(&"a".repeat(17_000)), long_query];
    assert_eq!(too_large.map(|line| api.call(&admin, &line).0), [400, 400, 413, 431]);
    let form = format!(
        "POST /api/v1/volumes HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {admin}\r\nContent-Length: 2\r\n\r\n{{}}"
    );
    assert_eq!(api.send(&form).0, 415);
    assert_eq!(api.send("GET /api/v1/volumes HTTP/1.1\r\nHost: a\r\n\r\n").0, 401);
    assert_eq!(api.send("GET /api/v1/openapi.json HTTP/1.1\r\nHost: a\r\n\r\n").1["openapi"], "3.0.3");
    assert_eq!(c.json(&["stat"])["fs"]["files"], 1, "only the root");

    c.try_admin(&["api", "--listen", &format!("0.0.0.0:{}", free_ports())]).refused(&["--tls-cert"]);
    let [certificate, key] = ["api.pem", "api.key"].map(|name| c.dir.path(name));
    let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 1 -subj /CN=api \
                   -addext subjectAltName=IP:127.0.0.1";
    if ["openssl", "curl"].iter().any(|program| Command::new(program).arg("--version").output().is_err()) {
        return crate::common::skipped("TLS needs openssl and curl");
    }
    run_command(Command::new("openssl").args(request.split(' ')).args([
        "-out",
        &certificate,
        "-keyout",
        &key,
    ]))
    .ok();
    let sealed = Api::start(&c, &["--tls-cert", &certificate, "--tls-key", &key]);
    let mut curl = Command::new("curl");
    curl.args([
        "-sSf",
        "--noproxy",
        "*",
        "--cacert",
        &certificate,
        "-H",
        &format!("Authorization: Bearer {admin}"),
    ]);
    curl.args([
        "-H",
        "Content-Type: application/json",
        "-d",
        r#"{"path": "/sealed", "size_bytes": 1048576}"#,
    ]);
    run_command(curl.arg(format!("https://{}/api/v1/volumes", sealed.addr))).ok();
    assert_eq!(api.get(&admin, "/volume?path=/sealed")["size_bytes"], MIB);
}

#[test]
fn of_concurrent_creations_one_wins_also_through_a_change_of_the_master() {
    let c = cluster("api-failover", "3");
    fs::create_dir(c.mnt("tenant")).unwrap();
    let (api, tenant) = (Api::start(&c, &[]), token(&c, "--role client --path /tenant"));
    // The API asks a panel to repeat a request after a 503.
    let until_answered = |line: String| loop {
        match api.call(&tenant, &line) {
            (503, _) => {}
            (status, _) => break status,
        }
    };
    let create =
        |number, mib| format!(r#"POST /volumes {{"path": "/{number}", "size_bytes": {}}}"#, mib * MIB);
    let master = format!("mds{}", c.master());
    // Four panels want each name, each with its own size.
    let statuses: Vec<Vec<u16>> = std::thread::scope(|scope| {
        let panel =
            |mib| scope.spawn(move || (0..12).map(|number| until_answered(create(number, mib))).collect());
        let panels: Vec<_> = (1..=4).map(panel).collect();
        wait_until("they have begun", TIMEOUT, || api.call(&tenant, "GET /volume?path=/1").0 == 200);
        c.kill(&master);
        panels.into_iter().map(|panel| panel.join().unwrap()).collect()
    });
    for number in 0..12 {
        let size =
            c.json(&["volume", "list", &format!("/tenant/{number}")])["volumes"][0]["size_bytes"].take();
        for (mib, statuses) in (1..).zip(&statuses) {
            let expected: &[u16] = if size == mib * MIB { &[200, 201] } else { &[409] };
            assert!(
                expected.contains(&statuses[number]),
                "{number} has {size} bytes, and panel {mib} got {statuses:?}"
            );
        }
    }
    assert_eq!(c.json(&["volume", "list"])["totals"]["volumes"], 12, "none outside the token's directory");
}

#[test]
fn the_api_keeps_no_memory_for_the_volumes_that_it_has_created() {
    let c = cluster("api-memory", "1");
    let api = Api::start(&c, &[]);
    let panel = token(&c, "--role client");
    let anonymous_kib_after = |numbers: std::ops::Range<u32>| {
        for number in numbers {
            api.expect(
                &panel,
                &format!(r#"201 POST /volumes {{"path": "/v{number}", "size_bytes": 1048576}}"#),
            );
        }
        let status = fs::read_to_string(format!("/proc/{}/status", api.process.0.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.trim_end_matches("kB").trim().parse::<u64>().unwrap()
    };
    let [early, late] = [0..200, 200..600].map(anonymous_kib_after);
    assert!(late < early + 400, "{early} KiB, and {late} KiB after 400 further volumes");
}

#[test]
fn a_token_opens_the_api_or_admits_hosts_but_not_both() {
    let c = cluster("api-purpose", "1");
    let (api, of_panel) = (Api::start(&c, &[]), token(&c, "--role client"));
    let of_hosts = c.admin(&["make-token", "--role", "client"]).trim().to_string();
    assert_eq!([&of_panel, &of_hosts].map(|token| api.call(token, "GET /token").0), [200, 401]);
    let (etc, mds) = (c.dir.path("panel"), c.json(&["stat"])["mds"][0]["addr"].as_str().unwrap().to_string());
    let join =
        |token| run("pstorage", &["-c", "local", "--etc", &etc, "auth-node", "-b", &mds, "--token", token]);
    join(&of_panel).refused(&["is for the HTTP API", "Nothing was stored"]);
    join(&of_hosts).ok();
}
