//! The iSCSI gateway.

fn main() -> std::process::ExitCode {
    iscsi_gateway::programs::daemon::main()
}
