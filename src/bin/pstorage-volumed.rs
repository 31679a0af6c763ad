//! The daemon that serves a host's disks.

fn main() -> std::process::ExitCode {
    pstorage_tools::programs::volumed::main()
}
