//! All features together on two clusters of real processes, in random order and mixed with faults, against a model of
//! every byte. In the end all space must return.

mod model;
mod site;
mod space;
mod steps;

use std::time::{Duration, Instant};
use steps::{Run, STEPS};

/// Runs rounds, each of which has all steps, for at least this long.
fn run(seed: u64, least: Duration) {
    eprintln!("SEED={seed}");
    let (mut run, began) = (Run::new(seed), Instant::now());
    loop {
        let mut round: Vec<_> = STEPS.iter().flat_map(|step| std::iter::repeat_n(step, step.2)).collect();
        while !round.is_empty() {
            let (name, step, _) = round.swap_remove(run.rng.below(round.len() as u64) as usize);
            eprintln!("{:7.1} s  {name}", began.elapsed().as_secs_f64());
            step(&mut run);
            run.check_metadata();
        }
        run.verify();
        if began.elapsed() >= least {
            return run.finish();
        }
    }
}

#[test]
fn one_round_keeps_every_byte_and_returns_all_space() {
    run(1, Duration::ZERO);
}

#[test]
#[ignore = "takes an hour"]
fn many_rounds() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    run(number("SEED", shards::host::unix_ms()), Duration::from_secs(60 * number("MINUTES", 60)));
}
