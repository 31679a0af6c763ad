//! What `/proc` tells about the thread behind a request. Reading it is slow, so this is for rare cases only.

use std::os::unix::fs::FileExt;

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
    is_in(pid, CALLS)
}

pub fn is_opening(pid: u32) -> bool {
    #[cfg(target_arch = "x86_64")]
    const CALLS: &[libc::c_long] = &[libc::SYS_open, libc::SYS_creat, libc::SYS_openat, libc::SYS_openat2];
    #[cfg(not(target_arch = "x86_64"))]
    const CALLS: &[libc::c_long] = &[libc::SYS_openat, libc::SYS_openat2];
    is_in(pid, CALLS)
}

/// Whether a group is among the thread's supplementary ones, which FUSE does not tell. True if that is not known.
pub fn may_be_in_group(pid: u32, gid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let groups = status.lines().find_map(|line| line.strip_prefix("Groups:"));
    groups.is_none_or(|groups| groups.split_whitespace().any(|group| group.parse() == Ok(gid)))
}

/// Whether the thread has `CAP_SYS_ADMIN`, and not just in a user namespace of its own. False if that is not known.
pub fn has_sys_admin(pid: u32) -> bool {
    const CAP_SYS_ADMIN: u64 = 1 << 21;
    let read = |path: &str| std::fs::read_to_string(path).ok();
    let status = read(&format!("/proc/{pid}/status")).unwrap_or_default();
    let effective =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("CapEff:")?.trim(), 16).ok());
    effective.is_some_and(|effective| effective & CAP_SYS_ADMIN != 0)
        && read(&format!("/proc/{pid}/uid_map")) == read("/proc/self/uid_map")
}

/// The kernel opens a file once more for `lsattr` and `chattr`, and the directories above a file handle. It then has no
/// path to walk again.
pub fn opens_without_path(pid: u32) -> bool {
    is_in(pid, &[libc::SYS_ioctl, libc::SYS_open_by_handle_at])
}

fn is_in(pid: u32, calls: &[libc::c_long]) -> bool {
    system_call(pid).is_some_and(|(number, _)| calls.contains(&number))
}

/// The number and the arguments of the system call in which the thread waits.
fn system_call(pid: u32) -> Option<(libc::c_long, Vec<u64>)> {
    let call = std::fs::read_to_string(format!("/proc/{pid}/syscall")).ok()?;
    let mut words = call.split_whitespace();
    let number = words.next()?.parse().ok()?;
    Some((number, words.map_while(|word| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok()).collect()))
}

/// Whether the thread looks up `name` as the new name of a `mkdir`, `mknod`, `symlink`, `link` or `bind`. False if its
/// paths have that name twice, or the mount may not look at it. It reads the thread's memory, which may be a mapped file
/// of this mount: the client's thread must not call it.
pub fn is_making(pid: u32, name: &[u8]) -> bool {
    let Some(paths) = paths_of_making(pid) else { return false };
    let mut components = paths.rsplit(|byte| *byte == b'/').filter(|component| !component.is_empty());
    components.next() == Some(name) && components.all(|component| component != name)
}

/// The paths that such a call walks, joined by `/`. That of the new name is the last.
fn paths_of_making(pid: u32) -> Option<Vec<u8>> {
    const FAMILY_BYTES: u64 = size_of::<libc::sa_family_t>() as u64;
    let (number, arguments) = system_call(pid)?;
    let path = |argument: usize| text_at(pid, *arguments.get(argument)?, u64::MAX);
    match number {
        #[cfg(target_arch = "x86_64")]
        libc::SYS_mkdir | libc::SYS_mknod => path(0),
        #[cfg(target_arch = "x86_64")]
        libc::SYS_symlink => path(1),
        #[cfg(target_arch = "x86_64")]
        libc::SYS_link => Some([path(0)?, path(1)?].join(&b'/')),
        libc::SYS_mkdirat | libc::SYS_mknodat => path(1),
        libc::SYS_symlinkat => path(2),
        libc::SYS_linkat => Some([path(1)?, path(3)?].join(&b'/')),
        libc::SYS_bind => text_at(
            pid,
            arguments.get(1)?.checked_add(FAMILY_BYTES)?,
            arguments.get(2)?.checked_sub(FAMILY_BYTES)?,
        ),
        _ => None,
    }
}

/// A string in the thread's memory.
fn text_at(pid: u32, address: u64, max_bytes: u64) -> Option<Vec<u8>> {
    let mut text = vec![0; max_bytes.min(libc::PATH_MAX as u64) as usize];
    std::fs::File::open(format!("/proc/{pid}/mem")).ok()?.read_at(&mut text, address).ok()?;
    text.split(|byte| *byte == 0).next().map(<[u8]>::to_vec)
}

/// Whether the thread is the only one of its process, and has a file with this inode number open: a shell that writes to
/// the file which it has locked, or a child of that shell. Linux shows the number from 5.14 on.
pub fn has_open(pid: u32, inode: u64) -> bool {
    const MAX_DESCRIPTORS: usize = 256;
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let Ok(descriptors) = std::fs::read_dir(format!("/proc/{pid}/fdinfo")) else { return false };
    let wanted = format!("\nino:\t{inode}\n");
    let mut infos =
        descriptors.flatten().take(MAX_DESCRIPTORS).map(|entry| std::fs::read_to_string(entry.path()));
    status.contains("\nThreads:\t1\n") && infos.any(|info| info.is_ok_and(|info| info.contains(&wanted)))
}

/// Whether the process has a shared, writable mapping of a file with this inode number. True if the mount may not look at it.
/// As [`is_making`], it can wait for the process's memory.
pub fn may_store_into(pid: u32, inode: u64) -> bool {
    let inode = inode.to_string();
    let is_such = |line: &str| {
        let mut words = line.split_ascii_whitespace();
        words.nth(1).is_some_and(|rights| rights.contains('w') && rights.ends_with('s'))
            && words.nth(2) == Some(inode.as_str())
    };
    match std::fs::read(format!("/proc/{pid}/maps")) {
        Ok(maps) => String::from_utf8_lossy(&maps).lines().any(is_such),
        // The kernel writes the pages of a mapping when that ends.
        Err(error) => error.kind() != std::io::ErrorKind::NotFound,
    }
}

/// Whether the program sets up loop devices. It takes `EBUSY` to mean that another one has taken the device, and tries
/// the next one for ever.
pub fn sets_up_loops(pid: u32) -> bool {
    matches!(name_of(pid).trim_end(), "mount" | "losetup")
}

fn name_of(pid: u32) -> String {
    std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default()
}

/// By its names upstream, in Red Hat's distributions and in Proxmox VE.
pub fn is_qemu(pid: u32) -> bool {
    let name = name_of(pid);
    name.starts_with("qemu-system") || matches!(name.trim_end(), "qemu-kvm" | "kvm")
}

/// Whether a QEMU is known to be no target of a migration. As [`is_making`], it reads the process's memory.
pub fn boots_guest(pid: u32) -> bool {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    !line.is_empty()
        && !line.split(|byte| *byte == 0).any(|word| matches!(word, b"-incoming" | b"--incoming"))
}
