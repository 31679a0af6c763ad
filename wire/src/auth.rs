//! Who belongs to a cluster: certificates of nodes, and the password that a node needs to get one. Pure computation.
//!
//! A cluster with a password has an [`Authority`], an Ed25519 key in the replicated state of the metadata servers. Each
//! node generates a key of its own, which never leaves the node, and gets a [`Certificate`]: the authority's signature
//! that the node belongs to the cluster. Both are stored in the node's `auth_digest.key` (mode 0600). Peers prove their
//! identity by signatures ([`Credentials::prove`]). A removed node is refused by its number.
//!
//! The authority can be replaced while the cluster runs. For a time there are two: both sign every certificate, and a
//! node trusts a certificate that either has signed. Then only the new one remains. Each of these steps is a
//! *generation* of the cluster's keys. Nodes receive their new certificates with answers of the metadata service
//! ([`Credentials::renew`]). Programs that were cut off meanwhile find them in the key file ([`Credentials::reload`]).
//!
//! A certificate also names the node's [`Rights`], unless it has all of them.
//!
//! The password is only needed to get a certificate ([`crate::join`]). Argon2id turns it into a [`PasswordDigest`],
//! which the metadata service stores; the password itself is neither stored nor sent.

use crate::NodeId;
use crate::rights::Rights;
use base::Timestamp;
use ed25519_dalek::pkcs8::DecodePrivateKey;
use ed25519_dalek::{Signature, Signer, SigningKey, VerifyingKey};
use host::input::{Field, TextFile};
use host::text::{hex, unhex};
use rkyv::{Archive, Deserialize, Serialize};
use std::fmt;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Name of the file with a node's key, below `ETC/clusters/NAME`.
pub const KEY_FILE: &str = "auth_digest.key";

/// Public parameters of the password's digest. A node that wants a certificate asks for them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct PasswordSalt {
    pub salt: [u8; 16],
    pub memory_kib: u32,
    pub passes: u32,
    pub lanes: u32,
}

impl PasswordSalt {
    /// 64 MiB, 3 passes: RFC 9106's second recommended choice with a single lane.
    pub fn with_salt(salt: [u8; 16]) -> Self {
        PasswordSalt { salt, memory_kib: 64 << 10, passes: 3, lanes: 1 }
    }

    /// The cheapest parameters that [`PasswordSalt::check`] accepts, for a random password of at least 128 bits.
    pub fn for_random_password(salt: [u8; 16]) -> Self {
        PasswordSalt { salt, memory_kib: 8 << 10, passes: 1, lanes: 1 }
    }

    /// Refuses parameters that would let a hostile server exhaust this machine or make guessing cheap.
    pub fn check(&self) -> Result<(), String> {
        let sane = (8 << 10..=1 << 20).contains(&self.memory_kib)
            && (1..=16).contains(&self.passes)
            && (1..=16).contains(&self.lanes);
        if sane { Ok(()) } else { Err(format!("unreasonable password parameters: {self:?}")) }
    }
}

/// The Argon2id hash of the password. Whoever has it can get a certificate, as with the password itself.
#[derive(Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PasswordDigest {
    pub salt: PasswordSalt,
    pub(crate) digest: [u8; 32],
}

impl PasswordDigest {
    /// Takes about a tenth of a second and the memory that `salt` names.
    pub fn new(password: &str, salt: PasswordSalt) -> Result<Self, String> {
        salt.check()?;
        let params = argon2::Params::new(salt.memory_kib, salt.passes, salt.lanes, Some(32))
            .map_err(|e| e.to_string())?;
        let mut digest = [0u8; 32];
        argon2::Argon2::new(argon2::Algorithm::Argon2id, argon2::Version::V0x13, params)
            .hash_password_into(password.as_bytes(), &salt.salt, &mut digest)
            .map_err(|e| e.to_string())?;
        Ok(PasswordDigest { salt, digest })
    }

    /// For the metadata servers' log, like [`PasswordDigest::secret`].
    pub fn from_parts(salt: PasswordSalt, digest: [u8; 32]) -> PasswordDigest {
        PasswordDigest { salt, digest }
    }

    /// The digest itself, which is enough to join the cluster.
    pub fn secret(&self) -> [u8; 32] {
        self.digest
    }
}

impl fmt::Debug for PasswordDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordDigest(secret)")
    }
}

/// The key that signs the certificates of a cluster.
#[derive(Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Authority {
    secret: [u8; 32],
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Authority(secret)")
    }
}

impl Authority {
    /// From 32 random bytes.
    pub fn new(secret: [u8; 32]) -> Authority {
        Authority { secret }
    }

    /// For the metadata servers' log.
    pub fn secret(&self) -> [u8; 32] {
        self.secret
    }

    /// From an Ed25519 key as OpenSSL writes it (PKCS#8, PEM): `openssl genpkey -algorithm ed25519`.
    pub fn from_pem(text: &str) -> Result<Authority, String> {
        let key = SigningKey::from_pkcs8_pem(text).map_err(|e| {
            format!("not an Ed25519 key in PEM ('openssl genpkey -algorithm ed25519' creates one): {e}")
        })?;
        Ok(Authority { secret: key.to_bytes() })
    }

    pub fn public_key(&self) -> [u8; 32] {
        public_key(&self.secret)
    }

    /// The first certificate of a cluster, which has only this authority.
    pub fn certify(&self, cluster: &str, node: NodeId, name: &str, public_key: [u8; 32]) -> Certificate {
        certify(std::slice::from_ref(self), 1, cluster, node, name, public_key)
    }
}

/// Issues a certificate. The same arguments always give the same certificate.
pub fn certify(
    authorities: &[Authority],
    generation: u32,
    cluster: &str,
    node: NodeId,
    name: &str,
    public_key: [u8; 32],
) -> Certificate {
    let signed = certified(cluster, node, name, &public_key);
    let vouch = |a: &Authority| Voucher { authority: a.public_key(), signature: sign(&a.secret, &signed) };
    let vouchers = authorities.iter().map(vouch).collect();
    Certificate { node, name: name.into(), public_key, generation, vouchers }
}

/// The name under which a host is certified with these rights.
pub fn subject(host: &str, rights: &Rights) -> String {
    match *rights == Rights::ALL {
        true => host.into(),
        false => format!("{host}{RIGHTS_FOLLOW}{}", rights.to_text()),
    }
}

/// The public half of a secret key.
pub fn public_key(secret: &[u8; 32]) -> [u8; 32] {
    SigningKey::from_bytes(secret).verifying_key().to_bytes()
}

/// What the owners of two keys can both compute, and nobody else: X25519 on their Ed25519 keys. `None` for a weak key.
pub fn shared_secret(secret: &[u8; 32], public_key: &[u8; 32]) -> Option<[u8; 32]> {
    let theirs = VerifyingKey::from_bytes(public_key).ok().filter(|key| !key.is_weak())?;
    Some(theirs.to_montgomery().mul_clamped(SigningKey::from_bytes(secret).to_scalar_bytes()).to_bytes())
}

/// The signature of an authority.
#[derive(Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Voucher {
    /// The authority's public key.
    pub authority: [u8; 32],
    pub signature: [u8; 64],
}

/// States that a node belongs to a cluster, signed by the cluster's authorities.
#[derive(Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Certificate {
    /// Never reused.
    pub node: NodeId,
    /// The [`subject`]: the host's name when it joined, which is for people only, and its rights.
    pub name: String,
    pub public_key: [u8; 32],
    /// Generation of the cluster's keys when the certificate was issued. Not signed.
    pub generation: u32,
    /// From the authorities of that generation, the newest last.
    pub vouchers: Vec<Voucher>,
}

impl Certificate {
    pub fn host(&self) -> &str {
        self.name.split_once(RIGHTS_FOLLOW).map_or(&self.name, |(host, _)| host)
    }

    /// Rights that this program can't read are none.
    pub fn rights(&self) -> Rights {
        let named = self.name.split_once(RIGHTS_FOLLOW);
        named.map_or(Rights::ALL, |(_, text)| Rights::from_text(text).unwrap_or(Rights::NONE))
    }

    /// Whether a node that has `older` should adopt this one: it is by newer keys, or has other rights.
    fn follows(&self, older: &Certificate) -> bool {
        self.generation > older.generation || self.generation == older.generation && self.name != older.name
    }
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Certificate(node {}, {}, generation {})", self.node, self.host(), self.generation)
    }
}

/// What a new cluster with a password starts from. The first metadata servers enter it into the replicated state.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Foundation {
    pub cluster: String,
    pub authority: Authority,
    pub password: PasswordDigest,
    /// The node on which the cluster was created.
    pub founder: Certificate,
}

/// What a node uses to prove its identity.
#[derive(Clone, Debug, Default)]
pub enum Credentials {
    /// For clusters without a password.
    #[default]
    Open,
    Node(Arc<NodeKey>),
}

/// A node's key and certificate. The node trusts the authorities that signed its certificate.
#[derive(Clone, PartialEq, Eq)]
pub struct NodeKey {
    cluster: String,
    certificate: Certificate,
    secret: SigningKey,
    /// The file that stores it.
    path: Option<PathBuf>,
}

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeKey(secret, {:?})", self.certificate)
    }
}

/// A peer's proof of who it is: its certificate, and a signature that only its key can make.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Proof {
    pub certificate: Certificate,
    pub signature: [u8; 64],
}

/// A peer's proven identity.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Member {
    pub node: NodeId,
    pub public_key: [u8; 32],
    /// The newest authority that this side trusts and that signed the peer's certificate.
    pub authority: [u8; 32],
    /// The newest generation of the cluster's keys that the peer knows.
    pub generation: u32,
    /// As its certificate names them. Servers ask [`crate::rights::RightsUpdate`].
    pub rights: Rights,
}

/// Why a peer's proof is rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotBelieved {
    #[error("this node is not authenticated in the cluster, which is not open")]
    WeAreStrangers,
    #[error("the peer is not authenticated in the cluster")]
    Stranger,
    #[error("the peer's certificate is not of this cluster")]
    OtherAuthority,
    #[error("the peer does not hold the key of its certificate, or someone intercepts the connection")]
    Forged,
}

const HEADING: &str = "pstorage-node-key 1";
/// Of a key file that has the line `rights=`.
const HEADING_WITH_RIGHTS: &str = "pstorage-node-key 2";
/// Ends the host's name in a [`subject`]. No release has certified a host's name with a control character.
const RIGHTS_FOLLOW: char = '\u{1f}';
const KEY_FIELDS: [(&str, Field); 8] = [
    ("cluster", Field::Word),
    ("node", Field::Number),
    ("name", Field::Text),
    ("rights", Field::Text),
    ("generation", Field::Number),
    ("authority", Field::Hex(64)),
    ("signature", Field::Hex(128)),
    ("secret", Field::Hex(64)),
];
/// How many vouchers of a peer are checked at most.
const MOST_VOUCHERS: usize = 4;
/// Pause after a certificate that could not be stored.
const RENEW_AGAIN: Duration = Duration::from_secs(10);

impl Credentials {
    /// `secret`: 32 random bytes made on this node. `certificate` contains the matching public key.
    pub fn node(cluster: &str, certificate: Certificate, secret: [u8; 32]) -> Self {
        let secret = SigningKey::from_bytes(&secret);
        Credentials::Node(Arc::new(NodeKey { cluster: cluster.into(), certificate, secret, path: None }))
    }

    /// For tests: credentials of a node of the cluster "pcs1". Each value of `cluster` gives another authority.
    pub fn for_test(cluster: u8, node: u32) -> Self {
        Credentials::for_test_with(cluster, node, Rights::ALL)
    }

    pub fn for_test_with(cluster: u8, node: u32, rights: Rights) -> Self {
        let authority = Authority::new([cluster.max(1); 32]);
        let mut secret = [cluster; 32];
        secret[..4].copy_from_slice(&node.to_le_bytes());
        let certificate =
            authority.certify("pcs1", NodeId(node), &subject("test", &rights), public_key(&secret));
        Credentials::node("pcs1", certificate, secret)
    }

    pub fn is_open(&self) -> bool {
        matches!(self, Credentials::Open)
    }

    /// `None` in a cluster without a password.
    pub fn certificate(&self) -> Option<&Certificate> {
        match self {
            Credentials::Open => None,
            Credentials::Node(key) => Some(&key.certificate),
        }
    }

    /// The [`shared_secret`] of this node's key.
    pub fn shared_secret(&self, public_key: &[u8; 32]) -> Option<[u8; 32]> {
        let Credentials::Node(key) = self else { return None };
        shared_secret(&key.secret.to_bytes(), public_key)
    }

    /// The number of this node in the cluster.
    pub fn node_id(&self) -> Option<NodeId> {
        self.certificate().map(|c| c.node)
    }

    /// What this node's certificate allows it. Without a password that is everything.
    pub fn rights(&self) -> Rights {
        self.certificate().map_or(Rights::ALL, Certificate::rights)
    }

    /// Generation of the cluster's keys that this node knows; 0 without a password.
    pub fn generation(&self) -> u32 {
        self.certificate().map_or(0, |c| c.generation)
    }

    /// Whether a peer that was authenticated earlier is still trusted: its authority may have been replaced since.
    pub fn trusts(&self, member: &Member) -> bool {
        self.certificate().is_none_or(|c| c.vouchers.iter().any(|v| v.authority == member.authority))
    }

    /// Adopts this node's certificate of a newer generation, or with other rights, and stores it in the key file. Returns false, and changes
    /// nothing, if the certificate is not newer, or if another process is writing the file: then it has to be tried again.
    pub fn renew(&mut self, certificate: &Certificate) -> Result<bool, String> {
        let Credentials::Node(key) = self else { return Ok(false) };
        let mine = &key.certificate;
        if !certificate.follows(mine) {
            return Ok(false);
        }
        let is_mine = (certificate.node, certificate.host(), &certificate.public_key)
            == (mine.node, mine.host(), &mine.public_key);
        if !is_mine || !key.is_whole(certificate) || key.voucher_of(certificate).is_none() {
            return Err(format!("{certificate:?} does not follow {mine:?}"));
        }
        let next = NodeKey { certificate: certificate.clone(), ..NodeKey::clone(key) };
        let is_kept = next.keep()?;
        if is_kept {
            *self = Credentials::Node(Arc::new(next));
        }
        Ok(is_kept)
    }

    /// The same for services, which are sent the certificate until they have it: after a failure not before `retry_at`.
    pub fn try_renew(
        &mut self,
        certificate: &Certificate,
        now: Timestamp,
        retry_at: &mut Timestamp,
    ) -> Result<bool, String> {
        if now < *retry_at {
            return Ok(false);
        }
        self.renew(certificate).inspect_err(|_| *retry_at = now.after(RENEW_AGAIN))
    }

    /// Adopts this node's certificate from the key file if it is newer, and returns whether it is. For a program that
    /// is refused: if it was cut off while the cluster's key changed, nobody whom it trusts vouches for its new
    /// certificate, but others on the host may have stored that.
    pub fn reload(&mut self) -> bool {
        let Credentials::Node(key) = self else { return false };
        let file = key.path.as_ref().and_then(|path| TextFile::read(path).ok()?);
        let stored = file.and_then(|file| Self::from_file(&file).ok());
        let mine = &key.certificate;
        let is_newer = |c: &&Certificate| {
            (c.node, c.public_key) == (mine.node, mine.public_key) && c.generation > mine.generation
        };
        let Some(newer) = stored.as_ref().and_then(Self::certificate).filter(is_newer) else { return false };
        let next = NodeKey { certificate: newer.clone(), ..NodeKey::clone(key) };
        *self = Credentials::Node(Arc::new(next));
        true
    }

    /// Reads `etc/clusters/NAME/auth_digest.key`. Without the file, the cluster has no password.
    pub fn load(etc: &Path, cluster: &str) -> Result<Self, String> {
        // Daemons leave the directory where a relative path begins.
        let path = std::path::absolute(etc.join("clusters").join(cluster).join(KEY_FILE))
            .map_err(host::text::at(etc))?;
        let Some(file) = TextFile::read(&path)? else { return Ok(Credentials::Open) };
        let mut read = Self::from_file(&file)
            .map_err(|why| format!("{why}; 'pstorage -c {cluster} auth-node' creates the file again"))?;
        if let Credentials::Node(key) = &mut read {
            Arc::make_mut(key).path = Some(path);
        }
        Ok(read)
    }

    /// Text of `auth_digest.key`; empty without a password.
    pub fn to_text(&self) -> String {
        let Credentials::Node(key) = self else { return String::new() };
        let c = &key.certificate;
        let vouch =
            |v: &Voucher| format!("authority={}\nsignature={}\n", hex(&v.authority), hex(&v.signature));
        let vouchers: String = c.vouchers.iter().map(vouch).collect();
        let heading = if c.name.contains(RIGHTS_FOLLOW) { HEADING_WITH_RIGHTS } else { HEADING };
        format!(
            "{heading}\ncluster={}\nnode={}\nname={}\ngeneration={}\n{vouchers}secret={}\n",
            key.cluster,
            c.node,
            c.name.replace(RIGHTS_FOLLOW, "\nrights="),
            c.generation,
            hex(&key.secret.to_bytes())
        )
    }

    /// Reads a key file as it stands, or else as an editor or a mail program may have left it.
    fn from_file(file: &TextFile) -> Result<Self, String> {
        Self::from_text(&file.text()).or_else(|_| {
            let with_rights = file.restored(HEADING_WITH_RIGHTS, &KEY_FIELDS);
            Self::from_text(&with_rights.or_else(|_| file.restored(HEADING, &KEY_FIELDS))?)
                .map_err(|why| format!("{}: {why}", file.name()))
        })
    }

    pub fn from_text(text: &str) -> Result<Self, String> {
        if !matches!(text.lines().next(), Some(HEADING | HEADING_WITH_RIGHTS)) {
            return Err(format!("the first line is not '{HEADING}'"));
        }
        let all = |name| text.lines().filter_map(move |l| l.strip_prefix(name)?.strip_prefix('='));
        let field = |name: &'static str| all(name).next().ok_or_else(|| format!("no line '{name}=…'"));
        let voucher = |(authority, signature)| {
            Ok(Voucher {
                authority: unhex(authority).ok_or("authority: not 64 hexadecimal digits")?,
                signature: unhex(signature).ok_or("signature: not 128 hexadecimal digits")?,
            })
        };
        let secret: [u8; 32] = unhex(field("secret")?).ok_or("secret: not 64 hexadecimal digits")?;
        let rights = all("rights").next().map_or(String::new(), |text| format!("{RIGHTS_FOLLOW}{text}"));
        let certificate = Certificate {
            node: NodeId(field("node")?.parse().map_err(|e| format!("node: {e}"))?),
            name: field("name")?.to_string() + &rights,
            public_key: public_key(&secret),
            generation: field("generation")?.parse().map_err(|e| format!("generation: {e}"))?,
            vouchers: all("authority").zip(all("signature")).map(voucher).collect::<Result<_, String>>()?,
        };
        let credentials = Credentials::node(field("cluster")?, certificate, secret);
        match &credentials {
            Credentials::Node(key) if !key.is_whole(&key.certificate) => {
                Err("the certificate's signature is wrong".into())
            }
            _ => Ok(credentials),
        }
    }

    /// A signature over `purpose` and `parts`, length-prefixed so that no two lists look alike. `None`: no password.
    pub fn prove(&self, purpose: &str, parts: &[&[u8]]) -> Option<Proof> {
        let Credentials::Node(key) = self else { return None };
        let signature = key.secret.sign(&listed(purpose, parts)).to_bytes();
        Some(Proof { certificate: key.certificate.clone(), signature })
    }

    /// Checks a proof and returns the peer's identity; `None` without a password.
    pub fn believe(
        &self,
        purpose: &str,
        parts: &[&[u8]],
        proof: Option<&Proof>,
    ) -> Result<Option<Member>, NotBelieved> {
        match (self, proof) {
            (Credentials::Open, None) => Ok(None),
            (Credentials::Open, Some(_)) => Err(NotBelieved::WeAreStrangers),
            (Credentials::Node(_), None) => Err(NotBelieved::Stranger),
            (Credentials::Node(key), Some(proof)) => {
                let certificate = &proof.certificate;
                let voucher = key.voucher_of(certificate).ok_or(NotBelieved::OtherAuthority)?;
                let Certificate { node, public_key, generation, .. } = *certificate;
                let (authority, rights) = (voucher.authority, certificate.rights());
                match is_signed(&public_key, &listed(purpose, parts), &proof.signature) {
                    true => Ok(Some(Member { node, public_key, authority, generation, rights })),
                    false => Err(NotBelieved::Forged),
                }
            }
        }
    }
}

impl NodeKey {
    /// The newest valid voucher by an authority that this node trusts.
    fn voucher_of(&self, c: &Certificate) -> Option<Voucher> {
        let signed = certified(&self.cluster, c.node, &c.name, &c.public_key);
        let theirs = &c.vouchers[..c.vouchers.len().min(MOST_VOUCHERS)];
        let known = self.certificate.vouchers.iter().rev().map(|v| v.authority);
        let of = |authority| theirs.iter().find(|v| v.authority == authority);
        known.filter_map(of).find(|v| is_signed(&v.authority, &signed, &v.signature)).copied()
    }

    /// Whether there are vouchers and all of them are valid.
    fn is_whole(&self, c: &Certificate) -> bool {
        let signed = certified(&self.cluster, c.node, &c.name, &c.public_key);
        let count = c.vouchers.len();
        (1..=MOST_VOUCHERS).contains(&count)
            && c.vouchers.iter().all(|v| is_signed(&v.authority, &signed, &v.signature))
    }

    /// Writes the key file, unless another process did so, or the host has become another node since. False: another
    /// process is just writing it.
    fn keep(&self) -> Result<bool, String> {
        let Some(path) = &self.path else { return Ok(true) };
        let why = |e: String| format!("{}: {e}", path.display());
        let file = File::open(path).map_err(|e| why(e.to_string()))?;
        // All shards and services of the host do this at once. To wait for the disk would hold up their requests.
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Ok(false),
            Err(TryLockError::Error(e)) => return Err(why(e.to_string())),
        }
        let stored = TextFile::read_or_empty(path)?;
        let stands = Credentials::from_file(&stored)?;
        let is_outdated =
            |stands: &Certificate| stands.node == self.certificate.node && self.certificate.follows(stands);
        if !stands.certificate().is_some_and(is_outdated) {
            return Ok(true);
        }
        let mut text = Credentials::Node(Arc::new(self.clone())).to_text();
        // Comments go to the end, where release 0.1 skips them.
        let comments = stored.lines().iter().filter(|line| !line.text.starts_with("name="));
        text.extend(comments.filter_map(|line| Some(format!("#{}\n", line.text.split_once('#')?.1))));
        host::replace::replace_secret(path, text.as_bytes()).map(|()| true).map_err(|e| why(e.to_string()))
    }
}

fn certified(cluster: &str, node: NodeId, name: &str, public_key: &[u8; 32]) -> Vec<u8> {
    let parts = [cluster.as_bytes(), &node.0.to_le_bytes(), name.as_bytes(), public_key];
    listed("pstorage certificate 1", &parts)
}

pub(crate) fn sign(secret: &[u8; 32], message: &[u8]) -> [u8; 64] {
    SigningKey::from_bytes(secret).sign(message).to_bytes()
}

/// The strict check: no weak keys, one signature per message.
pub(crate) fn is_signed(public_key: &[u8; 32], message: &[u8], signature: &[u8; 64]) -> bool {
    VerifyingKey::from_bytes(public_key)
        .is_ok_and(|key| key.verify_strict(message, &Signature::from_bytes(signature)).is_ok())
}

/// Encodes the purpose and the parts as one message.
fn listed(purpose: &str, parts: &[&[u8]]) -> Vec<u8> {
    let mut all = Vec::with_capacity(512);
    for part in std::iter::once(&purpose.as_bytes()).chain(parts) {
        all.extend_from_slice(&(part.len() as u64).to_le_bytes());
        all.extend_from_slice(part);
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_administrators_own_authority_is_read() {
        // The example of RFC 8410.
        let pem = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEINTuctv5E1hK1bbY8fdp+K06/nwoy/HU++CXqI9EdVhC\n\
                   -----END PRIVATE KEY-----\n";
        let public = "19bf44096984cdfe8541bac167dc3b96c85086aa30b6b6cb0c5c38ad703166e1";
        assert_eq!(hex(&Authority::from_pem(pem).unwrap().public_key()), public);
        for bad in ["", "x", &pem[..90], &pem.replace("MC4C", "MC5C"), &pem.replace("K2Vw", "K2Vx")] {
            assert!(Authority::from_pem(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn key_file_round_trips_and_says_what_is_wrong() {
        let text = Credentials::for_test(9, 4).to_text();
        let read = Credentials::from_text(&text).unwrap();
        assert_eq!((read.to_text(), read.node_id()), (text.clone(), Some(NodeId(4))));
        assert!(Credentials::from_text("junk").unwrap_err().contains("first line"));
        let cut = text.replace("secret=", "secret=zz");
        assert!(Credentials::from_text(&cut).unwrap_err().contains("secret"));
        let other = text.replace("node=4", "node=5");
        assert!(Credentials::from_text(&other).unwrap_err().contains("signature is wrong"));
        assert!(!format!("{read:?}").contains(text.lines().last().unwrap()), "no secret in logs");
    }

    #[test]
    fn rights_are_signed_and_follow_the_node_through_its_key_file_and_renewals() {
        use crate::rights::Roles;
        let tenant = Rights { roles: Roles::CLIENT, root: crate::FileId(57), read_only: true };
        let (server, mut node) = (Credentials::for_test(1, 1), Credentials::for_test_with(1, 2, tenant));
        let seen = |proof: &Proof| server.believe("a", &[], Some(proof)).map(|member| member.unwrap().rights);
        let mut proof = node.prove("a", &[]).unwrap();
        assert_eq!((seen(&proof), server.rights()), (Ok(tenant), Rights::ALL));
        proof.certificate.name = "test".into();
        assert_eq!(seen(&proof), Err(NotBelieved::OtherAuthority));

        let text = node.to_text();
        assert!(
            text.starts_with("pstorage-node-key 2\n") && text.contains("\nname=test\nrights=client 57 ro\n")
        );
        assert_eq!(Credentials::from_text(&text).unwrap().rights(), tenant);
        for edited in [text.replace("57 ro", "57 rw"), text.replace("rights=client 57 ro\n", "")] {
            assert!(Credentials::from_text(&edited).unwrap_err().contains("signature is wrong"));
        }

        let etc = std::env::temp_dir().join(format!("pstorage-rights-{}", std::process::id()));
        let path = etc.join("clusters").join("pcs1").join(KEY_FILE);
        host::replace::replace_secret(&path, text.replace('\n', " \r\n").as_bytes()).unwrap();
        node = Credentials::load(&etc, "pcs1").unwrap();
        let other = Credentials::for_test_with(1, 2, Rights::of(Roles::CS));
        let other = other.certificate().unwrap();
        assert_eq!((node.rights(), node.renew(other), node.renew(other)), (tenant, Ok(true), Ok(false)));
        assert_eq!(Credentials::load(&etc, "pcs1").unwrap().rights(), Rights::of(Roles::CS));
        std::fs::remove_dir_all(&etc).unwrap();

        let unknown = Certificate { name: format!("host{RIGHTS_FOLLOW}auditor 1 rw"), ..other.clone() };
        assert_eq!(unknown.rights(), Rights::NONE);
    }

    #[test]
    fn proofs_bind_key_purpose_and_parts() {
        let (a, b) = (Credentials::for_test(1, 1), Credentials::for_test(1, 2));
        let proof = b.prove("a", &[b"x", b"yz"]).unwrap();
        let seen = |purpose: &str, parts: &[&[u8]], proof| a.believe(purpose, parts, Some(proof));
        let member = seen("a", &[b"x", b"yz"], &proof).unwrap().unwrap();
        assert_eq!((member.node, member.generation), (NodeId(2), 1));
        assert_eq!(seen("a", &[b"xy", b"z"], &proof), Err(NotBelieved::Forged));
        assert_eq!(seen("b", &[b"x", b"yz"], &proof), Err(NotBelieved::Forged));
        let foreign = Credentials::for_test(2, 2).prove("a", &[b"x", b"yz"]).unwrap();
        assert_eq!(seen("a", &[b"x", b"yz"], &foreign), Err(NotBelieved::OtherAuthority));
        let mut borrowed = proof.clone();
        borrowed.certificate = foreign.certificate.clone();
        assert_eq!(seen("a", &[b"x", b"yz"], &borrowed), Err(NotBelieved::OtherAuthority));
        // A valid certificate is useless without its key.
        let mut stolen = a.prove("a", &[b"x", b"yz"]).unwrap();
        stolen.certificate = proof.certificate.clone();
        assert_eq!(seen("a", &[b"x", b"yz"], &stolen), Err(NotBelieved::Forged));
    }

    #[test]
    fn certificates_are_of_one_cluster_one_node_and_one_name() {
        let authority = Authority::new([1; 32]);
        let secret = [5; 32];
        let good = authority.certify("pcs1", NodeId(3), "host", public_key(&secret));
        let read = |cluster: &str, certificate: Certificate| {
            let text = Credentials::node(cluster, certificate, secret).to_text();
            Credentials::from_text(&text)
        };
        assert!(read("pcs1", good.clone()).is_ok());
        assert!(read("pcs2", good.clone()).is_err());
        assert!(read("pcs1", Certificate { node: NodeId(4), ..good.clone() }).is_err());
        assert!(read("pcs1", Certificate { name: "other".into(), ..good }).is_err());
    }

    #[test]
    fn the_authority_changes_while_nodes_know_different_generations() {
        let (old, new) = (Authority::new([1; 32]), Authority::new([2; 32]));
        let both = [old.clone(), new.clone()];
        let given = |node: u8, generation: u32, by: &[Authority]| {
            certify(by, generation, "pcs1", NodeId(node.into()), "host", public_key(&[node; 32]))
        };
        let node = |node: u8, generation, by: &[Authority]| {
            Credentials::node("pcs1", given(node, generation, by), [node; 32])
        };
        let seen = |a: &Credentials, b: &Credentials| a.believe("a", &[], b.prove("a", &[]).as_ref());
        let (before, during, after) = (&both[..1], &both[..], &both[1..]);
        for (ours, theirs, by) in [
            (before, before, Some(&old)),
            (before, during, Some(&old)),
            (during, before, Some(&old)),
            (during, during, Some(&new)),
            (during, after, Some(&new)),
            (after, during, Some(&new)),
            (after, after, Some(&new)),
            (before, after, None),
            (after, before, None),
        ] {
            let member = seen(&node(1, 1, ours), &node(2, 1, theirs)).map(|m| m.unwrap().authority);
            assert_eq!(member, by.map(Authority::public_key).ok_or(NotBelieved::OtherAuthority));
        }
        // Generations are adopted in order, never backwards, and only with this node's own certificate.
        let mut a = node(1, 1, before);
        let early = seen(&a, &node(2, 1, before)).unwrap().unwrap();
        assert!(a.renew(&given(1, 3, after)).is_err(), "nobody it believes vouches for that");
        assert!(a.renew(&given(2, 2, during)).is_err(), "another node's");
        let mut torn = given(1, 2, during);
        torn.vouchers[1].signature[0] ^= 1;
        assert!(a.renew(&torn).is_err());
        assert_eq!((a.renew(&given(1, 2, during)), a.generation()), (Ok(true), 2));
        assert_eq!((a.renew(&given(1, 1, before)), a.renew(&given(1, 2, before))), (Ok(false), Ok(false)));
        let read = Credentials::from_text(&a.to_text()).unwrap();
        assert_eq!(read.certificate(), a.certificate());
        assert!(a.trusts(&early));
        let late = seen(&a, &node(2, 2, during)).unwrap().unwrap();
        assert_eq!(
            (a.renew(&given(1, 3, after)), a.trusts(&early), a.trusts(&late)),
            (Ok(true), false, true)
        );
    }

    #[test]
    fn who_was_cut_off_while_the_key_changed_finds_its_certificate_in_the_file() {
        let etc = std::env::temp_dir().join(format!("pstorage-reload-{}", std::process::id()));
        let path = etc.join("clusters").join("pcs1").join(KEY_FILE);
        let store = |authority: u8, generation, node: u8| {
            let by = [Authority::new([authority; 32])];
            let secret = [node; 32];
            let given = certify(&by, generation, "pcs1", NodeId(node.into()), "host", public_key(&secret));
            let text = Credentials::node("pcs1", given, secret).to_text();
            host::replace::replace_secret(&path, text.as_bytes()).unwrap();
        };
        store(1, 1, 5);
        let mut cut_off = Credentials::load(&etc, "pcs1").unwrap();
        assert!(!cut_off.reload(), "nothing is new");
        store(2, 3, 6);
        assert!(!cut_off.reload(), "the host has become another node");
        store(2, 3, 5);
        assert_eq!((cut_off.reload(), cut_off.generation(), cut_off.reload()), (true, 3, false));
        // Also if it has left the directory where a relative path begins.
        let relative = "../".repeat(40) + &etc.display().to_string();
        let loaded = Credentials::load(Path::new(&relative), "pcs1").unwrap();
        let Credentials::Node(key) = loaded else { panic!("it has a key") };
        assert!(key.path.as_ref().unwrap().is_absolute());
        std::fs::remove_dir_all(&etc).unwrap();
    }

    #[test]
    fn a_mailed_key_file_is_read_and_its_comments_survive_a_renewal() {
        let etc = std::env::temp_dir().join(format!("pstorage-mailed-{}", std::process::id()));
        let path = etc.join("clusters").join("pcs1").join(KEY_FILE);
        let given = |generation| {
            certify(&[Authority::new([1; 32])], generation, "pcs1", NodeId(5), "host", public_key(&[5; 32]))
        };
        let text = Credentials::node("pcs1", given(1), [5; 32]).to_text();
        let lines = text.lines().flat_map(|line| line.as_bytes().chunks(72));
        let mailed: Vec<&[u8]> = lines.flat_map(|line| [line, b" \r\n"]).collect();
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, [&b"\xef\xbb\xbf# B\xfcro\r\n"[..], &mailed.concat()].concat()).unwrap();
        let mut node = Credentials::load(&etc, "pcs1").unwrap();
        assert_eq!(node.to_text(), text);
        assert_eq!(node.renew(&given(2)), Ok(true));
        assert_eq!(std::fs::read_to_string(&path).unwrap(), node.to_text() + "# Büro\n");
        std::fs::remove_dir_all(&etc).unwrap();
    }

    #[test]
    fn nobody_waits_for_another_process_that_writes_the_key_file() {
        let etc = std::env::temp_dir().join(format!("pstorage-keep-{}", std::process::id()));
        let path = etc.join("clusters").join("pcs1").join(KEY_FILE);
        let given = |generation| {
            let by = [Authority::new([1; 32])];
            certify(&by, generation, "pcs1", NodeId(5), "host", public_key(&[5; 32]))
        };
        let text = Credentials::node("pcs1", given(1), [5; 32]).to_text();
        host::replace::replace_secret(&path, text.as_bytes()).unwrap();
        let mut node = Credentials::load(&etc, "pcs1").unwrap();
        let other = File::open(&path).unwrap();
        other.lock().unwrap();
        assert_eq!((node.renew(&given(2)), node.generation()), (Ok(false), 1));
        drop(other);
        assert_eq!((node.renew(&given(2)), node.generation()), (Ok(true), 2));
        std::fs::remove_dir_all(&etc).unwrap();
    }

    #[test]
    fn without_a_password_nobody_proves_anything_and_the_two_kinds_do_not_mix() {
        let (open, node) = (Credentials::Open, Credentials::for_test(1, 1));
        assert_eq!(open.believe("a", &[], open.prove("a", &[]).as_ref()), Ok(None));
        assert_eq!(open.believe("a", &[], node.prove("a", &[]).as_ref()), Err(NotBelieved::WeAreStrangers));
        assert_eq!(node.believe("a", &[], None), Err(NotBelieved::Stranger));
    }

    #[test]
    fn password_makes_the_digest() {
        let salt = PasswordSalt { salt: [3; 16], memory_kib: 8 << 10, passes: 1, lanes: 1 };
        let right = PasswordDigest::new("secret", salt).unwrap();
        assert_eq!(right, PasswordDigest::new("secret", salt).unwrap());
        assert_ne!(right, PasswordDigest::new("Secret", salt).unwrap());
        assert!(PasswordDigest::new("x", PasswordSalt { memory_kib: u32::MAX, ..salt }).is_err());
    }
}
