//! The chunk server.

fn main() -> std::process::ExitCode {
    engine::daemon::main()
}
