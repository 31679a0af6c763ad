//! Ratios of paired measurements.

/// Geometric mean of ratios and its 95 % confidence interval (Student's t of their logarithms).
#[derive(Debug, PartialEq)]
pub struct Ratio {
    pub mean: f64,
    pub low: f64,
    pub high: f64,
}

impl Ratio {
    /// `None` for fewer than two ratios, or if one is not a number.
    pub fn of(ratios: &[f64]) -> Option<Ratio> {
        let logs: Vec<f64> = ratios.iter().map(|r| r.ln()).collect();
        if logs.len() < 2 || logs.iter().any(|l| !l.is_finite()) {
            return None;
        }
        let n = logs.len() as f64;
        let mean = logs.iter().sum::<f64>() / n;
        let variance = logs.iter().map(|l| (l - mean).powi(2)).sum::<f64>() / (n - 1.0);
        let half = student_t(logs.len() - 1) * (variance / n).sqrt();
        Some(Ratio { mean: mean.exp(), low: (mean - half).exp(), high: (mean + half).exp() })
    }

    pub fn verdict(&self, more_is_better: bool, tolerance_percent: f64) -> &'static str {
        let (best, worst) =
            if more_is_better { (self.high, self.low) } else { (1.0 / self.low, 1.0 / self.high) };
        match () {
            () if best < 1.0 - tolerance_percent / 100.0 => "WORSE",
            () if best < 1.0 => "a little worse",
            () if worst > 1.0 => "better",
            () => "",
        }
    }
}

/// The factor of the 95 % confidence interval, by degrees of freedom.
fn student_t(freedom: usize) -> f64 {
    const TABLE: [f64; 15] = [
        12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228, 2.201, 2.179, 2.160, 2.145,
        2.131,
    ];
    match freedom {
        0 => f64::INFINITY,
        1..=15 => TABLE[freedom - 1],
        // Exact to a hundredth.
        _ => 1.96 + 2.5 / freedom as f64,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_is_worse_only_where_chance_is_unlikely() {
        let verdict = |ratios: &[f64], more| Ratio::of(ratios).unwrap().verdict(more, 5.0);
        assert_eq!(verdict(&[0.8, 0.81, 0.79, 0.8], true), "WORSE");
        assert_eq!(verdict(&[0.8, 0.81, 0.79, 0.8], false), "better");
        assert_eq!(verdict(&[1.3, 1.29, 1.31, 1.3], false), "WORSE");
        assert_eq!(verdict(&[0.97, 0.971, 0.969], true), "a little worse");
        assert_eq!(verdict(&[0.6, 1.2, 0.7, 1.1], true), "", "noise");
        let same = Ratio::of(&[2.0, 0.5]).unwrap();
        assert!((same.mean - 1.0).abs() < 1e-12 && same.low < 0.01 && same.high > 100.0, "{same:?}");
        assert_eq!(Ratio::of(&[1.0]), None);
        assert_eq!(Ratio::of(&[1.0, f64::NAN]), None);
    }
}
