//! What `/proc` tells about the thread behind a request. Reading it is slow, so this is for rare cases only.

/// nfsd passes `ESTALE` on to its clients, and has no path to walk again.
pub fn is_kernel(pid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
    status.is_ok_and(|status| !status.lines().any(|line| line.starts_with("VmSize:")))
}

/// Whether the thread waits in one of the `rename` system calls. False if the mount may not look at it.
pub fn is_renaming(pid: u32) -> bool {
    #[cfg(target_arch = "x86_64")]
    const CALLS: &[libc::c_long] = &[libc::SYS_rename, libc::SYS_renameat, libc::SYS_renameat2];
    /// 38 is `renameat`, which not every C library names.
    #[cfg(target_arch = "aarch64")]
    const CALLS: &[libc::c_long] = &[38, libc::SYS_renameat2];
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    const CALLS: &[libc::c_long] = &[libc::SYS_renameat2];
    let call = std::fs::read_to_string(format!("/proc/{pid}/syscall")).unwrap_or_default();
    call.split(' ')
        .next()
        .and_then(|number| number.parse().ok())
        .is_some_and(|number| CALLS.contains(&number))
}
