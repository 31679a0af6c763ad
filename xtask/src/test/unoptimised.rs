//! Builds most test programs without optimisation, which takes far longer than their tests. Cargo's profiles can't tell
//! them from the library of their package, so xtask stands in for rustc.

use std::env;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// The test programs that compute for long enough to need optimisation, or that limit stalls.
const OPTIMISED: [&str; 4] = ["engine", "journal", "simulator", "timed"];
/// Set when cargo runs xtask in place of rustc. Its value is the developer's own `RUSTC_WRAPPER`, or empty.
const OUTER_WRAPPER: &str = "PSTORAGE_XTASK_WRAPS";

/// Makes this cargo command compile through xtask.
pub fn wrap(cargo: &mut Command) {
    cargo.env(OUTER_WRAPPER, env::var_os("RUSTC_WRAPPER").unwrap_or_default());
    cargo.env("RUSTC_WRAPPER", env::current_exe().expect("this program is a file"));
}

/// Becomes rustc if cargo has started this process as its wrapper, and otherwise returns.
pub fn exec_if_wrapping(args: &[String]) {
    let Some(outer) = env::var_os(OUTER_WRAPPER) else { return };
    let mut words =
        Some(outer).filter(|outer| !outer.is_empty()).into_iter().chain(args.iter().map(Into::into));
    let mut rustc = Command::new(words.next().expect("cargo names rustc"));
    rustc.args(words);
    if is_cheap_to_run(args) {
        rustc.args(["-C", "opt-level=0"]);
    }
    panic!("rustc: {}", rustc.exec());
}

fn is_cheap_to_run(args: &[String]) -> bool {
    args.iter().any(|arg| arg == "--test")
        && !args.windows(2).any(|pair| pair[0] == "--crate-name" && OPTIMISED.contains(&&*pair[1]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_test_programs_lose_their_optimisation() {
        let is_cheap = |line: &str| is_cheap_to_run(&line.split(' ').map(String::from).collect::<Vec<_>>());
        assert!(is_cheap("rustc --crate-name mds mds/src/lib.rs --test"));
        assert!(is_cheap("rustc --crate-name cluster tests/tests/cluster/main.rs --test"));
        assert!(!is_cheap("rustc --crate-name mds mds/src/lib.rs --crate-type lib"));
        assert!(!is_cheap("rustc --crate-name engine engine/src/lib.rs --test"));
        assert!(!is_cheap("rustc --crate-name simulator tests/tests/simulator/main.rs --test"));
    }
}
