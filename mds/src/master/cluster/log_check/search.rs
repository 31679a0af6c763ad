//! When a master has heard enough of the archive after a cold start. No log entry says who the holders are, and an old
//! log would name the wrong ones.

use crate::archive::Comparison;
use crate::master::servers::registry::GRACE;
use shards::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::CsId;

/// Of three holders two have each archived entry, so any two know it.
const ENOUGH_HOLDERS: usize = 2;
/// Without a holder, the master waits so long after the last server that has called, as long as a recovery does.
const QUIET: Duration = Duration::from_secs(8);

type HostId = [u8; 16];

pub(super) struct Search {
    /// The chunk servers that the log knows.
    members: BTreeMap<CsId, HostId>,
    has_several_hosts: bool,
    enough: usize,
    called: BTreeSet<CsId>,
    last_call: Timestamp,
    listed: BTreeSet<CsId>,
    /// Those whose archive the log contains. Of a cluster with several hosts, one on each.
    holders: BTreeMap<CsId, HostId>,
    /// A server that claims a newer archive, which the log has no key for.
    unproven: Option<CsId>,
    /// It has outlasted the grace time.
    pub is_overdue: bool,
}

impl Search {
    /// `None` if there is nobody to ask.
    pub fn new(members: BTreeMap<CsId, HostId>, copies: usize, now: Timestamp) -> Option<Search> {
        let first = members.values().next()?;
        Some(Search {
            has_several_hosts: members.values().any(|host| host != first),
            enough: ENOUGH_HOLDERS.min(copies).min(members.len()),
            members,
            called: BTreeSet::new(),
            last_call: now,
            listed: BTreeSet::new(),
            holders: BTreeMap::new(),
            unproven: None,
            is_overdue: false,
        })
    }

    /// A server wants to register. Returns whether its list is still needed.
    pub fn called(&mut self, cs: CsId, now: Timestamp) -> bool {
        if self.members.contains_key(&cs) && self.called.insert(cs) {
            self.last_call = now;
        }
        !self.listed.contains(&cs)
    }

    pub fn listed(&mut self, cs: CsId, heads: impl Iterator<Item = Comparison> + Clone) {
        let has = |wanted| heads.clone().any(|head| head == wanted);
        self.listed.insert(cs);
        if has(Comparison::Unproven) {
            self.unproven = Some(cs);
        } else if let Some(host) = self.members.get(&cs).filter(|_| has(Comparison::Contained))
            && !(self.has_several_hosts && self.holders.values().any(|other| other == host))
        {
            self.holders.insert(cs, *host);
        }
    }

    /// `in_grace`: servers that run may not have found the master yet.
    pub fn is_over(&self, in_grace: bool, now: Timestamp) -> bool {
        let (called, members) = (self.called.len(), self.members.len());
        let quiet = if called == members { GRACE } else { QUIET };
        match self.holders.len() {
            holders if holders >= self.enough => true,
            _ if in_grace => false,
            // The holders are dead, or there is no archive yet.
            0 => self.unproven.is_none() && 2 * called >= members && now.since(self.last_call) >= quiet,
            _ => true,
        }
    }

    pub fn describe(&self) -> String {
        match self.unproven {
            Some(cs) => {
                format!("CS#{cs} has a newer archive of the metadata, for which the master has no key")
            }
            None => format!(
                "the master has yet to compare its metadata with the archive, and {} of {} chunk servers have come",
                self.called.len(),
                self.members.len()
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Comparison::*;

    /// When the search ends, in seconds, if these servers answer at once. The servers are numbered from 0.
    fn end(hosts: &[u8], answers: &[(u32, Comparison)]) -> Option<u64> {
        let members = (0..).map(CsId).zip(hosts.iter().map(|host| [*host; 16])).collect();
        let mut search = Search::new(members, 3, Timestamp(0)).unwrap();
        for &(cs, head) in answers {
            assert!(search.called(CsId(cs), Timestamp(0)));
            search.listed(CsId(cs), [head].into_iter());
        }
        let mut times = (0..100).map(Duration::from_secs);
        times.find(|time| search.is_over(*time < GRACE, Timestamp(0).after(*time))).map(|time| time.as_secs())
    }

    #[test]
    fn a_search_waits_for_no_dead_holder_and_does_not_end_while_it_knows_nothing() {
        let hosts = [1, 1, 2, 3];
        assert_eq!(end(&hosts, &[(0, Contained), (2, Contained)]), Some(0));
        assert_eq!(end(&[1, 1, 1], &[(0, Contained), (2, Contained)]), Some(0));
        assert_eq!(end(&[1], &[(0, Contained)]), Some(0));
        assert_eq!(end(&hosts, &[(0, Contained), (1, Contained)]), Some(2), "both may have been down");
        assert_eq!(end(&hosts, &[(0, Unrelated), (1, Unrelated)]), Some(8));
        assert_eq!(end(&[1, 2], &[(0, Unrelated), (1, Unrelated)]), Some(2));
        assert_eq!(end(&hosts, &[]), None);
        assert_eq!(end(&hosts, &[(0, Unrelated), (8, Contained), (9, Contained)]), None);
        assert_eq!(end(&hosts, &[(0, Unrelated), (1, Unrelated), (2, Unproven)]), None);
        assert_eq!(
            end(&hosts, &[(0, Contained), (2, Unproven), (3, Contained)]),
            Some(0),
            "a forgery stops nothing"
        );
    }
}
