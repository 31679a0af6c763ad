//! Measures disks, networks and clusters.

fn main() -> std::process::ExitCode {
    perf::program::main()
}
