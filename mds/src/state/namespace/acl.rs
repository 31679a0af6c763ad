//! POSIX ACLs, from feature level 4 on. The kernels of the hosts enforce them; the MDS keeps them in step with the mode,
//! and passes default ACLs on to new files.
//!
//! Invariants:
//! - an access ACL grants the owner, the mask and others what the mode grants owner, group and others;
//! - an access ACL that says no more than the mode is not stored.

use super::inode::Inode;
use crate::state::answer::{Refusal, refuse};
use wire::Status;
use wire::mds_api::{ACCESS_ACL_XATTR, DEFAULT_ACL_XATTR, FileKind, mode_bits};

// The format of `linux/posix_acl_xattr.h`: the version, then entries of tag u16, permissions u16 and id u32.
const VERSION: [u8; 4] = 2u32.to_le_bytes();
const ENTRY_BYTES: usize = 8;
const OWNER: u8 = 0x01;
const USER: u8 = 0x02;
const OWNING_GROUP: u8 = 0x04;
const GROUP: u8 = 0x08;
const MASK: u8 = 0x10;
const OTHERS: u8 = 0x20;
/// FUSE reads an ACL into one page, and denies all access if it is longer.
const MAX_BYTES: usize = 4096;

/// A valid ACL.
struct Acl {
    bytes: Vec<u8>,
    /// The offsets of the permissions that stand for the mode's owner, group and others.
    classes: [usize; 3],
}

impl Acl {
    fn parse(bytes: &[u8]) -> Option<Acl> {
        let entries = bytes.strip_prefix(&VERSION)?;
        if bytes.len() > MAX_BYTES || !entries.len().is_multiple_of(ENTRY_BYTES) {
            return None;
        }
        let (mut seen, mut classes) = (0u8, [0; 3]);
        for (n, entry) in entries.chunks_exact(ENTRY_BYTES).enumerate() {
            let &[tag, 0, 0..=7, 0, ..] = entry else { return None };
            // Tags ascend, and only those that name somebody repeat.
            let repeats = matches!(tag, USER | GROUP) && seen < tag << 1;
            if !tag.is_power_of_two() || tag > OTHERS || tag <= seen && !repeats {
                return None;
            }
            seen |= tag;
            let at = VERSION.len() + n * ENTRY_BYTES + 2;
            match tag {
                OWNER => classes[0] = at,
                OWNING_GROUP | MASK => classes[1] = at,
                OTHERS => classes[2] = at,
                _ => {}
            }
        }
        let needed = OWNER | OWNING_GROUP | OTHERS | if seen & (USER | GROUP) == 0 { 0 } else { MASK };
        (seen & needed == needed).then(|| Acl { bytes: bytes.to_vec(), classes })
    }

    fn permissions(&self) -> u32 {
        self.classes.iter().fold(0, |mode, at| mode << 3 | u32::from(self.bytes[*at]))
    }

    /// Makes it the file's access ACL, with the permissions of the file's mode.
    fn store_in(mut self, inode: &mut Inode) {
        for (at, shift) in self.classes.into_iter().zip([6, 3, 0]) {
            self.bytes[at] = (inode.mode >> shift & 7) as u8;
        }
        let is_minimal = self.bytes.len() == VERSION.len() + 3 * ENTRY_BYTES;
        inode.change_extras(|extras| match is_minimal {
            true => extras.xattrs.remove(ACCESS_ACL_XATTR),
            false => extras.xattrs.insert(ACCESS_ACL_XATTR.into(), self.bytes),
        });
    }
}

/// Sets one of the two ACLs.
pub(in crate::state) fn set(inode: &mut Inode, name: &str, value: &[u8]) -> Result<(), Refusal> {
    let Some(acl) = Acl::parse(value) else {
        return refuse(Status::InvalidArgument, "not a valid ACL of at most 511 entries");
    };
    match (name, inode.kind()) {
        (_, FileKind::Symlink) => return refuse(Status::NotSupported, "a symbolic link has no ACL"),
        (ACCESS_ACL_XATTR, _) => {
            inode.mode = inode.mode & !0o777 | acl.permissions();
            acl.store_in(inode);
        }
        (_, FileKind::Directory) => _ = inode.change_extras(|e| e.xattrs.insert(name.into(), acl.bytes)),
        _ => return refuse(Status::Denied, "only a directory has a default ACL"),
    }
    Ok(())
}

/// The mode was set.
pub(in crate::state) fn follow_mode(inode: &mut Inode) {
    inode.mode &= mode_bits::STORED;
    if let Some(acl) = inode.xattr(ACCESS_ACL_XATTR).and_then(|bytes| Acl::parse(bytes)) {
        acl.store_in(inode);
    }
}

/// Applies the directory's default ACL to a new file, or else the umask that came with its mode.
pub(in crate::state) fn inherit(directory: &Inode, new: &mut Inode) {
    let default = directory.xattr(DEFAULT_ACL_XATTR).filter(|_| new.kind() != FileKind::Symlink);
    let Some(acl) = default.and_then(|bytes| Acl::parse(bytes)) else {
        new.mode = mode_bits::apply_umask(new.mode);
        return;
    };
    if new.kind() == FileKind::Directory {
        new.change_extras(|extras| extras.xattrs.insert(DEFAULT_ACL_XATTR.into(), acl.bytes.clone()));
    }
    new.mode &= mode_bits::STORED & !0o777 | acl.permissions();
    acl.store_in(new);
}

/// The bits of the mode in attributes that tell which ACLs the file has.
pub(in crate::state) fn bits_of(inode: &Inode) -> u32 {
    let bit = |name, bit| inode.xattr(name).map_or(0, |_| bit);
    bit(ACCESS_ACL_XATTR, mode_bits::ACCESS_ACL) | bit(DEFAULT_ACL_XATTR, mode_bits::DEFAULT_ACL)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn bytes(entries: &[(u8, u8)]) -> Vec<u8> {
        let entries = entries.iter().flat_map(|(tag, permissions)| [*tag, 0, *permissions, 0, 33, 0, 0, 0]);
        VERSION.into_iter().chain(entries).collect()
    }

    proptest! {
        /// The grammar of acl(5), as a list of how often each tag may come.
        #[test]
        fn exactly_the_acls_of_posix_are_taken(
            counts in [0..3usize, 0..3, 0..3, 0..3, 0..3, 0..3], swap in 0..24usize, permissions in 0..9u8,
        ) {
            let tags = (0..6).flat_map(|n| std::iter::repeat_n((1u8 << n, permissions), counts[n]));
            let mut entries: Vec<(u8, u8)> = tags.collect();
            if swap + 1 < entries.len() {
                entries.swap(swap, swap + 1);
            }
            let [owner, users, group, groups, mask, others] = counts;
            let is_whole = [owner, group, others] == [1; 3] && (mask == 1 || mask + users + groups == 0);
            let parsed = Acl::parse(&bytes(&entries)).map(|acl| acl.permissions());
            let is_valid = is_whole && entries.is_sorted() && permissions < 8;
            prop_assert_eq!(parsed, is_valid.then_some(u32::from(permissions) * 0o111));
        }
    }

    #[test]
    fn the_mask_stands_for_the_group_and_broken_lists_are_refused() {
        let good = bytes(&[(OWNER, 6), (USER, 7), (USER, 1), (OWNING_GROUP, 0), (MASK, 5), (OTHERS, 4)]);
        assert_eq!(Acl::parse(&good).map(|acl| acl.permissions()), Some(0o654));
        assert!((0..good.len()).all(|len| Acl::parse(&good[..len]).is_none()));
        let long = [&[(OWNER, 6)], &[(USER, 7); 508][..], &[(OWNING_GROUP, 0), (MASK, 5), (OTHERS, 4)]];
        assert!(Acl::parse(&bytes(&long.concat())).is_none());
        assert!(Acl::parse(&bytes(&[(OWNER, 6), (OWNING_GROUP, 0), (OTHERS, 4), (0x80, 1)])).is_none());
    }
}
