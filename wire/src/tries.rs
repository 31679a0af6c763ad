//! Limits how often passwords may be tried: [`MOST_TRIES`] times within [`TRIES_WITHIN`] from one address.

use base::Timestamp;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

/// Tries per address; correct passwords do not count.
pub const MOST_TRIES: usize = 5;
pub const TRIES_WITHIN: Duration = Duration::from_secs(60);
/// Maximum number of addresses to remember. When there are so many, new ones must wait.
const MOST_ADDRESSES: usize = 10_000;

/// Times of recent tries, by address.
#[derive(Default)]
pub struct Tries(BTreeMap<IpAddr, Vec<Timestamp>>);

impl Tries {
    /// Counts a try. Returns false if the address has no tries left. Call this before checking the password, so that
    /// concurrent tries are counted too.
    pub fn begin(&mut self, from: IpAddr, now: Timestamp) -> bool {
        let network = network_of(from);
        if self.0.len() >= MOST_ADDRESSES && !self.0.contains_key(&network) {
            return false;
        }
        let tries = self.0.entry(network).or_default();
        tries.retain(|at| now.since(*at) < TRIES_WITHIN);
        let may = tries.len() < MOST_TRIES;
        if may {
            tries.push(now);
        }
        may
    }

    /// The last try of this address had the correct password, so it does not count.
    pub fn was_right(&mut self, from: IpAddr) {
        if let Some(tries) = self.0.get_mut(&network_of(from)) {
            tries.pop();
        }
    }

    pub fn are_used_up(&self, from: IpAddr) -> bool {
        self.0.get(&network_of(from)).is_some_and(|tries| tries.len() >= MOST_TRIES)
    }

    pub fn forget_old(&mut self, now: Timestamp) {
        self.0.retain(|_, tries| {
            tries.retain(|at| now.since(*at) < TRIES_WITHIN);
            !tries.is_empty()
        });
    }
}

/// The addresses whose tries are counted together: one IPv4 address, or a /64 of IPv6, where one host has many.
fn network_of(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V4(v4) => v4.into(),
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() & !u128::from(u64::MAX)).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_tried_a_few_times_a_minute_from_one_place() {
        let mut tries = Tries::default();
        let mut may =
            |from: &str, second: u64| tries.begin(from.parse().unwrap(), Timestamp(second * 1_000_000_000));
        assert!((0..5).all(|second| may("10.0.0.1", second)));
        assert!(!may("10.0.0.1", 5) && !may("::ffff:10.0.0.1", 5), "the same address");
        assert!(may("10.0.0.2", 5), "another one");
        assert!(may("10.0.0.1", 60), "the first try is a minute old");
        assert!(!may("10.0.0.1", 60));
        assert!((0..5).all(|host| may(&format!("2001:db8::{host}"), 9)));
        assert!(!may("2001:db8::99", 9), "one network of IPv6");
        assert!(may("2001:db8:0:1::99", 9));
    }
}
