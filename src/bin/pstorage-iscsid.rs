//! The iSCSI gateway.

fn main() -> std::process::ExitCode {
    iscsi_admin::programs::daemon::main()
}
