//! The metadata server.

fn main() -> std::process::ExitCode {
    mds::daemon::main()
}
