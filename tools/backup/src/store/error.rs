//! Why a store can't be opened, or has failed a request.

use super::s3::{CHECK_ADDRESS, Refusal};
use crate::IoError;

/// The repository's location is wrong, or what the environment says about its bucket.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LocationError {
    #[error(
        "'{location}' is no repository: write s3://BUCKET/PREFIX, or the whole path of a directory of this host"
    )]
    LooksRemote { location: String },
    #[error(
        "'{location}' is no repository: name a directory or s3://BUCKET/PREFIX, and a server in AWS_ENDPOINT_URL"
    )]
    Unsupported { location: String },
    #[error("s3://{place} is not of the form s3://BUCKET/PREFIX")]
    BucketSyntax { place: String },
    #[error("s3://{place} needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY in the environment")]
    NoCredentials { place: String },
    #[error("AWS_S3_ADDRESSING_STYLE: '{value}' is not path, virtual or auto")]
    AddressingStyle { value: String },
    #[error("AWS_ENDPOINT_URL: '{value}' is no address such as https://s3.example.com")]
    Endpoint { value: String },
    #[error("AWS_S3_ADDRESSING_STYLE=virtual needs a host name in AWS_ENDPOINT_URL")]
    VirtualWithoutName,
    /// The value is left out, because it may hold a password.
    #[error("{variable} is no HTTP proxy such as http://proxy:3128: correct it, or see NO_PROXY")]
    Proxy { variable: String },
    #[error("this host has no certificates of authorities: set AWS_CA_BUNDLE")]
    NoAuthorities,
    #[error("{path}: {source}. Check AWS_CA_BUNDLE")]
    BundleUnreadable { path: String, source: IoError },
    #[error("{path}: it holds no certificate in PEM. Check AWS_CA_BUNDLE")]
    BundleEmpty { path: String },
}

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StoreError {
    #[error(transparent)]
    Io(IoError),
    #[error("the repository is gone: mount its file system again")]
    Unmounted,
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("the server's listing is malformed. {CHECK_ADDRESS}")]
    MalformedListing,
    /// `cause` is the HTTP client's text, and `proxy` the variable that has named a proxy.
    #[error("{origin}: {cause}. Check {} and AWS_ENDPOINT_URL", suspects(.proxy.as_deref()))]
    Unreachable { origin: String, cause: String, proxy: Option<String> },
    #[error("{origin}: {cause}. {}", .fault.advice())]
    Tls { origin: String, cause: String, fault: TlsFault },
    /// The server has named another address or region, for which the settings don't work.
    #[error(transparent)]
    Redirect(#[from] LocationError),
}

fn suspects(proxy: Option<&str>) -> String {
    proxy.map_or("the server,".into(), |variable| format!("{variable}, NO_PROXY"))
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TlsFault {
    Dates,
    Name,
    Untrusted,
    NotTls,
}

impl TlsFault {
    fn advice(self) -> &'static str {
        match self {
            TlsFault::Dates => "Renew the certificate, or set this host's clock",
            TlsFault::Name => {
                "Use one of its names in AWS_ENDPOINT_URL; if it has none, put it into AWS_CA_BUNDLE"
            }
            TlsFault::Untrusted => "Name a file with this certificate, or its authority's, in AWS_CA_BUNDLE",
            TlsFault::NotTls => "If the server has no TLS, write http:// in AWS_ENDPOINT_URL",
        }
    }
}
