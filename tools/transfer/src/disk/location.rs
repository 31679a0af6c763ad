//! How a disk outside the cluster is named: by a path, by an NBD URI, or as QEMU names an image of Ceph.

use std::ffi::OsString;
use std::fmt;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::str::FromStr;

const NBD_PORT: u16 = 10809;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Location {
    /// A file or a block device.
    Path(PathBuf),
    Nbd {
        uri: String,
        address: Address,
        export: String,
    },
    /// `rbd:POOL/IMAGE[@SNAPSHOT][:OPTION=VALUE]...`
    Rbd(String),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Address {
    Tcp(String, u16),
    Unix(PathBuf),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LocationError {
    #[error("specify a path, nbd://HOST[:PORT]/EXPORT, nbd+unix:///EXPORT?socket=PATH or rbd:POOL/IMAGE")]
    Unknown,
    #[error("NBD with TLS is not supported: use a tunnel, such as that of ssh -L")]
    Tls,
    #[error("a disk can't go through a pipe: specify a file, a device, or an NBD server")]
    Pipe,
}

impl FromStr for Location {
    type Err = LocationError;

    fn from_str(text: &str) -> Result<Location, LocationError> {
        let is_scheme = |word: &str| word.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'+');
        let found = match text.split_once(':').filter(|(scheme, _)| is_scheme(scheme)) {
            Some(("rbd", rest)) => is_rbd_image(rest).then(|| Location::Rbd(text.into())),
            Some((scheme @ ("nbd" | "nbd+tcp" | "nbd+unix"), rest)) => nbd(scheme == "nbd+unix", rest)
                .map(|(address, export)| Location::Nbd { uri: text.into(), address, export }),
            Some(("nbds" | "nbds+unix", _)) => return Err(LocationError::Tls),
            Some((_, rest)) if rest.starts_with("//") => None,
            _ if text == "-" => return Err(LocationError::Pipe),
            _ => (!text.is_empty()).then(|| Location::Path(text.into())),
        };
        found.ok_or(LocationError::Unknown)
    }
}

fn is_rbd_image(text: &str) -> bool {
    let image = text.split([':', '@']).next().unwrap_or_default();
    image.contains('/') && image.split('/').all(|name| !name.is_empty())
}

fn nbd(is_unix: bool, rest: &str) -> Option<(Address, String)> {
    let rest = rest.strip_prefix("//")?;
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (authority, export) = rest.split_once('/').unwrap_or((rest, ""));
    let address = if is_unix {
        let socket = query.strip_prefix("socket=").filter(|path| !path.is_empty() && !path.contains('&'));
        Address::Unix(OsString::from_vec(unescaped(socket.filter(|_| authority.is_empty())?)?).into())
    } else {
        let (host, port) = match authority.strip_prefix('[') {
            Some(bracketed) => bracketed.split_once(']')?,
            None => authority.split_at(authority.find(':').unwrap_or(authority.len())),
        };
        let port = if port.is_empty() { NBD_PORT } else { port.strip_prefix(':')?.parse().ok()? };
        (!host.is_empty() && query.is_empty()).then(|| Address::Tcp(host.into(), port))?
    };
    Some((address, String::from_utf8(unescaped(export)?).ok()?))
}

/// Undoes the percent-encoding of RFC 3986.
fn unescaped(text: &str) -> Option<Vec<u8>> {
    let mut parts = text.split('%');
    let mut bytes = Vec::from(parts.next()?);
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.extend(shards::text::unhex::<[u8; 1]>(digits)?);
        bytes.extend(rest.bytes());
    }
    Some(bytes)
}

impl fmt::Display for Location {
    fn fmt(&self, out: &mut fmt::Formatter) -> fmt::Result {
        match self {
            Location::Path(path) => path.display().fmt(out),
            Location::Nbd { uri, .. } => uri.fmt(out),
            // Its options may hold a key.
            Location::Rbd(image) => write!(out, "rbd:{}", image.split(':').nth(1).unwrap_or_default()),
        }
    }
}
