//! `cargo xtask csi-test`: the lints and tests of the Kubernetes driver, which is a workspace of its own.

use crate::process::{Outcome, cargo, command, run, top};
use std::process::Command;

fn in_driver(words: &[&str]) -> Command {
    let mut cargo = cargo();
    cargo.current_dir(top().join("integrations/csi")).args(words);
    cargo.env("CARGO_TARGET_DIR", top().join("target/csi"));
    cargo
}

/// With `--manifests` first, checks the manifests against a real API server instead. Other words filter the tests.
pub fn test(args: &[String]) -> Outcome {
    run(&mut in_driver(&["fmt", "--check"]))?;
    run(&mut in_driver(&["clippy", "--locked", "--all-targets", "--", "-D", "warnings"]))?;
    run(cargo().args(["build", "--package", "pstorage", "--package", "pstorage-tests", "--bins"]))?;
    let programs = top().join("target/debug");
    // Each test program gets a network and mounts of its own.
    let runner = format!("target.'cfg(all())'.runner=[{:?}]", programs.join("isolate"));
    let mut tests = in_driver(&["test", "--locked", "--config", &runner]);
    tests.env("PSTORAGE_PROGRAMS", programs);
    if args.first().is_none_or(|first| first != "--manifests") {
        // The nodes of all tests share this kernel's loop devices.
        return run(tests.args(["--", "--test-threads=1"]).args(args));
    }
    let kubernetes = top().join("target/kubernetes");
    if !kubernetes.join("bin/kube-apiserver").exists() {
        let mut install = command("micromamba");
        install.args(["create", "--yes", "--quiet", "--channel", "conda-forge", "--prefix"]).arg(&kubernetes);
        run(install.args(["kubernetes-server", "kubernetes-client", "etcd"]))?;
    }
    run(tests.env("KUBERNETES_PROGRAMS", kubernetes.join("bin")).args(["--", "--ignored", "manifests"]))
}
