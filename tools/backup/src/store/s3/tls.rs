//! TLS for `ureq`, which takes no verifier of certificates. Its own refuses what `openssl req -x509` makes.

use super::settings::variable;
use crate::store::LocationError;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, RootCertStore, SignatureScheme,
    StreamOwned,
};
use shards::input::TextFile;
use std::io::{Read, Write};
use std::sync::Arc;
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, Either, LazyBuffers, NextTimeout, Transport, TransportAdapter,
};

const SYSTEM_CERTIFICATES: [&str; 2] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];

/// PEM as any editor saves it, or one certificate in DER.
pub fn parse_bundle(bytes: &[u8]) -> Vec<CertificateDer<'static>> {
    let tidy = TextFile::from_bytes("", bytes.to_vec()).ok().and_then(|file| file.pem().ok());
    let all: Vec<_> =
        CertificateDer::pem_slice_iter(tidy.as_ref().map_or(bytes, String::as_bytes)).flatten().collect();
    if all.is_empty() { vec![bytes.to_vec().into()] } else { all }
}

pub fn config() -> Result<Arc<ClientConfig>, LocationError> {
    let system =
        || SYSTEM_CERTIFICATES.into_iter().find(|path| std::path::Path::new(path).exists()).map(String::from);
    let path = variable(&["AWS_CA_BUNDLE", "SSL_CERT_FILE"]).or_else(system);
    let path = path.ok_or(LocationError::NoAuthorities)?;
    let bytes = std::fs::read(&path)
        .map_err(|error| LocationError::BundleUnreadable { path: path.clone(), source: error.into() })?;
    let bundle = parse_bundle(&bytes);
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(bundle.iter().cloned());
    #[allow(deprecated)] // docs/decisions/005
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let strict = WebPkiServerVerifier::builder_with_provider(roots.into(), provider.clone()).build();
    let verifier = Verifier { strict: strict.map_err(|_| LocationError::BundleEmpty { path })?, bundle };
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("ring has them");
    Ok(Arc::new(
        config.dangerous().with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth(),
    ))
}

/// A server whose own certificate is in the bundle may call itself an authority, and may have no alternative names.
#[derive(Debug)]
struct Verifier {
    strict: Arc<WebPkiServerVerifier>,
    bundle: Vec<CertificateDer<'static>>,
}

type Verdict<T> = Result<T, rustls::Error>;

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer,
        chain: &[CertificateDer],
        name: &ServerName,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Verdict<ServerCertVerified> {
        use CertificateError::{NotValidForNameContext, Other, UnknownIssuer};
        use rustls::Error::InvalidCertificate;
        match self.strict.verify_server_cert(own, chain, name, ocsp, now) {
            // The dates are checked before any of these.
            Err(InvalidCertificate(Other(_) | UnknownIssuer | NotValidForNameContext { .. }))
                if self.bundle.iter().any(|known| known[..] == own[..]) => {}
            verdict => return verdict,
        }
        match rustls::client::verify_server_name(&own.try_into()?, name) {
            Err(InvalidCertificate(NotValidForNameContext { presented, .. })) if presented.is_empty() => {}
            verdict => verdict?,
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer,
        signed: &DigitallySignedStruct,
    ) -> Verdict<HandshakeSignatureValid> {
        self.strict.verify_tls12_signature(message, own, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer,
        signed: &DigitallySignedStruct,
    ) -> Verdict<HandshakeSignatureValid> {
        self.strict.verify_tls13_signature(message, own, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.strict.supported_verify_schemes()
    }
}

/// `None` if neither the server nor its proxy has an address with `https`.
#[derive(Debug)]
pub struct Tls(pub Option<Arc<ClientConfig>>);

impl<In: Transport> Connector<In> for Tls {
    type Out = Either<In, Stream>;

    fn connect(
        &self,
        details: &ConnectionDetails,
        plain: Option<In>,
    ) -> Result<Option<Self::Out>, ureq::Error> {
        let Some(plain) = plain else { return Ok(None) };
        if !details.needs_tls() || plain.is_tls() {
            return Ok(Some(Either::A(plain)));
        }
        let host = details.uri.host().unwrap_or_default().trim_matches(['[', ']']).to_string();
        let name = ServerName::try_from(host)
            .map_err(|_| ureq::Error::Tls("no certificate can have this host name"))?;
        let mut connection = ClientConnection::new(self.0.clone().ok_or(ureq::Error::TlsRequired)?, name)?;
        let mut socket = TransportAdapter::new(plain.boxed(), details.current_time.clone());
        socket.set_timeout(details.timeout);
        connection.complete_io(&mut socket)?;
        let buffers =
            LazyBuffers::new(details.config.input_buffer_size(), details.config.output_buffer_size());
        Ok(Some(Either::B(Stream { buffers, tls: StreamOwned::new(connection, socket) })))
    }
}

pub struct Stream {
    buffers: LazyBuffers,
    tls: StreamOwned<ClientConnection, TransportAdapter>,
}

impl std::fmt::Debug for Stream {
    fn fmt(&self, f: &mut std::fmt::Formatter) -> std::fmt::Result {
        write!(f, "TLS over {:?}", self.tls.sock.inner())
    }
}

impl Transport for Stream {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, bytes: usize, timeout: NextTimeout) -> Result<(), ureq::Error> {
        self.tls.sock.set_timeout(timeout);
        // Only the flush reports an error of the socket.
        Ok(self.tls.write_all(&self.buffers.output()[..bytes]).and_then(|()| self.tls.flush())?)
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, ureq::Error> {
        self.tls.sock.set_timeout(timeout);
        let bytes = self.tls.read(self.buffers.input_append_buf())?;
        self.buffers.input_appended(bytes);
        Ok(bytes > 0)
    }

    fn is_open(&mut self) -> bool {
        self.tls.sock.get_mut().is_open()
    }

    fn is_tls(&self) -> bool {
        true
    }
}
