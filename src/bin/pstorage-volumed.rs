//! The daemon that serves a host's disks.

fn main() -> std::process::ExitCode {
    volumed::program::main()
}
