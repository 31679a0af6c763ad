//! A cluster with a controller and nodes, and the requests that an orchestrator sends them.

use prost::Message;
use pstorage_csi::Outcome;
use pstorage_csi::grpc::RawCodec;
use pstorage_csi::messages::*;
use rustix::process::{Pid, Signal, kill_process_group};
use std::fs;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Mutex;
use std::time::{Duration, Instant};
use tonic::transport::Endpoint;
use tonic::{Code, Status};

pub const MIB: i64 = 1 << 20;

pub fn run(command: &mut Command) -> String {
    let ended = command.output().unwrap_or_else(|why| panic!("{command:?}: {why}"));
    assert!(ended.status.success(), "{command:?}: {}", String::from_utf8_lossy(&ended.stderr));
    String::from_utf8(ended.stdout).unwrap()
}

pub fn wait_until(what: &str, mut is_ready: impl FnMut() -> bool) {
    let began = Instant::now();
    while !is_ready() {
        assert!(began.elapsed() < Duration::from_secs(240), "waited in vain for {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

pub fn write_synced(path: &Path, text: &str) -> std::io::Result<()> {
    let mut file = fs::File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

#[track_caller]
pub fn refused<T: std::fmt::Debug>(outcome: Outcome<T>, code: Code) -> String {
    let status = outcome.expect_err("the call must fail");
    assert_eq!(status.code(), code, "{}", status.message());
    status.message().into()
}

fn programs() -> String {
    std::env::var("PSTORAGE_TEST_PROGRAMS").expect("run this by 'cargo xtask csi-test'")
}

pub fn driver_program() -> String {
    format!("{}/pstorage-csi", programs())
}

/// Our programs, the tools that `cargo xtask` has fetched, and those of the machine.
fn search_path() -> String {
    let tools = std::env::var("PSTORAGE_TEST_TOOLS").unwrap_or_default();
    format!("{}:{tools}:/usr/sbin:/usr/bin:/sbin:/bin", programs()).replace("::", ":")
}

/// A command that finds our programs and the cluster's configuration.
fn command(program: &str, dir: &Path) -> Command {
    let mut command = Command::new(program);
    command
        .env("PATH", format!("{}/wrappers:{}", dir.display(), search_path()))
        .env("PSTORAGE_ETC", dir.join("etc"))
        .env("PSTORAGE_KEYS", dir.join("lent"));
    command
}

/// What this machine lacks to be a node with volumes of a file system.
fn missing(file_system: &str) -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return Some("root".into());
    }
    let device = ["/dev/fuse", "/dev/loop-control"].into_iter().find(|path| fs::File::open(path).is_err());
    let is_found = |name: &str| search_path().split(':').any(|dir| Path::new(dir).join(name).exists());
    let mkfs = format!("mkfs.{file_system}");
    if let Some(name) = device.or(["losetup", "blkid", &mkfs].into_iter().find(|name| !is_found(name))) {
        return Some(name.into());
    }
    let is_loaded = fs::read_to_string("/proc/filesystems").unwrap().contains(&format!("\t{file_system}\n"));
    let is_module =
        || Command::new("modinfo").arg(file_system).output().is_ok_and(|ended| ended.status.success());
    (!is_loaded && !is_module()).then(|| format!("a kernel with {file_system}"))
}

/// A process of the driver.
pub struct Plugin {
    pub name: String,
    dir: PathBuf,
    arguments: Vec<String>,
    process: Mutex<Option<Child>>,
}

impl Plugin {
    pub fn new(dir: &Path, name: &str, arguments: &[&str]) -> Plugin {
        let arguments = arguments.iter().map(|word| word.to_string()).collect();
        let plugin = Plugin { name: name.into(), dir: dir.into(), arguments, process: Mutex::new(None) };
        plugin.restart();
        plugin
    }

    fn socket(&self) -> String {
        format!("{}/{}.sock", self.dir.display(), self.name)
    }

    /// With the programs that it has started, as when its container ends.
    fn kill(&self) {
        if let Some(mut process) = self.process.lock().unwrap().take() {
            kill_process_group(Pid::from_child(&process), Signal::KILL).unwrap();
            process.wait().unwrap();
        }
    }

    /// Whether it accepts connections.
    pub fn is_listening(&self) -> bool {
        std::os::unix::net::UnixStream::connect(self.socket()).is_ok()
    }

    pub fn restart(&self) {
        self.kill();
        let mut driver = command(&driver_program(), &self.dir);
        driver.arg(format!("--endpoint=unix://{}", self.socket())).args(&self.arguments).process_group(0);
        *self.process.lock().unwrap() = Some(driver.spawn().unwrap());
        wait_until("the driver", || self.is_listening());
    }

    pub fn call<A: Message + Default>(&self, method: &str, request: &impl Message) -> Outcome<A> {
        let service = match method {
            "Probe" | "GetPluginInfo" | "GetPluginCapabilities" => "Identity",
            _ if method.starts_with("Node") => "Node",
            _ => "Controller",
        };
        let bytes = self.call_raw(&format!("/csi.v1.{service}/{method}"), request.encode_to_vec())?;
        Ok(A::decode(&bytes[..]).unwrap())
    }

    pub fn call_raw(&self, path: &str, request: Vec<u8>) -> Outcome<Vec<u8>> {
        let lost = |why: tonic::transport::Error| Status::unavailable(why.to_string());
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            let endpoint = Endpoint::from_shared(format!("unix://{}", self.socket())).unwrap();
            let mut client = tonic::client::Grpc::new(endpoint.connect().await.map_err(lost)?);
            client.ready().await.map_err(lost)?;
            Ok(client
                .unary(tonic::Request::new(request), path.parse().unwrap(), RawCodec)
                .await?
                .into_inner())
        })
    }

    /// A call whose answer has no fields.
    pub fn act(&self, method: &str, request: &impl Message) -> Outcome {
        self.call::<Empty>(method, request).map(drop)
    }

    /// A call that must succeed, and give the same answer again.
    #[track_caller]
    pub fn twice<A: Message + Default + PartialEq + std::fmt::Debug>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> A {
        let first = self.call(method, request).expect(method);
        assert_eq!(self.call::<A>(method, request).expect(method), first);
        first
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(&self.name).join(name)
    }

    fn text(&self, name: &str) -> String {
        self.path(name).to_str().unwrap().into()
    }

    pub fn attaching(&self, id: &str, capability: &VolumeCapability) -> ControllerPublishRequest {
        let (node_id, volume_capability) = (self.name.clone(), Some(capability.clone()));
        ControllerPublishRequest { volume_id: id.into(), node_id, volume_capability, readonly: false }
    }

    pub fn detaching(&self, id: &str) -> ControllerUnpublishRequest {
        ControllerUnpublishRequest { volume_id: id.into(), node_id: self.name.clone() }
    }

    /// At `staging ID`: the blank is escaped in the table of mounts.
    pub fn staging(&self, id: &str, capability: &VolumeCapability) -> StageRequest {
        let (staging_target_path, volume_capability) =
            (self.text(&format!("staging {id}")), Some(capability.clone()));
        StageRequest {
            volume_id: id.into(),
            staging_target_path,
            volume_capability,
            secrets: Parameters::new(),
        }
    }

    pub fn unstaging(&self, id: &str) -> VolumeAtPath {
        self.at(id, &format!("staging {id}"))
    }

    pub fn publishing(&self, id: &str, capability: &VolumeCapability, target: &str) -> NodePublishRequest {
        let StageRequest { volume_id, staging_target_path, volume_capability, .. } =
            self.staging(id, capability);
        let target_path = self.text(target);
        NodePublishRequest { volume_id, staging_target_path, target_path, volume_capability, readonly: false }
    }

    pub fn at(&self, id: &str, target: &str) -> VolumeAtPath {
        VolumeAtPath { volume_id: id.into(), path: self.text(target) }
    }

    pub fn stats(&self, id: &str) -> VolumeStats {
        self.call("NodeGetVolumeStats", &self.at(id, id)).unwrap()
    }
}

impl Drop for Plugin {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Removes the cluster, its mounts and its loop devices, also after a failure.
pub struct Cluster(tempfile::TempDir);

impl Cluster {
    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub fn command(&self, program: &str) -> Command {
        command(program, self.0.path())
    }

    /// From now on the drivers run `script` after each run of a program. Its status replaces a success.
    pub fn after_each(&self, program: &str, script: &str) {
        let wrapper = self.path(&format!("wrappers/{program}"));
        fs::create_dir_all(self.path("wrappers")).unwrap();
        let text = format!(
            "#!/bin/sh\nPATH='{}'\n{program} \"$@\" || exit\ncd '{}'\n{script}\n",
            search_path(),
            self.path("").display()
        );
        fs::write(&wrapper, text).unwrap();
        fs::set_permissions(&wrapper, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    }

    /// Mounts the driver's directory for a node, and returns the mount point.
    fn mount(&self, node: &str) -> String {
        self.mount_with(node, "rw")
    }

    fn mount_with(&self, node: &str, option: &str) -> String {
        let mount = format!("{}/mount-{node}", self.0.path().display());
        fs::create_dir_all(&mount).unwrap();
        let options =
            ["-c", "local", "-o", option, "--subdir", "/kubernetes", "-l", &format!("{mount}.log"), &mount];
        run(self.command("pstorage-mount").args(options));
        mount
    }

    pub fn pstorage(&self, words: &[&str]) -> String {
        run(command("pstorage", self.0.path()).args(["-c", "local"]).args(words))
    }

    /// Mounts below the nodes' directories, and loop devices over the nodes' mounts.
    pub fn in_use(&self) -> Vec<String> {
        let top = self.0.path().to_str().unwrap();
        let table = fs::read_to_string("/proc/self/mounts").unwrap();
        let points = table.lines().rev().map(|line| line.split(' ').nth(1).unwrap().replace("\\040", " "));
        let devices =
            run(command("losetup", self.0.path()).args(["--noheadings", "--raw", "--output=NAME,BACK-FILE"]));
        let devices =
            devices.lines().filter(|line| line.contains(top)).map(|line| line.split(' ').next().unwrap());
        points
            .filter(|point| point.starts_with(&format!("{top}/node")))
            .chain(devices.map(String::from))
            .collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let attempt = |program, words: &[&str], path: &Path| {
            drop(command(program, self.0.path()).args(words).arg(path).output());
        };
        for used in self.in_use() {
            match used.starts_with("/dev/loop") {
                true => attempt("losetup", &["--detach"], used.as_ref()),
                false => attempt("umount", &["--lazy"], used.as_ref()),
            }
        }
        for node in NODES {
            attempt("umount", &["--lazy"], &self.path(&format!("mount-{node}")));
            attempt("umount", &["--lazy"], &self.path(&format!("mount-{node}-handover")));
        }
        attempt("pstorage", &["local", "down"], self.0.path());
    }
}

const NODES: [&str; 2] = ["node1", "node2"];

pub struct Site {
    pub controller: Plugin,
    pub nodes: [Plugin; 2],
    pub cluster: Cluster,
}

impl Site {
    pub fn new() -> Option<Site> {
        Site::with("ext4")
    }

    /// Reports a skip, and returns `None`, if this machine can't be a node with volumes of this file system.
    pub fn with(file_system: &str) -> Option<Site> {
        Site::sized(file_system, "2G")
    }

    /// `capacity` is that of each of the two chunk servers.
    pub fn sized(file_system: &str, capacity: &str) -> Option<Site> {
        if let Some(what) = missing(file_system) {
            crate::testing::skipped(&format!("needs {what}"));
            return None;
        }
        let cluster = Cluster(tempfile::Builder::new().prefix("csi").tempdir_in("/var/tmp").unwrap());
        let dir = cluster.0.path();
        run(command("pstorage", dir)
            .args(["local", "up", "--mds", "1", "--cs", "2", "--capacity", capacity])
            .arg(dir));
        fs::create_dir(dir.join("mnt/kubernetes")).unwrap();
        let nodes = NODES.map(|node| {
            let mount = cluster.mount(node);
            fs::create_dir(dir.join(node)).unwrap();
            let state = format!("{}/{node}/state", dir.display());
            let handover = format!("--handover-root={mount}-handover");
            let plugin = Plugin::new(
                dir,
                node,
                &["--root", &mount, "--node-id", node, "--state", &state, &handover, "--ublk"],
            );
            assert_eq!(plugin.twice::<NodeInfo>("NodeGetInfo", &Empty {}).node_id, node);
            plugin
        });
        let controller =
            Plugin::new(dir, "controller", &["--root", &format!("{}/mnt/kubernetes", dir.display())]);
        Some(Site { controller, nodes, cluster })
    }

    /// A further controller, on the mount of a node.
    pub fn controller_on(&self, node: &Plugin) -> Plugin {
        let root = self.cluster.path(&format!("mount-{}", node.name));
        Plugin::new(
            self.cluster.0.path(),
            &format!("controller-{}", node.name),
            &["--root", root.to_str().unwrap()],
        )
    }

    pub fn mount_for_handover(&self, node: &Plugin) {
        self.cluster.mount_with(&format!("{}-handover", node.name), "handover_loops,open_wait=3");
    }

    /// Kills both processes of a node's mount, and mounts the cluster again.
    pub fn replace_mount(&self, node: &Plugin) {
        self.kill_mount(node);
        self.mount_again(node);
    }

    pub fn kill_mount(&self, node: &Plugin) {
        let mount = self.cluster.path(&format!("mount-{}", node.name));
        let serving = fs::read_to_string(mount.join(".pstorage.info/pid")).unwrap();
        let status = fs::read_to_string(format!("/proc/{}/status", serving.trim())).unwrap();
        let supervisor = status.lines().find_map(|line| line.strip_prefix("PPid:")).unwrap();
        let supervisor = Pid::from_raw(supervisor.trim().parse().unwrap()).unwrap();
        let name = fs::read_to_string(format!("/proc/{}/comm", supervisor.as_raw_nonzero())).unwrap();
        assert_eq!(name.trim(), "pstorage-mount");
        // The serving process dies with it.
        rustix::process::kill_process(supervisor, Signal::KILL).unwrap();
        wait_until("the mount to die", || rustix::fs::statvfs(&mount).is_err());
    }

    pub fn mount_again(&self, node: &Plugin) {
        let mount = self.cluster.path(&format!("mount-{}", node.name));
        run(self.cluster.command("umount").arg("--lazy").arg(&mount));
        self.cluster.mount(&node.name);
    }

    #[track_caller]
    pub fn create(&self, request: &CreateVolumeRequest) -> Volume {
        self.controller.twice::<VolumeEntry>("CreateVolume", request).volume.unwrap()
    }

    /// Attaches, stages and publishes a volume. Returns its path for a pod, which ends with its id.
    #[track_caller]
    pub fn start_pod(&self, node: &Plugin, id: &str, capability: &VolumeCapability) -> PathBuf {
        self.controller.twice::<Empty>("ControllerPublishVolume", &node.attaching(id, capability));
        node.twice::<Empty>("NodeStageVolume", &node.staging(id, capability));
        node.twice::<Empty>("NodePublishVolume", &node.publishing(id, capability, id));
        node.path(id)
    }

    #[track_caller]
    pub fn stop_pod(&self, node: &Plugin, id: &str) {
        node.twice::<Empty>("NodeUnpublishVolume", &node.at(id, id));
        assert!(!node.path(id).exists());
        node.twice::<Empty>("NodeUnstageVolume", &node.unstaging(id));
        self.controller.twice::<Empty>("ControllerUnpublishVolume", &node.detaching(id));
    }
}

pub fn block(mode: i32) -> VolumeCapability {
    VolumeCapability { block: Some(Empty {}), mount: None, access_mode: Some(AccessMode { mode }) }
}

pub fn mounted(fs_type: &str, mode: i32) -> VolumeCapability {
    let mount = Some(MountVolume {
        fs_type: fs_type.into(),
        mount_flags: vec!["noexec".into()],
        ..Default::default()
    });
    VolumeCapability { block: None, mount, access_mode: Some(AccessMode { mode }) }
}

pub fn at_least(mib: i64) -> Option<CapacityRange> {
    Some(CapacityRange { required_bytes: mib * MIB, limit_bytes: 0 })
}

pub fn creating(name: &str, mib: i64, capability: &VolumeCapability) -> CreateVolumeRequest {
    let volume_capabilities = vec![capability.clone()];
    CreateVolumeRequest {
        name: name.into(),
        capacity_range: at_least(mib),
        volume_capabilities,
        ..Default::default()
    }
}

pub fn by_id(id: &str) -> ById {
    ById { id: id.into() }
}

pub fn from_snapshot(id: &str, request: CreateVolumeRequest) -> CreateVolumeRequest {
    let source = ContentSource { snapshot: Some(by_id(id)), volume: None };
    CreateVolumeRequest { volume_content_source: Some(source), ..request }
}

pub fn from_volume(id: &str, request: CreateVolumeRequest) -> CreateVolumeRequest {
    let source = ContentSource { snapshot: None, volume: Some(by_id(id)) };
    CreateVolumeRequest { volume_content_source: Some(source), ..request }
}

pub fn snapshotting(volume: &str, name: &str) -> CreateSnapshotRequest {
    CreateSnapshotRequest { source_volume_id: volume.into(), name: name.into(), ..Default::default() }
}

pub fn expanding(id: &str, mib: i64) -> ControllerExpandRequest {
    ControllerExpandRequest { volume_id: id.into(), capacity_range: at_least(mib), volume_capability: None }
}

pub fn parameters(pairs: &[(&str, &str)]) -> Parameters {
    pairs.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
}
