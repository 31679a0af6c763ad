//! Manages iSCSI targets.

fn main() -> std::process::ExitCode {
    iscsi_admin::programs::admin::main()
}
