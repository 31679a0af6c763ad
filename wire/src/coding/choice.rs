//! Which encodings there are, and which of them suits a cluster.

use super::Encoding;
use std::cmp::Ordering;

impl Encoding {
    pub const ALL: [Encoding; 8] = [
        Encoding { data: 2, parity: 1 },
        Encoding { data: 2, parity: 2 },
        Encoding { data: 3, parity: 2 },
        Encoding { data: 3, parity: 3 },
        Encoding { data: 4, parity: 2 },
        Encoding { data: 5, parity: 3 },
        Encoding { data: 8, parity: 2 },
        Encoding { data: 8, parity: 3 },
    ];

    /// Compares the space that a byte of data takes.
    pub fn compare_cost(&self, other: &Encoding) -> Ordering {
        (self.fragments() * usize::from(other.data)).cmp(&(other.fragments() * usize::from(self.data)))
    }

    /// The cheapest encoding that survives the loss of a failure domain and of one more disk. `sizes` has the number of
    /// chunk servers in each domain, which takes up to `per_domain` fragments of a base.
    pub fn cheapest(sizes: &[usize], per_domain: usize) -> Option<Encoding> {
        let shares = || sizes.iter().map(|size| per_domain.min(*size));
        let largest = shares().max()?;
        let places: usize = shares().sum();
        let suits = |encoding: &Encoding| encoding.fragments() <= places && largest < encoding.parity.into();
        Encoding::ALL.into_iter().filter(suits).min_by(Encoding::compare_cost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cheapest_encoding_survives_a_domain_and_a_disk() {
        for (sizes, per_domain, expected) in [
            (&[][..], 2, None),
            (&[12; 2], 2, None),
            (&[12; 3], 1, None),
            (&[12; 3], 2, Some("3+3")),
            (&[2, 2, 1], 2, None),
            (&[12; 3], 3, None),
            (&[12; 4], 1, Some("2+2")),
            (&[12; 4], 2, Some("5+3")),
            (&[1; 4], 2, Some("2+2")),
            (&[12; 5], 1, Some("3+2")),
            (&[12; 6], 1, Some("4+2")),
            (&[12; 6], 2, Some("8+3")),
            (&[12; 9], 1, Some("4+2")),
            (&[12; 50], 1, Some("8+2")),
        ] {
            let found = Encoding::cheapest(sizes, per_domain).map(|encoding| encoding.to_string());
            assert_eq!(found.as_deref(), expected, "{sizes:?}, {per_domain} in each");
        }
    }

    #[test]
    fn released_levels_gain_no_encoding() {
        assert_eq!(Encoding::ALL.len(), 8, "the master must refuse a new encoding below its feature level");
    }
}
