//! The key of a generation, and who can get it.
//!
//! The key derives from the cluster's authority, so every master can continue a generation, and a copy of the metadata
//! opens it. The [`Envelope`] has it for those who could obtain the authority anyway: the nodes that may run a metadata
//! server, and the password if it grants that role. Without a password the key derives from zeros, and only detects damage.

use crate::state::State;
use ring::{aead, hmac};
use rkyv::{Archive, Deserialize, Serialize};
use wire::archive::GenerationHead;
use wire::auth::{Authority, Credentials, PasswordDigest, PasswordSalt, public_key, shared_secret};
use wire::rights::Roles;

/// Each takes the master 0.1 ms when it begins a generation.
const MAX_RECIPIENTS: usize = 256;
pub(super) const NONCE_BYTES: usize = aead::NONCE_LEN;

fn derive(secret: &[u8; 32], purpose: &str, parts: &[&[u8]]) -> [u8; 32] {
    let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, secret));
    context.update(purpose.as_bytes());
    parts.iter().for_each(|part| context.update(part));
    context.sign().as_ref().try_into().expect("SHA-256 has 32 bytes")
}

fn shorten(digest: [u8; 32]) -> [u8; 16] {
    *digest.first_chunk().expect("half of it")
}

#[derive(Clone, Copy)]
pub(super) struct Key([u8; 32]);

impl Key {
    pub fn of(authority: Option<&Authority>, salt: &[u8; 32]) -> Key {
        Key(derive(&authority.map_or([0; 32], Authority::secret), "pstorage archive key 1", &[salt]))
    }

    pub fn check(&self) -> [u8; 16] {
        shorten(derive(&self.0, "pstorage archive check 1", &[]))
    }

    pub fn fits(&self, head: &GenerationHead) -> bool {
        self.check() == head.key_check
    }

    /// [`wire::archive::LogHash::tag`] of a head with this hash.
    pub fn tag(&self, head: &GenerationHead, hash: u64) -> [u8; 16] {
        let [index, term, hash] = [head.last_index, head.last_term, hash].map(u64::to_le_bytes);
        shorten(derive(&self.0, "pstorage archive head 1", &[&head.history.0, &index, &term, &hash]))
    }

    fn cipher(&self) -> aead::LessSafeKey {
        let key = derive(&self.0, "pstorage archive cipher 1", &[]);
        aead::LessSafeKey::new(aead::UnboundKey::new(&aead::CHACHA20_POLY1305, &key).expect("32 bytes"))
    }

    /// Encrypts in place, and appends the tag.
    pub fn seal(&self, nonce: [u8; NONCE_BYTES], context: &[u8], bytes: &mut Vec<u8>) {
        let (nonce, context) = (aead::Nonce::assume_unique_for_key(nonce), aead::Aad::from(context));
        self.cipher().seal_in_place_append_tag(nonce, context, bytes).expect("far below the cipher's limit");
    }

    pub fn open<'a>(
        &self,
        nonce: [u8; NONCE_BYTES],
        context: &[u8],
        bytes: &'a mut [u8],
    ) -> Option<&'a [u8]> {
        let (nonce, context) = (aead::Nonce::assume_unique_for_key(nonce), aead::Aad::from(context));
        self.cipher().open_in_place(nonce, context, bytes).ok().map(|plain| &*plain)
    }

    /// Each wrapping key is used once, as the salt is part of it.
    fn wrapping(secret: &[u8; 32], salt: &[u8; 32]) -> Key {
        Key(derive(secret, "pstorage archive wrap 1", &[salt]))
    }

    fn wrapped(&self, secret: &[u8; 32], salt: &[u8; 32]) -> Vec<u8> {
        let mut bytes = self.0.to_vec();
        Key::wrapping(secret, salt).seal([0; NONCE_BYTES], &[], &mut bytes);
        bytes
    }

    fn unwrapped(wrapped: &[u8], secret: &[u8; 32], salt: &[u8; 32]) -> Option<Key> {
        let mut bytes = wrapped.to_vec();
        Key::wrapping(secret, salt).open([0; NONCE_BYTES], &[], &mut bytes)?.try_into().ok().map(Key)
    }
}

/// Who may open a new generation without a copy of the metadata.
pub(super) struct Recipients<'a> {
    password: Option<&'a PasswordDigest>,
    /// Public keys.
    nodes: Vec<[u8; 32]>,
}

impl Recipients<'_> {
    pub fn of(state: &State) -> Recipients<'_> {
        let (revoked, of_mds) = (state.cluster().nodes().taken_out(), state.cluster().nodes_of_mds());
        let mut nodes: Vec<_> = state
            .cluster()
            .nodes()
            .iter()
            .filter(|(node, _)| {
                !revoked.contains(node) && state.cluster().rights().rights_of(*node).has(Roles::MDS)
            })
            .collect();
        nodes.sort_by_key(|(node, _)| of_mds.iter().all(|(_, with_mds)| with_mds != node));
        nodes.truncate(MAX_RECIPIENTS);
        nodes.sort_by_key(|(node, _)| *node);
        Recipients {
            password: state
                .cluster()
                .nodes()
                .password()
                .filter(|_| state.cluster().rights().password_rights().has(Roles::MDS)),
            nodes: nodes.iter().map(|(_, record)| record.public_key).collect(),
        }
    }

    /// Each password has a new salt, so the digest need not cover a secret.
    pub fn digest(&self) -> [u8; 16] {
        let salt = self.password.map_or([0; 16], |password| password.salt.salt);
        shorten(derive(&[0; 32], "pstorage archive recipients 1", &[&salt, self.nodes.as_flattened()]))
    }

    pub fn envelope(&self, key: &Key, salt: &[u8; 32], random: [u8; 32]) -> Envelope {
        let for_node = |node: &[u8; 32]| Some((*node, key.wrapped(&shared_secret(&random, node)?, salt)));
        Envelope {
            password: self.password.map(|password| (password.salt, key.wrapped(&password.secret(), salt))),
            ephemeral: public_key(&random),
            nodes: self.nodes.iter().filter_map(for_node).collect(),
        }
    }
}

/// The key of a generation, encrypted for each recipient.
#[derive(Archive, Serialize, Deserialize)]
pub(super) struct Envelope {
    password: Option<(PasswordSalt, Vec<u8>)>,
    /// The public key that each node's key agrees with on a secret.
    ephemeral: [u8; 32],
    nodes: Vec<([u8; 32], Vec<u8>)>,
}

/// What a recovery has to open generations with.
#[derive(Clone, Default)]
pub struct Keyring {
    /// This host's.
    pub credentials: Credentials,
    /// The ways to read the password that was given.
    pub passwords: Vec<String>,
    /// From copies of the metadata.
    authorities: Vec<Authority>,
}

/// How a key was obtained.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Opened {
    /// With a secret that the writer must have known too.
    BySecret,
    /// Anybody can encrypt for a node. The state inside must have the authority of the node's certificate.
    ByNodeKey,
}

impl Keyring {
    pub fn new(credentials: Credentials) -> Keyring {
        Keyring { credentials, ..Keyring::default() }
    }

    pub fn learn(&mut self, state: &State) {
        for authority in state.cluster().nodes().authorities() {
            if !self.authorities.contains(authority) {
                self.authorities.push(authority.clone());
            }
        }
    }

    pub(super) fn open(&self, head: &GenerationHead, envelope: Option<&Envelope>) -> Option<(Key, Opened)> {
        let salt = &head.salt;
        // In a cluster with a password, a generation that anybody can have written is not believed.
        let is_open = self.credentials.is_open() && self.authorities.is_empty() && self.passwords.is_empty();
        let authorities = self.authorities.iter().map(Some).chain(is_open.then_some(None));
        let by_authority = authorities.map(|authority| (Key::of(authority, salt), Opened::BySecret));
        let by_node = std::iter::once_with(|| {
            let (own, envelope) = (self.credentials.certificate()?.public_key, envelope?);
            let (_, wrapped) = envelope.nodes.iter().find(|(node, _)| *node == own)?;
            let secret = self.credentials.shared_secret(&envelope.ephemeral)?;
            Some((Key::unwrapped(wrapped, &secret, salt)?, Opened::ByNodeKey))
        });
        let by_password = self.passwords.iter().filter_map(|password| {
            let (parameters, wrapped) = envelope?.password.as_ref()?;
            let digest = PasswordDigest::new(password, *parameters).ok()?;
            Some((Key::unwrapped(wrapped, &digest.secret(), salt)?, Opened::BySecret))
        });
        by_authority.chain(by_password).chain(by_node.flatten()).find(|(key, _)| key.fits(head))
    }

    /// Whether an authority of this state has signed this host's certificate.
    pub(super) fn is_vouched_by(&self, state: &State) -> bool {
        let vouchers = self.credentials.certificate().map_or(&[][..], |certificate| &certificate.vouchers);
        state
            .cluster()
            .nodes()
            .authorities()
            .iter()
            .any(|theirs| vouchers.iter().any(|v| v.authority == theirs.public_key()))
    }
}
