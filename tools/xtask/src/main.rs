//! `cargo xtask`: the developers' commands. This program has no dependencies, so that it starts at once.

mod bench;
mod counts;
mod lint;
mod mutants;
mod process;
mod test;
mod upgrade;

use process::{Outcome, run, script};
use std::process::ExitCode;

const USAGE: &str = "\
Usage: cargo xtask COMMAND

  quick            the format, the unit tests and the short simulations: quick [FILTER...]
  test             the tests of CI, or those whose names contain a FILTER: test [FILTER...]
  steady-test      the same tests ten times, beside a busy loop: steady-test [--runs N] [FILTER...]
  counts           instructions and cache misses of the release programs, against their budgets:
                   counts [--programs DIR] [--keep DIR] [--only daemon|servers]
  growth           what operations cost with N and 10 N guests: growth [--small] [--keep DIR] [FILTER...]
  upgrade-test     a rolling upgrade from the last release and back, under load: upgrade-test [--old DIR] [--older DIR] [--new DIR]
  host-test        three hosts with systemd, the package and guests, through boots, an upgrade and Pacemaker: host-test [--programs DIR]
  kubernetes-test  the Kubernetes driver under two kubelets, through kills and an upgrade: kubernetes-test [--programs DIR]
  csi-test         only the tests of the Kubernetes driver: csi-test [FILTER...], or csi-test --manifests
  release-test     all tests and all long checks, on the release build: release-test [--resume] [FILTER...]
  lint-scripts     the linters and type checkers of shell, Python, Perl and JavaScript
  mutants          the simulator must find each deliberate defect: mutants [--quick] [NAME...]
  bench            measure, and regenerate docs/benchmarks.md: bench [NAME...], or bench --render
  package          the .deb or .rpm package: package [deb|rpm] [OPTIONS of packaging/deb.sh];
                   the .deb of the Proxmox VE plugin: package proxmox [-o DIR]";

fn package(args: &[String]) -> Outcome {
    match args.split_first() {
        Some((kind, options)) if kind == "deb" || kind == "rpm" => {
            run(script(&format!("packaging/{kind}.sh")).args(options))
        }
        Some((kind, options)) if kind == "proxmox" => {
            run(script("integrations/proxmox/deb.sh").args(options))
        }
        _ => run(script("packaging/deb.sh").args(args)),
    }
}

/// `release-test` finds these scripts by itself.
fn script_test(name: &str, path: &str, args: &[String]) -> Outcome {
    let mut test = script(path);
    match args {
        [] => {}
        [flag, dir] if flag == "--programs" => {
            let dir = std::fs::canonicalize(dir).map_err(|e| format!("{dir}: {e}"))?;
            test.env("BIN", dir).env("NO_BUILD", "1");
        }
        _ => return Err(format!("usage: {name} [--programs DIR]")),
    }
    run(&mut test)
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let (command, args) = args.split_first().map_or(("", &[][..]), |(command, args)| (command, args));
    let outcome = match command {
        "quick" => test::quick(args),
        "test" => test::all(args),
        "steady-test" => test::steady::test(args),
        "counts" => counts::counts(args),
        "growth" => test::Suite::build().and_then(|suite| run(suite.program("growth").args(args))),
        "upgrade-test" => upgrade::upgrade_test(args),
        "host-test" => script_test(command, "tests/hosts.sh", args),
        "kubernetes-test" => script_test(command, "tests/kubernetes.sh", args),
        "csi-test" => test::csi::test(args),
        "release-test" => test::release::test(args),
        "lint-scripts" => lint::scripts(),
        "mutants" => mutants::mutants(args),
        "bench" => bench::bench(args),
        "package" => package(args),
        "help" | "-h" | "--help" => Ok(println!("{USAGE}")),
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    outcome.map_or_else(
        |why| {
            eprintln!("xtask {command}: {why}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}
