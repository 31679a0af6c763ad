//! Checks that a disk keeps what it has flushed.

fn main() -> std::process::ExitCode {
    pstorage_tools::programs::hwflush_check::main()
}
