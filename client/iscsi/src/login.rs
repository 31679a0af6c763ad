//! Login (RFC 7143, section 6): names of initiator and target, proof of the secret, and the parameters of the session.
//!
//! The text of an initiator may span several PDUs; our answers fit one.

use crate::assembler::Digests;
use crate::chap::{Algorithm, CHALLENGE_BYTES, MAX_CHALLENGE_BYTES};
use crate::pdu::{HEAD_BYTES, Head, LoginHead, Response};
use crate::scsi::BlockSize;
use crate::text::{self, MAX_TEXT_BYTES, Text};
use crate::{Nexus, PortalGroup};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Most data in a PDU that we receive.
pub(crate) const MAX_RECEIVE_BYTES: u32 = 256 << 10;
/// The longest burst that we request or send.
const MAX_BURST_BYTES: u32 = 1 << 20;
/// Most data that comes with a command, without being requested.
const FIRST_BURST_BYTES: u32 = 64 << 10;
/// Most data in a PDU that an initiator takes if it declares nothing else.
const DEFAULT_SEND_BYTES: u32 = 8 << 10;
const DEFAULT_MAX_BURST_BYTES: u32 = 256 << 10;
/// Largest length that can be negotiated.
const MOST_BYTES: u32 = (1 << 24) - 1;
const LOGIN_OPCODE: u8 = 0x03;
const SECURITY: u8 = 0;
const OPERATIONAL: u8 = 1;
const FULL_FEATURE: u8 = 3;
/// An initiator may offer each of these once (RFC 7143, 6.3).
const PARAMETERS: [&str; 13] = [
    "HeaderDigest",
    "DataDigest",
    "MaxBurstLength",
    "FirstBurstLength",
    "ImmediateData",
    "InitialR2T",
    "DataPDUInOrder",
    "DataSequenceInOrder",
    "MaxOutstandingR2T",
    "MaxConnections",
    "ErrorRecoveryLevel",
    "DefaultTime2Retain",
    "DefaultTime2Wait",
];

/// A name and its secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Account {
    pub user: String,
    pub secret: String,
}

impl std::fmt::Debug for Account {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Account({})", self.user)
    }
}

/// What a login needs to know about a target.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TargetInfo {
    pub name: String,
    /// A login must prove one of these, unless there are none.
    pub accounts: Vec<Account>,
    /// With this the target proves itself, if the initiator wants that.
    pub mutual: Option<Account>,
    /// Names of the initiators that may log in; empty: names are not checked.
    pub initiators: Vec<String>,
    /// Without accounts and initiators it admits everybody. Otherwise it then admits nobody.
    pub is_open: bool,
    /// Through which the initiator connects.
    pub group: PortalGroup,
    /// Addresses to announce in discovery.
    pub portals: Vec<(String, PortalGroup)>,
    /// Block size of each LUN.
    pub blocks: BTreeMap<u16, BlockSize>,
}

impl TargetInfo {
    /// Whether an initiator of this name may log in, with a proof if there are accounts.
    fn admits_name(&self, initiator: &str) -> bool {
        match self.initiators.is_empty() {
            true => self.is_open || !self.accounts.is_empty(),
            false => self.initiators.iter().any(|named| named.eq_ignore_ascii_case(initiator)),
        }
    }

    /// Whether only the proof of an account tells its initiators from strangers.
    fn is_known_by_proof(&self) -> bool {
        self.initiators.is_empty() && !self.accounts.is_empty()
    }

    /// Whether discovery shows it to this initiator, which may have proven to be `user`.
    pub(crate) fn is_shown_to(&self, initiator: &str, user: Option<&str>) -> bool {
        let has_proven = || self.accounts.iter().any(|account| Some(&*account.user) == user);
        self.admits_name(initiator) && (!self.is_known_by_proof() || has_proven())
    }
}

/// The targets that are served at present. Their names are in lower case, here and in questions.
pub trait Catalog {
    fn target(&self, name: &str) -> Option<Arc<TargetInfo>>;
    fn targets(&self) -> Vec<Arc<TargetInfo>>;
    /// Whether a target that is not served here exists, and may be served later.
    fn is_stopped(&self, _name: &str) -> bool {
        false
    }
    /// The number of the connection of this session, if there is such a session.
    fn connection_of(&self, _target: &str, _nexus: &Nexus, _tsih: u16) -> Option<u16> {
        None
    }
}

/// What was negotiated.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Parameters {
    pub digests: Digests,
    pub immediate_data: bool,
    /// Most data in a PDU that the initiator takes.
    pub max_send_bytes: u32,
    pub max_burst_bytes: u32,
    pub first_burst_bytes: u32,
}

impl Default for Parameters {
    fn default() -> Self {
        Parameters {
            digests: Digests::default(),
            immediate_data: true,
            max_send_bytes: DEFAULT_SEND_BYTES,
            max_burst_bytes: DEFAULT_MAX_BURST_BYTES,
            first_burst_bytes: FIRST_BURST_BYTES,
        }
    }
}

/// Why a login is refused, with the status class and detail of the protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refusal {
    #[error("the initiator breaks the login protocol")]
    InitiatorError = 0x0200,
    #[error("the name or secret is wrong, or none was given where one is needed")]
    Authentication = 0x0201,
    #[error("this initiator is not among those that may use the target")]
    Forbidden = 0x0202,
    #[error("there is no such target here")]
    NotFound = 0x0203,
    #[error("the initiator speaks another version of iSCSI")]
    Version = 0x0205,
    #[error("more than one connection for each session is not supported")]
    TooManyConnections = 0x0206,
    #[error("the login does not name the initiator or the target")]
    MissingParameter = 0x0207,
    #[error("the session is neither a normal one nor for discovery")]
    SessionType = 0x0209,
    #[error("the session that the initiator wants to continue does not exist")]
    NoSuchSession = 0x020a,
    #[error("the initiator has sent another request during its login")]
    InvalidRequest = 0x020b,
    #[error("the target is not started here")]
    Unavailable = 0x0301,
    #[error("the answer to the initiator's keys does not fit a PDU")]
    OutOfResources = 0x0302,
}

/// The result of a successful login.
#[derive(Clone, Debug)]
pub struct LoggedIn {
    pub nexus: Nexus,
    /// `None`: a discovery session.
    pub target: Option<Arc<TargetInfo>>,
    pub user: Option<String>,
    pub parameters: Parameters,
    /// The numbers of the session and of its connection.
    pub tsih: u16,
    pub cid: u16,
}

pub enum Step {
    /// Answer and go on.
    Answer(Response, Vec<u8>),
    /// Answer; the login is complete.
    Finish(Response, Vec<u8>, LoggedIn),
    /// Answer and end.
    Refuse(Response, Refusal),
}

/// How far the proof of the secret has come.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Proof {
    NotAsked,
    /// The method is settled; the initiator names an algorithm next.
    Chosen,
    Challenged(Algorithm),
    Done,
}

/// Random numbers for the challenge of a login.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Challenge {
    pub id: u8,
    pub bytes: [u8; CHALLENGE_BYTES],
}

/// A login under way.
pub struct Login {
    challenge: Challenge,
    /// The target's number for the session.
    tsih: u16,
    /// Text received so far from PDUs with more to come.
    held: Vec<u8>,
    initiator: Option<String>,
    discovery: bool,
    target: Option<Arc<TargetInfo>>,
    user: Option<String>,
    proof: Proof,
    /// The initiator wants discovery, and would do without a proof.
    is_proof_optional: bool,
    parameters: Parameters,
    /// Whether we have sent our MaxRecvDataSegmentLength.
    declared: bool,
    told_group: bool,
    /// The first request. Later ones must be of the same session and connection.
    first: Option<LoginHead>,
    /// The stage that was agreed on.
    stage: u8,
    /// The parameters that were negotiated, each a bit by its place in [`PARAMETERS`].
    settled: u32,
}

impl Login {
    pub fn new(challenge: Challenge, tsih: u16) -> Login {
        Login {
            challenge,
            tsih,
            held: Vec::new(),
            initiator: None,
            discovery: false,
            target: None,
            user: None,
            proof: Proof::NotAsked,
            is_proof_optional: false,
            parameters: Parameters::default(),
            declared: false,
            told_group: false,
            first: None,
            stage: SECURITY,
            settled: 0,
        }
    }

    pub fn request(&mut self, head: &LoginHead, data: &[u8], catalog: &dyn Catalog) -> Step {
        match self.answer(head, data, catalog) {
            Ok(step) => step,
            Err(refusal) => Step::Refuse(self.response(head, false, refusal as u16), refusal),
        }
    }

    /// The answer to a request that is no login. `None` if the login has not begun: the connection just ends.
    pub fn interrupted(&self) -> Option<Step> {
        let refusal = Refusal::InvalidRequest;
        self.first.map(|head| Step::Refuse(self.response(&head, false, refusal as u16), refusal))
    }

    fn response(&self, head: &LoginHead, transit: bool, status: u16) -> Response {
        let done = transit && head.next_stage == FULL_FEATURE;
        Response::Login {
            task: head.task,
            transit,
            more: false,
            stage: head.stage,
            next_stage: head.next_stage,
            isid: head.isid,
            tsih: if done { self.tsih } else { head.tsih },
            status,
        }
    }

    fn answer(&mut self, head: &LoginHead, data: &[u8], catalog: &dyn Catalog) -> Result<Step, Refusal> {
        if head.version_min != 0 {
            return Err(Refusal::Version);
        }
        if self.first.is_none() {
            self.stage = head.stage;
        }
        let first = *self.first.get_or_insert(*head);
        if (head.isid, head.tsih, head.cid, head.stage) != (first.isid, first.tsih, first.cid, self.stage) {
            return Err(Refusal::InitiatorError);
        }
        if !matches!(head.stage, SECURITY | OPERATIONAL) || (head.more && head.transit) {
            return Err(Refusal::InitiatorError);
        }
        if self.held.len() + data.len() > MAX_TEXT_BYTES {
            return Err(Refusal::InitiatorError);
        }
        self.held.extend_from_slice(data);
        if head.more {
            return Ok(Step::Answer(self.response(head, false, 0), Vec::new()));
        }
        let text = std::mem::take(&mut self.held);
        let pairs = text::parse(&text).map_err(|_| Refusal::InitiatorError)?;
        if self.initiator.is_none() {
            self.identify(&pairs, catalog)?;
            self.reinstate(head, catalog)?;
        }
        if pairs.iter().any(|(key, value)| self.is_renamed(key, value)) {
            return Err(Refusal::InitiatorError);
        }
        let mut out = Text::default();
        if !self.discovery && !self.told_group {
            self.told_group = true;
            out.add("TargetPortalGroupTag", self.group());
        }
        self.prove(&pairs, catalog, &mut out)?;
        let secure = !self.needs_proof() || self.proof == Proof::Done;
        if head.stage == OPERATIONAL && !secure {
            return Err(Refusal::Authentication);
        }
        self.negotiate(&pairs, &mut out)?;
        if head.stage == OPERATIONAL && !self.declared {
            self.declared = true;
            out.add("MaxRecvDataSegmentLength", MAX_RECEIVE_BYTES);
        }
        let wanted = head.transit && head.next_stage > head.stage && matches!(head.next_stage, 1 | 3);
        if head.transit && !wanted {
            return Err(Refusal::InitiatorError);
        }
        // An initiator that began a proof must complete it, even if none is needed.
        let transit = wanted && secure && matches!(self.proof, Proof::NotAsked | Proof::Done);
        let response = self.response(head, transit, 0);
        let out = out.into_bytes();
        if out.len() > DEFAULT_SEND_BYTES as usize {
            return Err(Refusal::OutOfResources);
        }
        self.stage = if transit { head.next_stage } else { head.stage };
        if self.stage != FULL_FEATURE {
            return Ok(Step::Answer(response, out));
        }
        let mut parameters = self.parameters.clone();
        parameters.first_burst_bytes = parameters.first_burst_bytes.min(parameters.max_burst_bytes);
        let logged_in = LoggedIn {
            nexus: self.nexus(head),
            target: self.target.clone(),
            user: self.user.clone(),
            parameters,
            tsih: self.tsih,
            cid: head.cid,
        };
        Ok(Step::Finish(response, out, logged_in))
    }

    fn nexus(&self, head: &LoginHead) -> Nexus {
        Nexus {
            initiator: self.initiator.clone().unwrap_or_default().into(),
            isid: head.isid,
            group: self.group(),
        }
    }

    /// A TSIH names a session that exists (RFC 7143, 6.3.1). Its one connection can be replaced. At error recovery level 0
    /// that ends its commands, as a new session of the same nexus does.
    fn reinstate(&mut self, head: &LoginHead, catalog: &dyn Catalog) -> Result<(), Refusal> {
        if head.tsih == 0 {
            return Ok(());
        }
        let target = self.target.as_ref().ok_or(Refusal::NoSuchSession)?;
        match catalog.connection_of(&target.name, &self.nexus(head), head.tsih) {
            None => return Err(Refusal::NoSuchSession),
            Some(cid) if cid != head.cid => return Err(Refusal::TooManyConnections),
            Some(_) => self.tsih = head.tsih,
        }
        Ok(())
    }

    /// Whether a key contradicts the names of the first request.
    fn is_renamed(&self, key: &str, value: &str) -> bool {
        let known = match key {
            "InitiatorName" => self.initiator.as_deref(),
            "TargetName" => self.target.as_ref().map(|target| &*target.name),
            "SessionType" => Some(if self.discovery { "Discovery" } else { "Normal" }),
            _ => None,
        };
        known.is_some_and(|known| !known.eq_ignore_ascii_case(value))
    }

    /// Takes the names and the kind of session from the first request.
    fn identify(&mut self, pairs: &[(&str, &str)], catalog: &dyn Catalog) -> Result<(), Refusal> {
        let value = |wanted: &str| pairs.iter().find(|(key, _)| *key == wanted).map(|(_, value)| *value);
        // Administrators see it on their terminals.
        let is_name = |name: &&str| (1..=223).contains(&name.len()) && !name.contains(char::is_control);
        let initiator = value("InitiatorName").filter(is_name).ok_or(Refusal::MissingParameter)?;
        self.discovery = match value("SessionType") {
            None | Some("Normal") => false,
            Some("Discovery") => true,
            Some(_) => return Err(Refusal::SessionType),
        };
        if !self.discovery {
            let name = value("TargetName").ok_or(Refusal::MissingParameter)?.to_ascii_lowercase();
            let missing = || if catalog.is_stopped(&name) { Refusal::Unavailable } else { Refusal::NotFound };
            let target = catalog.target(&name).ok_or_else(missing)?;
            if !target.admits_name(initiator) {
                return Err(Refusal::Forbidden);
            }
            self.target = Some(target);
        }
        self.initiator = Some(initiator.to_string());
        Ok(())
    }

    fn group(&self) -> PortalGroup {
        self.target.as_ref().map_or_else(PortalGroup::default, |target| target.group)
    }

    fn needs_proof(&self) -> bool {
        self.target.as_ref().is_some_and(|target| !target.accounts.is_empty())
    }

    /// Handles the CHAP keys of a text.
    fn prove(
        &mut self,
        pairs: &[(&str, &str)],
        catalog: &dyn Catalog,
        out: &mut Text,
    ) -> Result<(), Refusal> {
        let value = |wanted: &str| pairs.iter().find(|(key, _)| *key == wanted).map(|(_, value)| *value);
        if let Some(methods) = value("AuthMethod") {
            let offers = |method| methods.split(',').any(|m| m == method);
            // Discovery needs no proof, but may show more after one, and some initiators insist on giving one.
            let shows_more = || offers("CHAP") && catalog.targets().iter().any(|t| t.is_known_by_proof());
            self.is_proof_optional = self.discovery && offers("None");
            match self.needs_proof() || (self.discovery && (!offers("None") || shows_more())) {
                true if offers("CHAP") => {
                    out.add("AuthMethod", "CHAP");
                    self.proof = Proof::Chosen;
                }
                false if offers("None") => out.add("AuthMethod", "None"),
                _ => return Err(Refusal::Authentication),
            }
        }
        if let Some(algorithms) = value("CHAP_A") {
            if self.proof != Proof::Chosen {
                return Err(Refusal::InitiatorError);
            }
            let mut known = algorithms.split(',').filter_map(text::number).filter_map(Algorithm::from_number);
            let algorithm = known.next().ok_or(Refusal::Authentication)?;
            out.add("CHAP_A", algorithm.number());
            out.add("CHAP_I", self.challenge.id);
            out.add("CHAP_C", text::hex(&self.challenge.bytes));
            self.proof = Proof::Challenged(algorithm);
        } else if let (Some(user), Some(proof)) = (value("CHAP_N"), value("CHAP_R")) {
            let Proof::Challenged(algorithm) = self.proof else { return Err(Refusal::InitiatorError) };
            match (self.check(algorithm, user, proof, catalog), value("CHAP_I").zip(value("CHAP_C"))) {
                // An initiator may offer the same account to all its portals. It sees what its name lets it see.
                (Err(Refusal::Authentication), None) if self.is_proof_optional => {}
                (target, challenge) => {
                    let target = target?;
                    if let Some((id, challenge)) = challenge {
                        self.prove_ourselves(&target, algorithm, id, challenge, out)?;
                    }
                    self.user = Some(user.to_string());
                }
            }
            self.proof = Proof::Done;
        }
        Ok(())
    }

    /// Checks a proof. Returns the target that has the account: the one the initiator wants, or in discovery any.
    fn check(
        &self,
        algorithm: Algorithm,
        user: &str,
        proof: &str,
        catalog: &dyn Catalog,
    ) -> Result<Arc<TargetInfo>, Refusal> {
        let proof = text::binary(proof).map_err(|_| Refusal::InitiatorError)?;
        let Challenge { id, bytes } = &self.challenge;
        let is_good = |account: &Account| {
            account.user == user && algorithm.is_proof(&proof, *id, account.secret.as_bytes(), bytes)
        };
        let targets = self.target.as_ref().map_or_else(|| catalog.targets(), |target| vec![target.clone()]);
        let found = targets.into_iter().find(|target| target.accounts.iter().any(is_good));
        found.ok_or(Refusal::Authentication)
    }

    fn prove_ourselves(
        &self,
        target: &TargetInfo,
        algorithm: Algorithm,
        id: &str,
        challenge: &str,
        out: &mut Text,
    ) -> Result<(), Refusal> {
        let mutual = target.mutual.as_ref().ok_or(Refusal::Authentication)?;
        let id = text::number(id).and_then(|id| u8::try_from(id).ok()).ok_or(Refusal::InitiatorError)?;
        let challenge = text::binary(challenge).map_err(|_| Refusal::InitiatorError)?;
        // Refuse our own challenge sent back: our answer would be a proof for somebody who does not know the secret.
        if challenge.is_empty() || challenge.len() > MAX_CHALLENGE_BYTES || challenge == self.challenge.bytes
        {
            return Err(Refusal::Authentication);
        }
        out.add("CHAP_N", &mutual.user);
        out.add("CHAP_R", text::hex(&algorithm.proof(id, mutual.secret.as_bytes(), &challenge)));
        Ok(())
    }

    fn negotiate(&mut self, pairs: &[(&str, &str)], out: &mut Text) -> Result<(), Refusal> {
        // The first burst is no longer than any other, so it comes last.
        let (last, others): (Vec<_>, Vec<_>) =
            pairs.iter().copied().partition(|(key, _)| *key == "FirstBurstLength");
        for (key, value) in others.into_iter().chain(last) {
            let bit = PARAMETERS.iter().position(|known| *known == key).map_or(0, |at| 1 << at);
            if self.settled & bit != 0 {
                return Err(Refusal::InitiatorError);
            }
            self.settled |= bit;
            match key {
                "InitiatorName" | "SessionType" | "TargetName" | "InitiatorAlias" | "AuthMethod" => {}
                key if key.starts_with("CHAP_") => {}
                _ => negotiate(&mut self.parameters, key, value, out),
            }
        }
        Ok(())
    }
}

/// Whether only a login can negotiate this key.
pub(crate) fn is_parameter(key: &str) -> bool {
    PARAMETERS.contains(&key)
}

/// The value of a MaxRecvDataSegmentLength.
pub(crate) fn segment_bytes(value: &str) -> Option<u32> {
    text::number(value).filter(|bytes| (512..=MOST_BYTES).contains(bytes))
}

/// Which target an initiator wants, according to the first bytes of its connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Wanted {
    /// More bytes are needed.
    Unknown,
    Target(String),
    /// Discovery, or no login at all.
    Nobody,
}

/// Looks into the first request of a connection, which contains the names (RFC 7143, 6.3).
pub fn wanted(bytes: &[u8]) -> Wanted {
    let Some(head) = bytes.first_chunk::<HEAD_BYTES>().map(|head| Head(*head)) else {
        return Wanted::Unknown;
    };
    let text_at = HEAD_BYTES + head.more_bytes();
    if head.opcode() != LOGIN_OPCODE || head.data_bytes() > MAX_TEXT_BYTES {
        return Wanted::Nobody;
    }
    let Some(text) = bytes.get(text_at..text_at + head.data_bytes()) else { return Wanted::Unknown };
    let pairs = text::parse(text).unwrap_or_default();
    let target = pairs.iter().find(|(key, _)| *key == "TargetName");
    target.map_or(Wanted::Nobody, |(_, name)| Wanted::Target(name.to_ascii_lowercase()))
}

/// Negotiates one parameter and adds the answer.
fn negotiate(parameters: &mut Parameters, key: &str, value: &str, out: &mut Text) {
    let is_yes = value == "Yes";
    let least = |ours: u32| text::number(value).map(|theirs| ours.min(theirs));
    let length = |ours: u32| least(ours).filter(|bytes| (512..=MOST_BYTES).contains(bytes));
    let settle = |out: &mut Text, number: Option<u32>| match number {
        Some(number) => out.add(key, number),
        None => out.add(key, "Reject"),
    };
    match key {
        "HeaderDigest" | "DataDigest" => {
            // The initiator's first choice that we know.
            let Some(choice) = value.split(',').find(|c| matches!(*c, "CRC32C" | "None")) else {
                return out.add(key, "Reject");
            };
            let is_on = choice == "CRC32C";
            match key {
                "HeaderDigest" => parameters.digests.head = is_on,
                _ => parameters.digests.data = is_on,
            }
            out.add(key, choice);
        }
        // Declared, not negotiated.
        "MaxRecvDataSegmentLength" => match segment_bytes(value) {
            Some(bytes) => parameters.max_send_bytes = bytes,
            None => out.add(key, "Reject"),
        },
        "MaxBurstLength" => {
            let bytes = length(MAX_BURST_BYTES);
            parameters.max_burst_bytes = bytes.unwrap_or(parameters.max_burst_bytes);
            settle(out, bytes);
        }
        "FirstBurstLength" => {
            let bytes = length(FIRST_BURST_BYTES.min(parameters.max_burst_bytes));
            parameters.first_burst_bytes = bytes.unwrap_or(parameters.first_burst_bytes);
            settle(out, bytes);
        }
        "ImmediateData" | "InitialR2T" | "DataPDUInOrder" | "DataSequenceInOrder"
            if !is_yes && value != "No" =>
        {
            out.add(key, "Reject");
        }
        "ImmediateData" => {
            parameters.immediate_data = is_yes;
            out.add(key, if is_yes { "Yes" } else { "No" });
        }
        // Data beyond the immediate data is requested, in order, and one burst at a time for each command.
        "InitialR2T" | "DataPDUInOrder" | "DataSequenceInOrder" => out.add(key, "Yes"),
        "MaxOutstandingR2T" | "MaxConnections" => settle(out, least(1).filter(|n| *n > 0)),
        "ErrorRecoveryLevel" | "DefaultTime2Retain" => out.add(key, 0),
        "DefaultTime2Wait" => settle(out, text::number(value).filter(|s| *s <= 3600).map(|s| s.max(2))),
        "TaskReporting" if value.split(',').any(|offer| offer == "RFC3720") => out.add(key, "RFC3720"),
        "iSCSIProtocolLevel" => settle(out, least(1)),
        // Obsolete keys of RFC 3720.
        "IFMarker" | "OFMarker" => out.add(key, "No"),
        "IFMarkInt" | "OFMarkInt" | "TaskReporting" => out.add(key, "Reject"),
        _ => out.add(key, "NotUnderstood"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct One(TargetInfo);

    impl Catalog for One {
        fn target(&self, name: &str) -> Option<Arc<TargetInfo>> {
            (name == self.0.name).then(|| Arc::new(self.0.clone()))
        }
        fn targets(&self) -> Vec<Arc<TargetInfo>> {
            vec![Arc::new(self.0.clone())]
        }
        fn is_stopped(&self, name: &str) -> bool {
            name == "iqn.stopped"
        }
        fn connection_of(&self, _: &str, _: &Nexus, tsih: u16) -> Option<u16> {
            (tsih == 5).then_some(0)
        }
    }

    fn account(user: &str, secret: &str) -> Account {
        Account { user: user.into(), secret: secret.into() }
    }

    fn open() -> One {
        One(TargetInfo { name: "iqn.t".into(), is_open: true, ..TargetInfo::default() })
    }

    fn guarded() -> One {
        One(TargetInfo {
            accounts: vec![account("alice", "secret of 12 b")],
            mutual: Some(account("target", "secret of ours")),
            ..open().0
        })
    }

    fn head(stage: u8, next: Option<u8>) -> LoginHead {
        LoginHead {
            task: 1,
            transit: next.is_some(),
            more: false,
            stage,
            next_stage: next.unwrap_or(0),
            version_min: 0,
            isid: [1, 2, 3, 4, 5, 6],
            tsih: 0,
            cid: 0,
            cmd_sn: 1,
        }
    }

    fn login() -> Login {
        Login::new(Challenge { id: 9, bytes: [7; 16] }, 77)
    }

    #[test]
    fn the_first_request_says_who_is_wanted() {
        let mut bytes = vec![0; HEAD_BYTES];
        (bytes[0], bytes[1]) = (0x43, 0x87);
        let text = b"InitiatorName=iqn.i\0TargetName=iqn.t\0";
        bytes[7] = text.len() as u8;
        bytes.extend(text);
        for end in 0..bytes.len() {
            assert_eq!(wanted(&bytes[..end]), Wanted::Unknown, "{end}");
        }
        assert_eq!(wanted(&bytes), Wanted::Target("iqn.t".into()));
        bytes[0] = 0x01;
        assert_eq!(wanted(&bytes), Wanted::Nobody);
    }

    const NAMES: &str = "InitiatorName=iqn.i\0TargetName=iqn.t\0";

    fn refusal(step: Step) -> Refusal {
        match step {
            Step::Refuse(Response::Login { status, .. }, refusal) => {
                assert_eq!(status, refusal as u16);
                refusal
            }
            _ => panic!("not refused"),
        }
    }

    fn answer(step: Step) -> (bool, String) {
        match step {
            Step::Answer(Response::Login { transit, .. }, text) => {
                (transit, String::from_utf8(text).unwrap().replace('\0', " "))
            }
            Step::Refuse(_, why) => panic!("refused: {why}"),
            _ => panic!("finished"),
        }
    }

    #[test]
    fn parameters_are_settled() {
        let text = format!(
            "{NAMES}HeaderDigest=CRC32C,None\0DataDigest=None\0MaxRecvDataSegmentLength=65536\0MaxBurstLength=4194304\0\
             FirstBurstLength=100\0InitialR2T=No\0ImmediateData=Yes\0MaxConnections=8\0X-other=1\0IFMarker=No\0"
        );
        let step = login().request(&head(1, Some(3)), text.as_bytes(), &open());
        let Step::Finish(Response::Login { tsih: 77, .. }, text, done) = step else { panic!("not finished") };
        let group = PortalGroup::default();
        assert_eq!(done.nexus, Nexus { initiator: "iqn.i".into(), isid: [1, 2, 3, 4, 5, 6], group });
        assert_eq!(done.nexus.port(), "iqn.i,i,0x010203040506");
        let expected = Parameters {
            digests: Digests { head: true, data: false },
            max_send_bytes: 65536,
            max_burst_bytes: 1 << 20,
            ..Parameters::default()
        };
        assert_eq!(done.parameters, expected);
        let text = String::from_utf8(text).unwrap();
        for part in [
            "TargetPortalGroupTag=1",
            "HeaderDigest=CRC32C",
            "DataDigest=None",
            "MaxBurstLength=1048576",
            "FirstBurstLength=Reject",
            "InitialR2T=Yes",
            "MaxConnections=1",
            "X-other=NotUnderstood",
            "MaxRecvDataSegmentLength=262144",
        ] {
            assert!(text.split('\0').any(|pair| pair == part), "{part} in {text}");
        }
    }

    #[test]
    fn names_must_be_known() {
        let ask = |text: &str| login().request(&head(0, Some(1)), text.as_bytes(), &open());
        assert_eq!(refusal(ask("TargetName=iqn.t\0")), Refusal::MissingParameter);
        assert_eq!(refusal(ask("InitiatorName=iqn.i\0")), Refusal::MissingParameter);
        assert_eq!(refusal(ask("InitiatorName=iqn.\x1b[2J\0TargetName=iqn.t\0")), Refusal::MissingParameter);
        assert_eq!(refusal(ask("InitiatorName=iqn.i\0TargetName=iqn.x\0")), Refusal::NotFound);
        assert_eq!(refusal(ask("nonsense\0")), Refusal::InitiatorError);
        assert!(answer(ask("InitiatorName=iqn.i\0SessionType=Discovery\0AuthMethod=CHAP,None\0")).0);
        let few = One(TargetInfo { initiators: vec!["iqn.other".into()], ..open().0 });
        assert_eq!(refusal(login().request(&head(0, Some(1)), NAMES.as_bytes(), &few)), Refusal::Forbidden);
        let old = LoginHead { version_min: 1, ..head(0, None) };
        assert_eq!(refusal(login().request(&old, NAMES.as_bytes(), &open())), Refusal::Version);
    }

    #[test]
    fn each_mistake_has_its_status() {
        let ask = |head: LoginHead, text: &str| login().request(&head, text.as_bytes(), &open());
        let whole = head(1, Some(3));
        assert_eq!(
            refusal(ask(whole, "InitiatorName=iqn.i\0TargetName=IQN.Stopped\0")),
            Refusal::Unavailable
        );
        assert_eq!(refusal(ask(whole, &format!("{NAMES}SessionType=Other\0"))), Refusal::SessionType);
        assert_eq!(
            refusal(ask(whole, &format!("{NAMES}{}", "X-a=1\0".repeat(999)))),
            Refusal::OutOfResources
        );
        assert_eq!(refusal(ask(LoginHead { tsih: 6, ..whole }, NAMES)), Refusal::NoSuchSession);
        assert_eq!(refusal(ask(LoginHead { tsih: 5, cid: 1, ..whole }, NAMES)), Refusal::TooManyConnections);
        let again = ask(LoginHead { tsih: 5, ..whole }, NAMES);
        assert!(matches!(again, Step::Finish(Response::Login { tsih: 5, .. }, ..)));
        for (second, text) in [
            (head(0, None), ""),
            (LoginHead { isid: [9; 6], ..whole }, ""),
            (whole, "InitiatorName=iqn.other\0"),
            (whole, "ImmediateData=No\0"),
        ] {
            let mut l = login();
            assert!(l.interrupted().is_none());
            answer(l.request(&head(1, None), format!("{NAMES}ImmediateData=Yes\0").as_bytes(), &open()));
            assert_eq!(refusal(l.interrupted().unwrap()), Refusal::InvalidRequest);
            assert_eq!(
                refusal(l.request(&second, text.as_bytes(), &open())),
                Refusal::InitiatorError,
                "{text}"
            );
        }
        let keys = format!("{NAMES}FirstBurstLength=8192\0MaxBurstLength=4096\0ImmediateData=yes\0");
        let text = answer(ask(head(1, None), &keys)).1;
        assert!(text.contains("FirstBurstLength=4096") && text.contains("ImmediateData=Reject"), "{text}");
    }

    #[test]
    fn letter_case_means_nothing_in_names() {
        let few = One(TargetInfo { initiators: vec!["eui.02004567a425678d".into()], ..open().0 });
        let names = b"InitiatorName=eui.02004567A425678D\0TargetName=IQN.T\0";
        let Step::Finish(.., done) = login().request(&head(1, Some(3)), names, &few) else {
            panic!("refused")
        };
        let lower = Nexus { initiator: "eui.02004567a425678d".into(), ..done.nexus.clone() };
        assert!(std::collections::HashSet::from([lower]).contains(&done.nexus));
        assert!(
            serde_json::to_string(&done.nexus).unwrap().contains(r#""initiator":"eui.02004567A425678D""#)
        );
    }

    /// Logs in with CHAP; returns the last step.
    fn prove(user: &str, secret: &str, algorithm: &str, more: &str) -> Step {
        let (mut l, targets) = (login(), guarded());
        let (transit, text) = answer(l.request(
            &head(0, Some(1)),
            format!("{NAMES}AuthMethod=CHAP,None\0").as_bytes(),
            &targets,
        ));
        assert!(!transit && text.contains("AuthMethod=CHAP"));
        let (transit, text) =
            answer(l.request(&head(0, None), format!("CHAP_A={algorithm}\0").as_bytes(), &targets));
        assert!(!transit && text.contains("CHAP_I=9") && text.contains(&text::hex(&[7; 16])), "{text}");
        let chosen = if text.contains("CHAP_A=5") { Algorithm::Md5 } else { Algorithm::Sha256 };
        let proof = text::hex(&chosen.proof(9, secret.as_bytes(), &[7; 16]));
        l.request(&head(0, Some(1)), format!("CHAP_N={user}\0CHAP_R={proof}\0{more}").as_bytes(), &targets)
    }

    #[test]
    fn secrets_are_proven() {
        for algorithm in ["5", "7,5", "6,7", "5,7"] {
            assert!(answer(prove("alice", "secret of 12 b", algorithm, "")).0);
            assert_eq!(refusal(prove("alice", "guess", algorithm, "")), Refusal::Authentication);
            assert_eq!(refusal(prove("bob", "secret of 12 b", algorithm, "")), Refusal::Authentication);
        }
        // The proof can't be skipped.
        for text in ["AuthMethod=None\0", ""] {
            let step = login().request(&head(1, Some(3)), format!("{NAMES}{text}").as_bytes(), &guarded());
            assert_eq!(refusal(step), Refusal::Authentication);
        }
        let step = login().request(&head(0, Some(3)), NAMES.as_bytes(), &guarded());
        assert!(!answer(step).0, "it stays in the security stage");
        let step = login().request(
            &head(0, None),
            format!("{NAMES}CHAP_N=alice\0CHAP_R=0x00\0").as_bytes(),
            &guarded(),
        );
        assert_eq!(refusal(step), Refusal::InitiatorError);
    }

    #[test]
    fn who_insists_on_a_proof_may_give_it_in_discovery() {
        let discover = |secret: &str| {
            let (mut l, targets) = (login(), guarded());
            let names = b"InitiatorName=iqn.i\0SessionType=Discovery\0AuthMethod=CHAP\0";
            assert!(answer(l.request(&head(0, Some(1)), names, &targets)).1.contains("AuthMethod=CHAP"));
            answer(l.request(&head(0, None), b"CHAP_A=5\0", &targets));
            let proof = text::hex(&Algorithm::Md5.proof(9, secret.as_bytes(), &[7; 16]));
            l.request(&head(0, Some(1)), format!("CHAP_N=alice\0CHAP_R={proof}\0").as_bytes(), &targets)
        };
        assert!(answer(discover("secret of 12 b")).0);
        assert_eq!(refusal(discover("guess")), Refusal::Authentication);
    }

    #[test]
    fn a_target_that_names_nobody_admits_nobody() {
        let closed = One(TargetInfo { is_open: false, ..open().0 });
        assert_eq!(
            refusal(login().request(&head(1, Some(3)), NAMES.as_bytes(), &closed)),
            Refusal::Forbidden
        );
    }

    #[test]
    fn discovery_shows_a_target_to_those_whom_it_names() {
        let named = |target: One| TargetInfo { initiators: vec!["iqn.i".into()], ..target.0 };
        let askers = [("iqn.x", None), ("IQN.I", None), ("iqn.x", Some("alice")), ("iqn.x", Some("bob"))];
        for (target, expected) in [
            (open().0, [true; 4]),
            (TargetInfo::default(), [false; 4]),
            (named(open()), [false, true, false, false]),
            (guarded().0, [false, false, true, false]),
            (named(guarded()), [false, true, false, false]),
        ] {
            assert_eq!(askers.map(|(name, user)| target.is_shown_to(name, user)), expected, "{target:?}");
        }
    }

    #[test]
    fn a_wrong_proof_that_discovery_has_asked_for_counts_as_none() {
        let user_after = |secret: &str| {
            let (mut l, targets) = (login(), guarded());
            let names = b"InitiatorName=iqn.i\0SessionType=Discovery\0AuthMethod=CHAP,None\0";
            assert!(answer(l.request(&head(0, Some(1)), names, &targets)).1.contains("AuthMethod=CHAP"));
            answer(l.request(&head(0, None), b"CHAP_A=5\0", &targets));
            let proof = text::hex(&Algorithm::Md5.proof(9, secret.as_bytes(), &[7; 16]));
            let keys = format!("CHAP_N=alice\0CHAP_R={proof}\0");
            let Step::Finish(.., done) = l.request(&head(0, Some(3)), keys.as_bytes(), &targets) else {
                panic!("not finished")
            };
            done.user
        };
        assert_eq!(["secret of 12 b", "guess"].map(user_after), [Some("alice".into()), None]);
    }

    #[test]
    fn the_target_proves_itself_too() {
        let step = prove("alice", "secret of 12 b", "5", "CHAP_I=3\0CHAP_C=0x0102\0");
        let (transit, text) = answer(step);
        let proof = text::hex(&Algorithm::Md5.proof(3, b"secret of ours", &[1, 2]));
        assert!(transit && text.contains("CHAP_N=target") && text.contains(&proof));
        let reflected = format!("CHAP_I=3\0CHAP_C={}\0", text::hex(&[7; 16]));
        assert_eq!(refusal(prove("alice", "secret of 12 b", "5", &reflected)), Refusal::Authentication);
    }

    #[test]
    fn text_comes_in_parts() {
        let mut l = login();
        let part = LoginHead { more: true, transit: false, ..head(1, None) };
        let (transit, text) = answer(l.request(&part, b"InitiatorName=iqn.i\0Targ", &open()));
        assert!(!transit && text.is_empty());
        let step = l.request(&head(1, Some(3)), b"etName=iqn.t\0", &open());
        assert!(matches!(step, Step::Finish(..)));
        let mut l = login();
        let many = vec![b'x'; MAX_TEXT_BYTES / 2 + 1];
        answer(l.request(&part, &many, &open()));
        assert_eq!(refusal(l.request(&part, &many, &open())), Refusal::InitiatorError);
    }
}
