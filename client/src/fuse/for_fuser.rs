//! The mount's settings for a program that serves a file system of its own with the crate fuser.

use super::MountOptions;
use super::kernel::{KernelConfig, Version};
use fuser::{Config, MountOption, SessionACL};

/// The configuration for a mount of `source`.
pub fn config(source: &str, options: &MountOptions) -> Config {
    let mut config = Config::default();
    config.mount_options = options.mount_options.clone();
    config.mount_options.push(MountOption::FSName(source.into()));
    // With `Subtype` the kernel would not learn the type, and `mount -o remount` would find no helper.
    config.mount_options.push(MountOption::CUSTOM("subtype=pstorage".into()));
    config.mount_options.push(MountOption::DefaultPermissions);
    config.acl = if options.only_owner { SessionACL::Owner } else { SessionACL::All };
    config
}

/// Requests the features of the kernel that the mount uses, except those that need a handler for locks or ACLs.
pub fn negotiate(config: &mut fuser::KernelConfig) {
    use fuser::InitFlags as Flags;
    let needs_handlers =
        Flags::FUSE_POSIX_LOCKS | Flags::FUSE_POSIX_ACL | Flags::FUSE_DONT_MASK | Flags::FUSE_SETXATTR_EXT;
    let fuser::Version(major, minor) = config.kernel_abi();
    let ours =
        KernelConfig::negotiated(Version(major, minor), (config.capabilities() - needs_handlers).bits());
    // These can't fail: the kernel has offered the features, and the limits are within fuser's.
    let _ = config.add_capabilities(Flags::from_bits_retain(ours.flags().bits()));
    let (write_bytes, background) = ours.limits();
    let _ = (config.set_max_write(write_bytes), config.set_max_background(background));
}

/// How the kernel has to treat a file opened with `flags`.
pub fn open_flags(flags: i32) -> fuser::FopenFlags {
    fuser::FopenFlags::from_bits_retain(super::filesystem::open_flags(flags).bits())
}
