//! TLS 1.3 for framed connections, as a sans-io state machine.
//!
//! TLS only protects the traffic from being read or changed. The identity of the peer is proved by the handshake of
//! frames on top of it, whose signatures cover the certificate of this very channel ([`Channel::Encrypted`]): a man in
//! the middle would have to show a certificate of his own, which no proof matches. So certificates need no authority:
//! each process creates one when it is first needed, and keeps its key only in memory.
//!
//! The accepting side distinguishes TLS from plain frames by the first byte ([`FIRST_BYTE`]), so one port serves both.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, UnbufferedClientConnection};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, ring};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, UnbufferedServerConnection};
use rustls::unbuffered::{ConnectionState, EncodeError, EncryptError, UnbufferedStatus};
use rustls::{CipherSuite, ClientConfig, DigitallySignedStruct, ServerConfig, SignatureScheme};
use sha2::{Digest, Sha256};
use std::sync::{Arc, OnceLock};

pub use base::{Channel, TLS_FIRST_BYTE as FIRST_BYTE};

/// Maximum number of plain bytes in one record.
pub const RECORD_BYTES: usize = 16 << 10;
const RECORD_HEAD_BYTES: usize = 5;
/// Overhead of a record: header, type and tag.
const RECORD_OVERHEAD_BYTES: usize = RECORD_HEAD_BYTES + 1 + 16;
/// Larger than any handshake message of these connections.
const HANDSHAKE_BYTES: usize = 4 << 10;

/// Upper bound for the encrypted size of `plain` bytes.
fn sealed_bytes(plain: usize) -> usize {
    // This includes a possible key update.
    plain + (plain.div_ceil(RECORD_BYTES) + 1) * RECORD_OVERHEAD_BYTES + 64
}

/// Size of the record that begins with these bytes.
fn record_bytes(start: &[u8]) -> usize {
    match start {
        [_, _, _, high, low, ..] => RECORD_HEAD_BYTES + usize::from(u16::from_be_bytes([*high, *low])),
        _ => RECORD_HEAD_BYTES,
    }
}

enum Side {
    Caller(UnbufferedClientConnection),
    Listener(UnbufferedServerConnection),
}

/// One end of an encrypted connection.
pub struct Tls {
    side: Side,
    /// [`Channel::Encrypted`] once the handshake is over.
    channel: Option<Channel>,
}

/// This process's certificate and the configurations that all connections share. Created when first needed.
struct Shared {
    caller: Arc<ClientConfig>,
    listener: Arc<ServerConfig>,
    certificate: [u8; 32],
}

fn shared() -> Result<&'static Shared, String> {
    static SHARED: OnceLock<Result<Shared, String>> = OnceLock::new();
    SHARED.get_or_init(|| make_shared(provider())).as_ref().map_err(|e| format!("no TLS: {e}"))
}

/// The digest of the certificate that this process shows as a listener.
pub fn own_certificate() -> Result<[u8; 32], String> {
    Ok(shared()?.certificate)
}

/// The cheapest cipher comes first. The caller's order decides, so a peer that prefers another one gets that.
fn provider() -> CryptoProvider {
    #[allow(deprecated)] // docs/decisions/005
    let mut provider = ring::default_provider();
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    provider
}

fn make_shared(provider: CryptoProvider) -> Result<Shared, String> {
    let made = rcgen::generate_simple_self_signed([NAME.to_string()]).map_err(|e| e.to_string())?;
    let key = PrivateKeyDer::try_from(made.signing_key.serialize_der())?;
    let certificate = made.cert.der().clone();
    let provider = Arc::new(provider);
    let fingerprint = fingerprint(&certificate);
    let mut listener = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|e| e.to_string())?
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)
        .map_err(|e| e.to_string())?;
    // A resumed session would not show the certificate, and connections are long-lived anyway.
    listener.send_tls13_tickets = 0;
    listener.session_storage = Arc::new(NoServerSessionStorage {});
    let mut caller = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|e| e.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ProvenAbove(provider.signature_verification_algorithms)))
        .with_no_client_auth();
    caller.resumption = Resumption::disabled();
    caller.enable_sni = false;
    Ok(Shared { caller: Arc::new(caller), listener: Arc::new(listener), certificate: fingerprint })
}

/// Name in the certificates. It has no meaning.
const NAME: &str = "pstorage";

fn fingerprint(certificate: &CertificateDer<'_>) -> [u8; 32] {
    Sha256::digest(certificate).into()
}

/// Accepts any certificate whose key the other side holds. The handshake of frames proves that it is the right one.
#[derive(Debug)]
struct ProvenAbove(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for ProvenAbove {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("TLS 1.3 only".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(message, certificate, signed, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}

impl Tls {
    /// The side that connects. Call [`Tls::receive`] without data to get its first bytes.
    pub fn caller() -> Result<Tls, String> {
        let name = ServerName::try_from(NAME).map_err(|e| e.to_string())?;
        let connection =
            UnbufferedClientConnection::new(shared()?.caller.clone(), name).map_err(|e| e.to_string())?;
        Ok(Tls { side: Side::Caller(connection), channel: None })
    }

    /// The accepting side.
    pub fn listener() -> Result<Tls, String> {
        let connection =
            UnbufferedServerConnection::new(shared()?.listener.clone()).map_err(|e| e.to_string())?;
        Ok(Tls { side: Side::Listener(connection), channel: None })
    }

    /// `None` until the handshake is complete. Nothing can be encrypted before.
    pub fn channel(&self) -> Option<Channel> {
        self.channel
    }

    /// Decrypts complete records of `incoming` and returns how many bytes were used. Passes the contents to `plain`,
    /// piece by piece, and appends data that must be sent to `outgoing`.
    pub fn receive(
        &mut self,
        incoming: &mut [u8],
        outgoing: &mut Vec<u8>,
        mut plain: impl FnMut(&[u8]) -> Result<(), String>,
    ) -> Result<usize, String> {
        let mut used = 0;
        loop {
            // One record at a time, because rustls must use all of it. If it kept a part of a handshake message, it
            // would look for the rest behind it in the next call. `seal` has no received bytes, so that would panic.
            let rest = &mut incoming[used..];
            let size = record_bytes(rest);
            let is_whole = size <= rest.len();
            let size = size.min(rest.len());
            let record = &mut rest[..size];
            let (discard, progress) = match &mut self.side {
                Side::Caller(c) => advance(c.process_tls_records(record), outgoing, &mut plain),
                Side::Listener(c) => advance(c.process_tls_records(record), outgoing, &mut plain),
            };
            used += discard;
            match progress? {
                Progress::Again => {}
                _ if discard > 0 => {} // The next record may have arrived too.
                _ if is_whole => return Err("TLS: a handshake message in pieces".into()),
                Progress::Blocked => return Ok(used),
                Progress::Established => {
                    if self.channel.is_none() {
                        let certificate = self.certificate()?;
                        self.channel = Some(Channel::Encrypted { certificate });
                    }
                    return Ok(used);
                }
            }
        }
    }

    fn certificate(&self) -> Result<[u8; 32], String> {
        match &self.side {
            Side::Listener(_) => own_certificate(),
            Side::Caller(c) => {
                let shown = c.peer_certificates().and_then(|list| list.first());
                shown.map(fingerprint).ok_or_else(|| "the server showed no certificate".into())
            }
        }
    }

    /// Encrypts `plain` and appends it to `outgoing`. The handshake must be complete.
    pub fn seal(&mut self, plain: &[u8], outgoing: &mut Vec<u8>) -> Result<(), String> {
        append(outgoing, |buffer, at| self.seal_at(plain, buffer, at))
    }

    /// Like [`Tls::seal`], but overwrites `buffer` from `at` on, and returns where the records end. The buffer never
    /// shrinks: rustls writes only to initialised memory, and a reused one need not be filled with zeros again.
    pub(crate) fn seal_at(&mut self, plain: &[u8], buffer: &mut Vec<u8>, at: usize) -> Result<usize, String> {
        if plain.is_empty() {
            return Ok(at);
        }
        match &mut self.side {
            Side::Caller(c) => encrypt(c.process_tls_records(&mut []), plain, buffer, at),
            Side::Listener(c) => encrypt(c.process_tls_records(&mut []), plain, buffer, at),
        }
    }
}

enum Progress {
    Again,
    Blocked,
    Established,
}

type Plain<'a> = &'a mut dyn FnMut(&[u8]) -> Result<(), String>;

/// Handles one state; returns how many received bytes were used.
fn advance<Data>(
    status: UnbufferedStatus<'_, '_, Data>,
    outgoing: &mut Vec<u8>,
    plain: Plain<'_>,
) -> (usize, Result<Progress, String>) {
    let UnbufferedStatus { mut discard, state } = status;
    let progress = match state {
        Err(error) => Err(format!("TLS: {error}")),
        Ok(ConnectionState::ReadTraffic(mut traffic)) => loop {
            match traffic.next_record() {
                None => break Ok(Progress::Again),
                Some(Err(error)) => break Err(format!("TLS: {error}")),
                Some(Ok(record)) => {
                    discard += record.discard;
                    if let Err(why) = plain(record.payload) {
                        break Err(why);
                    }
                }
            }
        },
        Ok(ConnectionState::EncodeTlsData(mut encode)) => append(outgoing, |buffer, at| {
            write_at(buffer, at, HANDSHAKE_BYTES, |room| match encode.encode(room) {
                Ok(bytes) => Ok(bytes),
                Err(EncodeError::InsufficientSize(e)) => Err(Short::Needs(e.required_size)),
                Err(e) => Err(Short::Failed(e.to_string())),
            })
        })
        .map(|()| Progress::Again),
        Ok(ConnectionState::TransmitTlsData(transmit)) => {
            transmit.done();
            Ok(Progress::Again)
        }
        Ok(ConnectionState::BlockedHandshake) => Ok(Progress::Blocked),
        Ok(ConnectionState::WriteTraffic(_)) => Ok(Progress::Established),
        Ok(ConnectionState::PeerClosed | ConnectionState::Closed) => Err("closed by the peer".into()),
        Ok(other) => Err(format!("TLS: {other:?} is not part of this protocol")),
    };
    (discard, progress)
}

/// Writes the records of `plain` to `buffer` from `at` on, and returns their end.
fn encrypt<Data>(
    status: UnbufferedStatus<'_, '_, Data>,
    plain: &[u8],
    buffer: &mut Vec<u8>,
    at: usize,
) -> Result<usize, String> {
    // `receive` leaves nothing to be sent, and rustls writes a key update together with the next data. So a working
    // connection has no other state here.
    let ConnectionState::WriteTraffic(mut traffic) = status.state.map_err(|e| format!("TLS: {e}"))? else {
        return Err("TLS: the connection is not established".into());
    };
    write_at(buffer, at, sealed_bytes(plain.len()), |room| match traffic.encrypt(plain, room) {
        Ok(bytes) => Ok(bytes),
        Err(EncryptError::InsufficientSize(e)) => Err(Short::Needs(e.required_size)),
        Err(e) => Err(Short::Failed(e.to_string())),
    })
}

enum Short {
    Needs(usize),
    Failed(String),
}

/// Lets `fill` write to `buffer` from `at` on, with room for `guess` bytes, or for as many as it then requests. Returns
/// the end of what it wrote.
fn write_at(
    buffer: &mut Vec<u8>,
    at: usize,
    guess: usize,
    mut fill: impl FnMut(&mut [u8]) -> Result<usize, Short>,
) -> Result<usize, String> {
    let mut room = guess;
    loop {
        buffer.resize(buffer.len().max(at + room), 0);
        match fill(&mut buffer[at..]) {
            Ok(bytes) => return Ok(at + bytes),
            Err(Short::Needs(bytes)) if bytes > room => room = bytes,
            Err(Short::Needs(_)) => return Err("TLS: the buffer never suffices".into()),
            Err(Short::Failed(why)) => return Err(format!("TLS: {why}")),
        }
    }
}

/// Lets `write` write behind the contents of `outgoing`, and drops the room that it has not used.
fn append(
    outgoing: &mut Vec<u8>,
    write: impl FnOnce(&mut Vec<u8>, usize) -> Result<usize, String>,
) -> Result<(), String> {
    let have = outgoing.len();
    let end = write(outgoing, have);
    outgoing.truncate(*end.as_ref().unwrap_or(&have));
    end.map(drop)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Transfers data between both sides in pieces of `piece` bytes until neither has anything to send.
    struct Pair {
        ends: [Tls; 2],
        /// On the way to each end.
        on_the_way: [Vec<u8>; 2],
        heard: [Vec<u8>; 2],
        piece: usize,
    }

    impl Pair {
        fn new(piece: usize) -> Pair {
            let ends = [Tls::caller().unwrap(), Tls::listener().unwrap()];
            Pair { ends, on_the_way: Default::default(), heard: Default::default(), piece }
        }

        /// After the handshake of a caller with this provider and the usual listener.
        fn with_caller(provider: CryptoProvider) -> Pair {
            let config = make_shared(provider).unwrap().caller;
            let caller = UnbufferedClientConnection::new(config, ServerName::try_from(NAME).unwrap());
            let mut pair = Pair::new(1 << 20);
            pair.ends[0].side = Side::Caller(caller.unwrap());
            pair.carry().unwrap();
            pair
        }

        fn carry(&mut self) -> Result<(), String> {
            let mut held: [Vec<u8>; 2] = Default::default();
            for _ in 0..100_000 {
                for to in [0, 1] {
                    let piece = self.piece.min(self.on_the_way[to].len());
                    held[to].extend(self.on_the_way[to].drain(..piece));
                    let mut out = Vec::new();
                    let heard = &mut self.heard[to];
                    let used = self.ends[to].receive(&mut held[to], &mut out, |bytes| {
                        heard.extend_from_slice(bytes);
                        Ok(())
                    })?;
                    held[to].drain(..used);
                    self.on_the_way[1 - to].extend(out);
                }
                if self.on_the_way.iter().all(Vec::is_empty) {
                    return Ok(());
                }
            }
            panic!("it never ends");
        }

        fn say(&mut self, from: usize, bytes: &[u8]) {
            let mut out = Vec::new();
            self.ends[from].seal(bytes, &mut out).unwrap();
            if bytes.len() > 64 {
                assert!(!out.windows(64).any(|w| w == &bytes[..64]), "readable on the way");
            }
            self.on_the_way[1 - from].extend(out);
        }
    }

    /// A caller and a listener after their handshake.
    pub(crate) fn established() -> [Tls; 2] {
        let mut pair = Pair::new(1 << 20);
        pair.carry().unwrap();
        pair.ends
    }

    fn bytes(n: usize) -> Vec<u8> {
        (0..n).map(|i| (i * 31 + i / 251) as u8).collect()
    }

    #[test]
    fn both_sides_talk_in_any_pieces_and_agree_on_the_certificate() {
        for piece in [1, 7, 1000, 1 << 20] {
            let mut pair = Pair::new(piece);
            assert_eq!(pair.ends[0].channel(), None);
            pair.carry().unwrap();
            let channel = pair.ends[0].channel().expect("the handshake is over");
            assert_ne!(channel, Channel::Plain);
            assert_eq!(pair.ends[1].channel(), Some(channel));
            for len in [1, 64, 16 << 10, (16 << 10) + 1, 50_000] {
                pair.say(0, &bytes(len));
                pair.say(1, &bytes(len / 2 + 1));
                pair.carry().unwrap();
                assert!(pair.heard[1] == bytes(len), "{len} bytes in pieces of {piece}");
                assert!(pair.heard[0] == bytes(len / 2 + 1));
                pair.heard = Default::default();
            }
        }
    }

    #[test]
    fn the_cheapest_cipher_is_used_unless_the_caller_prefers_another() {
        use CipherSuite::{TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384};
        #[allow(deprecated)]
        let of_release_0_9 = ring::default_provider();
        for (provider, suite) in
            [(provider(), TLS13_AES_128_GCM_SHA256), (of_release_0_9, TLS13_AES_256_GCM_SHA384)]
        {
            let pair = Pair::with_caller(provider);
            let Side::Caller(caller) = &pair.ends[0].side else { unreachable!() };
            assert_eq!(caller.negotiated_cipher_suite().unwrap().suite(), suite);
        }
    }

    /// rustls changes the keys by itself after 2^24 records, and asks the peer to do the same.
    #[test]
    fn both_sides_go_on_when_the_keys_wear_out() {
        let usual = ring::cipher_suite::TLS13_AES_128_GCM_SHA256.tls13().unwrap();
        let common = rustls::CipherSuiteCommon { confidentiality_limit: 8, ..usual.common };
        let suite = Box::leak(Box::new(rustls::Tls13CipherSuite { common, ..*usual }));
        let cipher_suites = vec![rustls::SupportedCipherSuite::Tls13(suite)];
        let mut pair = Pair::with_caller(CryptoProvider { cipher_suites, ..provider() });
        let mut sealed_sizes = std::collections::BTreeSet::new();
        for from in [0, 0, 1].repeat(10) {
            pair.say(from, &bytes(40_000));
            sealed_sizes.insert(pair.on_the_way[1 - from].len());
            pair.carry().unwrap();
            assert!(std::mem::take(&mut pair.heard[1 - from]) == bytes(40_000));
        }
        assert!(sealed_sizes.len() > 1, "no key update was sent");
    }

    #[test]
    fn nothing_is_sealed_before_the_handshake() {
        let mut out = vec![1, 2];
        assert!(Tls::listener().unwrap().seal(b"secret", &mut out).is_err());
        assert_eq!(out, [1, 2]);
    }

    #[test]
    fn a_changed_byte_ends_the_connection() {
        let mut pair = Pair::new(1 << 20);
        pair.carry().unwrap();
        pair.say(0, &bytes(1000));
        pair.on_the_way[1][500] ^= 1;
        assert!(pair.carry().unwrap_err().contains("TLS"));
        assert!(pair.heard[1].is_empty());
    }

    /// The peer needs no password for it.
    #[test]
    fn a_handshake_message_in_pieces_ends_the_connection() {
        use rustls::crypto::cipher::{OutboundChunks, OutboundPlainMessage};
        use rustls::{ConnectionTrafficSecrets, ContentType, ProtocolVersion};
        let cases: [&[(ContentType, &[u8])]; 2] = [
            &[(ContentType::Handshake, &[24])],
            &[(ContentType::Handshake, &[]), (ContentType::ApplicationData, &[255; 100])],
        ];
        for records in cases {
            let mut config = ClientConfig::clone(&shared().unwrap().caller);
            config.enable_secret_extraction = true;
            let name = ServerName::try_from(NAME).unwrap();
            let rogue = UnbufferedClientConnection::new(Arc::new(config), name).unwrap();
            let mut pair = Pair::new(1 << 20);
            pair.ends[0].side = Side::Caller(rogue);
            pair.carry().unwrap();
            let [Tls { side: Side::Caller(rogue), .. }, mut listener] = pair.ends else { unreachable!() };
            let (secrets, _) = rogue.dangerous_into_kernel_connection().unwrap();
            let (first, ConnectionTrafficSecrets::Aes128Gcm { key, iv }) = secrets.tx else {
                panic!("another cipher")
            };
            let suite = ring::cipher_suite::TLS13_AES_128_GCM_SHA256.tls13().unwrap();
            let mut encrypter = suite.aead_alg.encrypter(key, iv);
            let mut sealed = Vec::new();
            for (number, &(typ, bytes)) in (first..).zip(records) {
                let (version, payload) = (ProtocolVersion::TLSv1_3, OutboundChunks::Single(bytes));
                let record = encrypter.encrypt(OutboundPlainMessage { typ, version, payload }, number);
                sealed.extend(record.unwrap().encode());
            }
            let received = listener.receive(&mut sealed, &mut Vec::new(), |_| Ok(()));
            assert!(received.is_err_and(|why| why.contains("in pieces")));
        }
    }

    #[test]
    fn garbage_is_refused() {
        let mut tls = Tls::listener().unwrap();
        let mut garbage = [FIRST_BYTE; 4096];
        assert!(tls.receive(&mut garbage, &mut Vec::new(), |_| Ok(())).is_err());
    }

    #[test]
    fn a_stream_begins_as_told() {
        let mut out = Vec::new();
        Tls::caller().unwrap().receive(&mut [], &mut out, |_| Ok(())).unwrap();
        assert_eq!(out[0], FIRST_BYTE);
    }
}
