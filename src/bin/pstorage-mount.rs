//! The FUSE mount.

fn main() -> std::process::ExitCode {
    client::mount_program::main()
}
