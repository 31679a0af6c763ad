//! Spends less time on optimising the code of tests than Cargo's profiles can: they do not tell a test program from the
//! library of its package, and know only LLVM's whole levels. So xtask stands in for rustc.

use super::clippy;
use std::env;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

/// The test programs that compute for long enough to need optimisation, or that limit stalls.
const OPTIMISED_TESTS: [&str; 4] = ["engine", "journal", "simulator", "timed"];
/// Large libraries. The loops that need vector instructions are in others.
const LARGE_LIBRARIES: [&str; 6] = ["client", "engine", "iscsi", "mds", "pstorage_tests", "shards"];
/// Inlining, and the passes that clean up after it (docs/decisions/014-no-lto.md).
const FEW_PASSES: [&str; 2] = [
    "-Cno-prepopulate-passes",
    "-Cpasses=function(lower-expect,simplifycfg,sroa),\
     cgscc(inline,function-attrs,function(sroa,early-cse,instcombine<no-verify-fixpoint>,simplifycfg,memcpyopt)),\
     globaldce,\
     function(jump-threading,memcpyopt,dse,sroa,loop-mssa(loop-rotate,licm),instcombine<no-verify-fixpoint>,simplifycfg)",
];
/// Tests start thousands of programs, each of which would otherwise relocate 100,000 addresses.
const FIXED_ADDRESSES: &str = "-Crelocation-model=static";
const WITH_UNSAFE_CODE: [&str; 3] = ["base", "host", "shards"];
/// Set when cargo runs xtask in place of rustc. Its value is the developer's own `RUSTC_WRAPPER`, or empty.
const OUTER_WRAPPER: &str = "PSTORAGE_XTASK_WRAPS";

#[derive(PartialEq, Debug)]
enum Optimisation {
    None,
    FewPasses,
    OfProfile,
}

/// Makes this cargo command compile through xtask.
pub fn wrap(cargo: &mut Command) {
    cargo.env(OUTER_WRAPPER, env::var_os("RUSTC_WRAPPER").unwrap_or_default());
    cargo.env("RUSTC_WRAPPER", env::current_exe().expect("this program is a file"));
}

/// Becomes rustc if cargo has started this process as its wrapper, and otherwise returns.
pub fn exec_if_wrapping(args: &[String]) {
    let Some(outer) = env::var_os(OUTER_WRAPPER) else { return };
    if args[0] != clippy::DRIVER || clippy_may_compile(args) {
        panic!("{}: {}", args[0], compiler(outer, args).exec());
    }
    // rustc goes first, because other crates wait for its metadata.
    let args = &args[1..];
    if !compiler(outer, args).arg("--cap-lints=allow").status().expect("rustc starts").success() {
        std::process::exit(1);
    }
    // Clippy's list of inputs replaces rustc's, so that Cargo also watches clippy.toml and CLIPPY_ARGS.
    let mut lint = clippy::lint_only(args.iter().map(String::as_str));
    panic!("{}: {}", clippy::DRIVER, lint.arg("--emit=dep-info").exec());
}

/// Clippy's driver turns off the optimisation of MIR, and the checks of raw pointers.
fn clippy_may_compile(args: &[String]) -> bool {
    let optimised = has_option(args, "opt-level=") && optimisation_for(args) != Optimisation::None;
    !optimised && !WITH_UNSAFE_CODE.contains(&crate_name(args))
}

fn compiler(outer: OsString, args: &[String]) -> Command {
    let mut words =
        Some(outer).filter(|outer| !outer.is_empty()).into_iter().chain(args.iter().map(Into::into));
    let mut rustc = Command::new(words.next().expect("cargo names rustc"));
    rustc.args(words);
    if env::var_os("CARGO_BIN_NAME").is_some() || args.iter().any(|arg| arg == "--test") {
        rustc.arg(FIXED_ADDRESSES);
    }
    match optimisation_for(args) {
        Optimisation::None => {
            // Cargo omits the setting where it is the default of the profile's level, and level 0 has another default.
            if has_option(args, "opt-level=") && !has_option(args, "debug-assertions") {
                rustc.arg("-Cdebug-assertions=off");
            }
            rustc.arg("-Copt-level=0");
        }
        // Another version of LLVM may have other names for its passes.
        Optimisation::FewPasses if accepts(&args[0], &FEW_PASSES) => _ = rustc.args(FEW_PASSES),
        Optimisation::FewPasses | Optimisation::OfProfile => {}
    }
    rustc
}

fn has_option(args: &[String], prefix: &str) -> bool {
    args.iter().any(|arg| arg.starts_with(prefix))
}

fn crate_name(args: &[String]) -> &str {
    args.windows(2).find(|pair| pair[0] == "--crate-name").map_or("", |pair| &pair[1])
}

fn optimisation_for(args: &[String]) -> Optimisation {
    let has = |word: &str| args.iter().any(|arg| arg == word);
    let name = crate_name(args);
    if has("--test") && !OPTIMISED_TESTS.contains(&name) {
        Optimisation::None
    } else if has("opt-level=2") && (has("--test") || LARGE_LIBRARIES.contains(&name)) {
        Optimisation::FewPasses
    } else {
        Optimisation::OfProfile
    }
}

/// Whether an empty crate compiles with these flags.
fn accepts(rustc: &str, flags: &[&str]) -> bool {
    // rustc has its temporary files in the working directory, named after the crate.
    let name = format!("--crate-name=pstorage_probe_{}", std::process::id());
    let mut probe = Command::new(rustc);
    probe.args(["-", &name, "--crate-type=lib", "-O", "--emit=asm=-"]).args(flags);
    probe.current_dir(env::temp_dir()).stdin(Stdio::null()).output().is_ok_and(|ended| ended.status.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_test_programs_lose_their_optimisation() {
        for (words, expected) in [
            ("mds mds/src/lib.rs --test", Optimisation::None),
            ("cluster tests/tests/cluster/main.rs --test", Optimisation::None),
            ("mds mds/src/lib.rs --crate-type lib", Optimisation::FewPasses),
            ("engine engine/src/lib.rs --test", Optimisation::FewPasses),
            ("simulator tests/tests/simulator/main.rs --test", Optimisation::FewPasses),
            ("base shards/base/src/lib.rs --crate-type lib", Optimisation::OfProfile),
        ] {
            let line = format!("rustc -C opt-level=2 --crate-name {words}");
            assert_eq!(optimisation_for(&line.split(' ').map(String::from).collect::<Vec<_>>()), expected);
        }
    }

    #[test]
    fn clippy_compiles_only_safe_and_unoptimised_code() {
        for (words, expected) in [
            ("web", true),
            ("mds -C opt-level=2 --test", true),
            ("mds -C opt-level=2", false),
            ("engine -C opt-level=2 --test", false),
            ("host", false),
            ("shards -C opt-level=2 --test", false),
        ] {
            let line = format!("clippy-driver rustc --crate-name {words}");
            let args: Vec<_> = line.split(' ').map(String::from).collect();
            assert_eq!(clippy_may_compile(&args), expected, "{words}");
        }
    }

    #[test]
    fn a_pass_that_llvm_does_not_know_is_noticed() {
        assert!(accepts("rustc", &["-Cpasses=globaldce"]) && !accepts("rustc", &["-Cpasses=no-such-pass"]));
    }
}
