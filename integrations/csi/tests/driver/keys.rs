//! Volumes that are encrypted with the keys in Kubernetes' secrets.

use crate::site::*;
use pstorage_csi::messages::*;
use std::fs;
use std::path::PathBuf;
use tonic::Code;

const MARKER: &str = "The plaintext of a tenant's pod.";

pub fn secret(name: &str, digit: char) -> Parameters {
    parameters(&[(name, &format!("# a key\n{}\n", digit.to_string().repeat(64)))])
}

pub fn encrypted(key: &str, secrets: Parameters, request: CreateVolumeRequest) -> CreateVolumeRequest {
    CreateVolumeRequest { parameters: parameters(&[("encryption-key", key)]), secrets, ..request }
}

fn start_pod(
    site: &Site,
    node: &Plugin,
    id: &str,
    capability: &VolumeCapability,
    secrets: Parameters,
) -> PathBuf {
    site.controller.twice::<Empty>("ControllerPublishVolume", &node.attaching(id, capability));
    node.twice::<Empty>("NodeStageVolume", &StageRequest { secrets, ..node.staging(id, capability) });
    node.twice::<Empty>("NodePublishVolume", &node.publishing(id, capability, id));
    node.path(id)
}

#[test]
fn a_host_has_a_key_only_while_it_has_a_volume_of_it() {
    let Some(site) = Site::new() else { return };
    let ([a, b], key) = (&site.nodes, secret("t", 'a'));
    let (ext4, shared) =
        (mounted("ext4", mode::SINGLE_NODE_WRITER), mounted("", mode::MULTI_NODE_MULTI_WRITER));
    let is_lent = |name: &str| site.cluster.path(&format!("lent/{name}.key")).exists();
    let create = |request| site.controller.call::<VolumeEntry>("CreateVolume", &request);

    let why = refused(
        create(encrypted("t", parameters(&[("t", "hunter2")]), creating("image", 32, &ext4))),
        Code::InvalidArgument,
    );
    assert!(!why.contains("hunter2"), "{why}");
    assert!(
        create(encrypted("t", Parameters::new(), creating("image", 32, &ext4)))
            .unwrap_err()
            .message()
            .contains("lacks the key")
    );
    site.create(&encrypted("t", key.clone(), creating("image", 32, &ext4)));
    site.create(&encrypted("t", key.clone(), creating("directory", 32, &shared)));
    refused(create(creating("image", 32, &ext4)), Code::AlreadyExists);
    assert!(!is_lent("t"));

    site.controller.act("ControllerPublishVolume", &a.attaching("image", &ext4)).unwrap();
    for secrets in [Parameters::new(), secret("t", 'b')] {
        let staging = StageRequest { secrets, ..a.staging("image", &ext4) };
        assert!(refused(a.act("NodeStageVolume", &staging), Code::FailedPrecondition).contains("its key"));
        assert!(!is_lent("t"));
    }
    let with_another = key.clone().into_iter().chain(secret("other", 'c')).collect();
    write_synced(&start_pod(&site, a, "image", &ext4, with_another).join("f"), MARKER).unwrap();
    write_synced(&start_pod(&site, a, "directory", &shared, key.clone()).join("f"), MARKER).unwrap();
    site.controller.twice::<SnapshotEntry>("CreateSnapshot", &snapshotting("image", "s"));
    site.stop_pod(a, "image");
    assert!(is_lent("t") && !is_lent("other"));
    site.stop_pod(a, "directory");
    assert!(!is_lent("t"));

    // A clone keeps its original's key, unless its class has another.
    let both: Parameters = key.clone().into_iter().chain(secret("u", 'd')).collect();
    site.create(&encrypted("u", both.clone(), from_snapshot("s", creating("copy", 32, &ext4))));
    site.create(&CreateVolumeRequest {
        secrets: key.clone(),
        ..from_snapshot("s", creating("clone", 32, &ext4))
    });
    site.create(&from_volume("directory", creating("tree", 32, &shared)));
    refused(
        create(encrypted("u", both, from_volume("directory", creating("x", 32, &shared)))),
        Code::InvalidArgument,
    );
    for (id, capability, secrets) in
        [("copy", &ext4, secret("u", 'd')), ("clone", &ext4, key.clone()), ("tree", &shared, key)]
    {
        let pod = start_pod(&site, b, id, capability, secrets);
        assert_eq!(fs::read_to_string(pod.join("f")).unwrap(), MARKER);
        write_synced(&pod.join("new"), MARKER).unwrap();
        site.stop_pod(b, id);
    }

    let is_stored = || {
        let mut grep = site.cluster.command("grep");
        grep.args(["-rqaF", "-D", "skip", MARKER])
            .args(["cs1", "cs2"].map(|name| site.cluster.path(name)))
            .status()
            .unwrap()
            .success()
    };
    assert!(!is_stored());
    site.create(&creating("plain", 32, &shared));
    write_synced(&site.start_pod(a, "plain", &shared).join("f"), MARKER).unwrap();
    assert!(is_stored());
}
