//! Manages iSCSI targets.

fn main() -> std::process::ExitCode {
    iscsi_gateway::programs::admin::main()
}
