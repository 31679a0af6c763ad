//! The simulator in `cargo test`. These tests only compute, so nothing else on the machine can disturb them.

mod background;
mod coding;
mod disasters;
mod heap;
mod hosts;
mod lanes;
mod limits;
mod mutants;
mod near;
mod placement;
mod scenarios;
mod seeds;
mod small_files;
