//! The administrator's command.

fn main() -> std::process::ExitCode {
    pstorage_tools::programs::pstorage::main()
}
