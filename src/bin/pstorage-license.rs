//! Creates and signs licenses.

fn main() -> std::process::ExitCode {
    pstorage_tools::programs::license::main()
}
