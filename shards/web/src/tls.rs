//! The certificate of the server.

use host::input::TextFile;
use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::path::PathBuf;
use std::sync::Arc;

/// Files in PEM format.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TlsFiles {
    /// The server's certificate, followed by any intermediate certificates.
    pub certificates: PathBuf,
    pub key: PathBuf,
}

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("{}: {error}; certificates and their key are expected in PEM", path.display())]
    Read { path: PathBuf, error: pem::Error },
    #[error("{}: {error}", files.certificates.display())]
    Use { files: TlsFiles, error: rustls::Error },
    #[error("{0}; certificates and their key are expected in PEM")]
    File(String),
}

impl TlsFiles {
    pub(crate) fn load(&self) -> Result<Arc<ServerConfig>, TlsError> {
        let failed = |path: &PathBuf| {
            let path = path.clone();
            |error| TlsError::Read { path, error }
        };
        let read = |path| TextFile::read_argument(path).map_err(String::from)?.pem();
        let certificates = read(&self.certificates).map_err(TlsError::File)?;
        let key = read(&self.key).map_err(TlsError::File)?;
        let certificates: Vec<CertificateDer> = CertificateDer::pem_slice_iter(certificates.as_bytes())
            .collect::<Result<_, _>>()
            .map_err(failed(&self.certificates))?;
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(failed(&self.key))?;
        #[allow(deprecated)] // docs/decisions/005
        let provider = Arc::new(ring::default_provider());
        ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(certificates, key))
            .map(Arc::new)
            .map_err(|error| TlsError::Use { files: self.clone(), error })
    }
}
