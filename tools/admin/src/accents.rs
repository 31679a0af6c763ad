//! An accent is typed as part of its letter on most systems, and as a character of its own on others. Both look the same, so a
//! password is accepted in both forms.

use icu_normalizer::{ComposingNormalizerBorrowed, DecomposingNormalizerBorrowed};

pub fn composed(text: &str) -> String {
    ComposingNormalizerBorrowed::new_nfc().normalize(text).into_owned()
}

fn decomposed(text: &str) -> String {
    DecomposingNormalizerBorrowed::new_nfd().normalize(text).into_owned()
}

/// The readings of a password, followed by their other forms. They are distinct.
pub fn with_both_forms(readings: &[String]) -> Vec<String> {
    let mut all = readings.to_vec();
    for form in readings.iter().flat_map(|reading| [composed(reading), decomposed(reading)]) {
        if !all.contains(&form) {
            all.push(form);
        }
    }
    all
}
