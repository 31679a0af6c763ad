//! The manifests against a real API server. `tests/kubernetes.sh` runs their pods.

use crate::site::{driver_program, run, wait_until};
use std::path::Path;
use std::process::{Child, Command, Stdio};

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "needs etcd and Kubernetes: cargo xtask csi-test --manifests"]
fn an_api_server_accepts_the_manifests() {
    assert!(
        std::env::var_os("PSTORAGE_TEST_OUTER_NETWORK").is_some(),
        "fixed ports need a network of the test's own"
    );
    let programs =
        std::env::var("KUBERNETES_PROGRAMS").expect("the directory of etcd, kube-apiserver and kubectl");
    let dir = tempfile::tempdir().unwrap();
    let command = |program: &str, words: &str| {
        let mut command = Command::new(Path::new(&programs).join(program));
        command.args(words.split_whitespace()).current_dir(&dir).env_clear().env("HOME", dir.path());
        command
    };
    let start = |program, words| Server(command(program, words).stderr(Stdio::null()).spawn().unwrap());
    run(Command::new("openssl").args(["genrsa", "-out", "accounts.key", "2048"]).current_dir(&dir));
    std::fs::write(dir.path().join("tokens"), "test,admin,1,system:masters\n").unwrap();
    let _etcd = start(
        "etcd",
        "--data-dir=etcd --unsafe-no-fsync --listen-peer-urls=http://127.0.0.1:2380
         --listen-client-urls=http://127.0.0.1:2379 --advertise-client-urls=http://127.0.0.1:2379",
    );
    let _api = start(
        "kube-apiserver",
        "--etcd-servers=http://127.0.0.1:2379 --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --cert-dir=certs
         --endpoint-reconciler-type=none --token-auth-file=tokens --authorization-mode=RBAC --allow-privileged
         --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key
         --service-account-issuer=test --service-cluster-ip-range=10.0.0.0/24",
    );
    let kubectl = |words: &str| {
        command(
            "kubectl",
            &format!("--server=https://127.0.0.1:6443 --token=test --insecure-skip-tls-verify {words}"),
        )
    };
    let succeeds = |words: &str| kubectl(words).output().unwrap().status.success();
    wait_until("the API server", || {
        std::thread::sleep(std::time::Duration::from_secs(1));
        succeeds("get --raw /readyz")
    });

    // The snapshot class is left out: its type comes with the snapshot controller.
    for file in ["driver.yaml", "example.yaml"] {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy").join(file);
        run(kubectl("apply --validate=strict --warnings-as-errors --filename").arg(path));
    }
    assert_eq!(
        run(&mut kubectl("get csidriver --output=jsonpath={.items[*].metadata.name}")),
        pstorage_csi::driver::NAME
    );
    let may = |what: &str| {
        succeeds(&format!("auth can-i {what} --as=system:serviceaccount:pstorage-csi:controller"))
    };
    assert!(may("create persistentvolumes") && may("patch volumeattachments --subresource=status"));
    assert!(!may("get secrets"));

    // The driver takes the arguments that its pods give it, and gets as far as its socket.
    for workload in ["deployment/controller", "daemonset/node"] {
        let path = "{.spec.template.spec.containers[0].args[*]}";
        let words =
            run(&mut kubectl(&format!("get {workload} --namespace=pstorage-csi --output=jsonpath={path}")));
        let words = words.replace("unix:///csi", &format!("unix://{}/missing", dir.path().display()));
        let ended = Command::new(driver_program()).args(words.split(' ')).output().unwrap();
        assert!(
            String::from_utf8_lossy(&ended.stderr).contains("missing/csi.sock: No such file"),
            "{ended:?}"
        );
    }
}
