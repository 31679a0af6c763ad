//! The ioctls behind `lsattr` and `chattr`. The only flag is `i`, which the MDS enforces for all hosts.
//! Also the ioctl by which QEMU learns the alignment of direct I/O.

use super::convert;
use super::device::{Body, Reply, Row};
use super::filesystem::Fs;
use super::requests::{Completion, wait};
use crate::call::Call;
use crate::posix::PosixCall;
use wire::mds_api::{FileAttr, mode_bits};

// Constants of `linux/fs.h`. The kernel checks permissions for exactly these numbers, and passes all others on unchecked.
const GET_FLAGS: u32 = libc::FS_IOC_GETFLAGS as u32;
const SET_FLAGS: u32 = libc::FS_IOC_SETFLAGS as u32;
const GET_FSXATTR: u32 = libc::_IOR::<[u8; FSXATTR_BYTES]>(b'X' as u32, 31) as u32;
const SET_FSXATTR: u32 = libc::_IOW::<[u8; FSXATTR_BYTES]>(b'X' as u32, 32) as u32;
const FSXATTR_BYTES: usize = 28;
/// `XFS_IOC_DIOINFO`.
const GET_DIO_INFO: u32 = libc::_IOR::<[u32; 3]>(b'X' as u32, 30) as u32;
const IMMUTABLE_FLAG: u32 = 0x10;
const IMMUTABLE_XFLAG: u32 = 0x08;

pub enum Step {
    /// `bit` stands for the flag in this ioctl; `wanted`: the flags to set.
    Get {
        bit: u32,
        wanted: Option<u32>,
        out_bytes: usize,
    },
    Set,
}

/// `None`: the request is too short.
pub fn ioctl(fs: &Fs, reply: Reply, mut body: Body<'_>) -> Option<()> {
    let (_handle, _flags, command) = (body.u64()?, body.u32()?, body.u32()?);
    let (_argument, _in_bytes, out_bytes) = (body.u64()?, body.u32()?, body.u32()? as usize);
    let (bit, wanted) = match command {
        GET_FLAGS => (IMMUTABLE_FLAG, None),
        GET_FSXATTR => (IMMUTABLE_XFLAG, None),
        SET_FLAGS => (IMMUTABLE_FLAG, Some(body.u32()?)),
        SET_FSXATTR => (IMMUTABLE_XFLAG, Some(body.u32()?)),
        GET_DIO_INFO => {
            answer_dio_info(reply);
            return Some(());
        }
        // Many programs ask whether a file is a terminal.
        _ => {
            reply.error(libc::ENOTTY);
            return Some(());
        }
    };
    // The rest of `fsxattr` is for projects and extent sizes.
    if wanted.is_some_and(|wanted| wanted & !bit != 0 || body.0.iter().any(|byte| *byte != 0)) {
        reply.error(libc::EOPNOTSUPP);
        return Some(());
    }
    fs.send(Call::GetAttr {
        file: reply.node(),
        done: wait(fs, reply, Step::Get { bit, wanted, out_bytes }),
    });
    Some(())
}

impl Step {
    pub fn resume(self, fs: &Fs, reply: Reply, completion: Completion) {
        let FileAttr { file, mode, .. } = match completion.result() {
            Ok(attr) => attr,
            Err(error) => return reply.error(convert::inode_errno(&error)),
        };
        let Step::Get { bit, wanted, out_bytes } = self else { return answer(reply, 0, 0) };
        let has = bit * u32::from(mode & mode_bits::IMMUTABLE != 0);
        match wanted {
            None => answer(reply, has, out_bytes),
            Some(wanted) if wanted == has => answer(reply, 0, 0),
            // Before Linux 5.13 the kernel leaves this check to the file system.
            Some(_) if reply.head().uid != 0 => reply.error(libc::EPERM),
            Some(wanted) => {
                let done = wait(fs, reply, Step::Set);
                fs.send(Call::Posix(PosixCall::SetImmutable { file, is_immutable: wanted != 0, done }));
            }
        }
    }
}

/// The result 0, and so many bytes of a structure that begins with the flags.
fn answer(reply: Reply, flags: u32, bytes: usize) {
    let mut row = Row::default();
    row.u32s(&[0; 4]).u32s(&[flags, 0, 0, 0, 0, 0, 0]);
    reply.data(&row[..16 + bytes.min(FSXATTR_BYTES)]);
}

/// Direct I/O needs no alignment here. But if its probe finds that, QEMU assumes 4 KiB: it then refuses to write to a raw
/// image that ends within such a block, or grows it. One byte is no answer, since others take this for the size of a sector.
fn answer_dio_info(reply: Reply) {
    let sector = wire::mds_api::VOLUME_SECTOR_BYTES as u32;
    let mut row = Row::default();
    // The result 0; the alignment of memory, the shortest request, and the longest.
    row.u32s(&[0; 4]).u32s(&[sector, sector, i32::MAX as u32 / sector * sector]);
    reply.data(&row[..16 + 12]);
}
