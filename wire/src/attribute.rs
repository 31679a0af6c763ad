//! Attributes of files and directories, under the names that the admin guide uses.

use crate::mds_api::{FailureDomain, ReplicaPolicy};
use host::input;

/// The name of [`Policy::per_domain`]. A [`ReplicaPolicy`] can't carry it, so clients read it among a file's properties.
pub const PER_DOMAIN: &str = "per-domain";

const UNKNOWN: &str = "attributes are replicas, tier, failure-domain and chunk-size";

/// All attributes that say where the data of a file is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Policy {
    pub normal: u8,
    pub minimum: u8,
    pub tier: u8,
    pub domain: FailureDomain,
    /// The most replicas or fragments of a chunk in one failure domain. 0: one, but more while domains are too few.
    pub per_domain: u8,
}

impl Policy {
    /// Whether a chunk rather lacks a replica than has too many in one failure domain.
    pub fn is_capped(&self) -> bool {
        self.per_domain > 0 && self.domain != FailureDomain::Disk
    }

    pub fn most_per_domain(&self) -> usize {
        if self.is_capped() { self.per_domain.into() } else { 1 }
    }

    /// How many failure domains so many replicas or fragments need.
    pub fn domains_for(&self, width: usize) -> usize {
        width.div_ceil(self.most_per_domain())
    }

    /// The policy of a base with so many fragments of parity. Whatever `per-domain` allows, a failure domain gets no more
    /// fragments than the base can lose.
    pub fn for_fragments(&self, parity: u8) -> Policy {
        Policy { per_domain: self.per_domain.min(parity), ..*self }
    }

    /// How many failure domains such a base can lose.
    pub fn domains_survived(&self, parity: u8) -> u8 {
        parity / self.for_fragments(parity).most_per_domain() as u8
    }

    /// The part that messages carry.
    pub fn replicas(&self) -> ReplicaPolicy {
        ReplicaPolicy { normal: self.normal, minimum: self.minimum, tier: self.tier, domain: self.domain }
    }

    /// From a file's attributes and the answer to [`crate::property::PropertyRequest::Get`].
    pub fn of(replicas: ReplicaPolicy, properties: &[crate::property::Property]) -> Policy {
        let found = properties.iter().find(|property| property.name == PER_DOMAIN);
        Policy {
            per_domain: found.and_then(|property| property.value.parse().ok()).unwrap_or(0),
            ..replicas.into()
        }
    }

    /// The value of `per-domain` as `set-attr` takes it.
    pub fn per_domain_text(&self) -> String {
        if self.per_domain == 0 { crate::property::NONE.into() } else { self.per_domain.to_string() }
    }

    pub fn set(&mut self, attribute: Attribute) {
        let mut replicas = self.replicas();
        attribute.change(&mut replicas);
        let per_domain = if let Attribute::PerDomain(most) = attribute { most } else { self.per_domain };
        *self = Policy { per_domain, ..replicas.into() };
    }
}

impl From<ReplicaPolicy> for Policy {
    fn from(ReplicaPolicy { normal, minimum, tier, domain }: ReplicaPolicy) -> Policy {
        Policy { normal, minimum, tier, domain, per_domain: 0 }
    }
}

/// An attribute and its new value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Attribute {
    /// Without `minimum`, the present minimum stays, but is lowered if `normal` is smaller.
    Replicas {
        normal: u8,
        minimum: Option<u8>,
    },
    Tier(u8),
    FailureDomain(FailureDomain),
    ChunkBytes(u32),
    /// 0 removes the maximum.
    PerDomain(u8),
}

const PARSERS: &[(&str, fn(&str) -> Result<Attribute, &'static str>)] = &[
    ("replicas", Attribute::replicas),
    ("tier", Attribute::tier),
    ("failure-domain", Attribute::failure_domain),
    ("chunk-size", Attribute::chunk_size),
    (PER_DOMAIN, Attribute::per_domain),
];

impl Attribute {
    /// Turns a name and a value as people type them (`Chunk-Size`, `64MiB`) into what [`Attribute::parse`] reads.
    /// Clients call it before they send a request.
    pub fn canonical(name: &str, value: &str) -> (String, String) {
        let name = input::keyword(name).replace('_', "-");
        let value = match (&*name, input::size(value, 1)) {
            ("chunk-size", Ok(bytes))
                if bytes.is_power_of_two() && bytes >= 1 << 20 && input::number(value).is_err() =>
            {
                format!("{}M", bytes >> 20)
            }
            _ => input::keyword(value).split(':').map(input::trim).collect::<Vec<_>>().join(":"),
        };
        (name, value)
    }

    /// Log entries hold these texts, so it must accept the same values in every release.
    ///
    /// # Errors
    /// A sentence for the administrator.
    pub fn parse(name: &str, value: &str) -> Result<Attribute, String> {
        let read = match PARSERS.iter().find(|(known, _)| *known == name) {
            Some((_, parse)) => parse(value),
            None => Err(UNKNOWN),
        };
        read.map_err(|why| format!("{name}={value}: {why}"))
    }

    /// The names that [`Attribute::parse`] knows.
    pub fn names() -> impl Iterator<Item = &'static str> {
        PARSERS.iter().map(|(name, _)| *name)
    }

    fn tier(value: &str) -> Result<Attribute, &'static str> {
        match value.parse() {
            Ok(tier @ 0..=3) => Ok(Attribute::Tier(tier)),
            _ => Err("a tier from 0 to 3"),
        }
    }

    fn per_domain(value: &str) -> Result<Attribute, &'static str> {
        match value.parse() {
            Ok(most @ 1..=15) => Ok(Attribute::PerDomain(most)),
            _ if value == crate::property::NONE => Ok(Attribute::PerDomain(0)),
            _ => Err("1 to 15, or none"),
        }
    }

    fn failure_domain(value: &str) -> Result<Attribute, &'static str> {
        value.parse().map(Attribute::FailureDomain).map_err(|_| "disk, host, rack, row or room")
    }

    fn replicas(value: &str) -> Result<Attribute, &'static str> {
        let unclear = "expected N or N:M";
        let (normal, minimum) = match value.split_once(':') {
            Some((normal, minimum)) => (normal, Some(minimum.parse().map_err(|_| unclear)?)),
            None => (value, None),
        };
        let normal: u8 = normal.parse().map_err(|_| unclear)?;
        if !(1..=15).contains(&normal) || minimum.is_some_and(|minimum| !(1..=normal).contains(&minimum)) {
            return Err("1 to 15 replicas, the minimum not above the normal number");
        }
        Ok(Attribute::Replicas { normal, minimum })
    }

    fn chunk_size(value: &str) -> Result<Attribute, &'static str> {
        let (digits, unit) = match value.strip_suffix(['M', 'm']) {
            Some(digits) => (digits, 1u64 << 20),
            None => (value, 1),
        };
        match digits.parse::<u64>().map(|n| n.saturating_mul(unit)) {
            Ok(bytes) if bytes.is_power_of_two() && (1 << 20..=256 << 20).contains(&bytes) => {
                Ok(Attribute::ChunkBytes(bytes as u32))
            }
            _ => Err("a power of two from 1M to 256M"),
        }
    }

    /// Changes the replica policy. The chunk size and the maximum for a domain are not part of it.
    pub fn change(&self, policy: &mut ReplicaPolicy) {
        match *self {
            Attribute::Replicas { normal, minimum } => {
                policy.normal = normal;
                policy.minimum = minimum.unwrap_or(normal.min(policy.minimum));
            }
            Attribute::Tier(tier) => policy.tier = tier,
            Attribute::FailureDomain(domain) => policy.domain = domain,
            Attribute::ChunkBytes(_) | Attribute::PerDomain(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_are_read_or_explained() {
        let mut policy = ReplicaPolicy { normal: 3, minimum: 2, tier: 0, domain: FailureDomain::Host };
        for (name, value) in
            [("replicas", "1"), ("tier", "3"), ("failure-domain", "rack"), ("chunk-size", "64M")]
        {
            Attribute::parse(name, value).unwrap().change(&mut policy);
        }
        let expected = ReplicaPolicy { normal: 1, minimum: 1, tier: 3, domain: FailureDomain::Rack };
        assert_eq!(policy, expected);
        assert_eq!(Attribute::parse("chunk-size", "1048576"), Ok(Attribute::ChunkBytes(1 << 20)));
        for (name, value, why) in [
            ("replicas", "0", "1 to 15"),
            ("replicas", "2:3", "not above"),
            ("replicas", "3:", "N or N:M"),
            ("replicas", "3:2:1", "N or N:M"),
            ("replicas", "-1", "N or N:M"),
            ("tier", "4", "0 to 3"),
            ("failure-domain", "planet", "room"),
            ("chunk-size", "5M", "power of two"),
            ("chunk-size", "99999999999999999999M", "power of two"),
            ("per-domain", "0", "1 to 15, or none"),
            ("per-domain", "16", "1 to 15, or none"),
            ("colour", "red", "attributes are"),
        ] {
            let error = Attribute::parse(name, value).unwrap_err();
            assert!(error.starts_with(&format!("{name}={value}: ")) && error.contains(why), "{error}");
        }
    }

    #[test]
    fn typed_attributes_become_what_the_state_machine_reads() {
        for (name, value, meant) in [
            ("chunk-size", "64MiB", "chunk-size=64M"),
            ("Chunk_Size", "65536 KB", "chunk-size=64M"),
            ("chunk-size", "1048576", "chunk-size=1048576"),
            ("failure-domain ", " 'Rack'", "failure-domain=rack"),
            ("REPLICAS", "3 : 2", "replicas=3:2"),
        ] {
            let (name, value) = Attribute::canonical(name, value);
            assert!(Attribute::parse(&name, &value).is_ok());
            assert_eq!(format!("{name}={value}"), meant);
        }
        assert!(Attribute::parse("chunk-size", "64MiB").is_err(), "release 0.1 refuses this log entry");
    }
}
