//! Builds and tests the Kubernetes driver, which is a workspace of its own in the same target directory.

use super::job::Tally;
use super::programs::{Artifacts, Suite, TestProgram, test_cargo};
use crate::process::{Outcome, command, output, run};
use std::process::Command;

/// The test that needs [`install_kubernetes`].
pub const MANIFESTS_TEST: &str = "manifests::an_api_server_accepts_the_manifests";
/// Debian's packages with the programs that the driver runs, beyond those of util-linux.
const TOOLS: [(&str, &[&str]); 2] = [
    ("e2fsprogs", &["mkfs.ext4", "e2fsck", "resize2fs", "debugfs"]),
    ("xfsprogs", &["mkfs.xfs", "xfs_growfs"]),
];

/// `csi-test [FILTER...]`, or `csi-test --manifests` to check the manifests against a real API server.
pub fn test(args: &[String]) -> Outcome {
    let (suite, tally) = (Suite::build()?, Tally::new());
    let programs = build(&suite)?;
    if args == ["--manifests"] {
        install_kubernetes(&suite)?;
        for program in &programs {
            for test in program.list(&[MANIFESTS_TEST.into()])? {
                tally.run(program.job(&suite.isolate(), &test, &["--ignored"]));
            }
        }
    } else {
        run_tests(&suite, &programs, args, &tally)?;
    }
    tally.finish()
}

pub fn cargo(suite: &Suite, words: &[&str]) -> Command {
    let mut cargo = test_cargo();
    cargo.args(words).args(["--locked", "--manifest-path", "integrations/csi/Cargo.toml"]);
    cargo.arg("--target-dir").arg(&suite.target);
    cargo
}

/// Builds the driver and its tests, and fetches the tools that they need.
pub fn build(suite: &Suite) -> Outcome<Vec<TestProgram>> {
    let mut programs = Artifacts::build(&mut cargo(suite, &["test", "--no-run", "--quiet"]))?.tests;
    let mut tools = Vec::new();
    for (package, names) in TOOLS {
        match output(suite.program("debian-tools").arg(package).args(names)) {
            Ok(dir) => tools.push(dir.trim_end().to_string()),
            Err(_) => {
                println!("{package} can't be fetched: the CSI tests use this machine's tools, or are skipped")
            }
        }
    }
    for program in &mut programs {
        program.name = "csi".into();
        program.variables = vec![
            suite.variable(),
            ("PSTORAGE_TEST_TOOLS", tools.join(":").into()),
            ("KUBERNETES_PROGRAMS", suite.target.join("kubernetes/bin").into()),
        ];
    }
    Ok(programs)
}

/// One test runs at a time: all have volumes of the same names, by which a driver recognises its loop devices.
pub fn run_tests(suite: &Suite, programs: &[TestProgram], filters: &[String], tally: &Tally) -> Outcome {
    programs.iter().try_for_each(|program| Ok(tally.run_all(suite.jobs(program, filters)?, 1)))
}

pub fn install_kubernetes(suite: &Suite) -> Outcome {
    let dir = suite.target.join("kubernetes");
    if dir.join("bin/kube-apiserver").exists() {
        return Ok(());
    }
    let mut install = command("micromamba");
    install.args(["create", "--yes", "--quiet", "--channel", "conda-forge", "--prefix"]).arg(&dir);
    run(install.args(["kubernetes-server", "kubernetes-client", "etcd"]))
}
