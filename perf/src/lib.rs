//! Measuring: `pcs-bench` (the administrator's tool), and the parts of it that `pcs-lab` uses.
//!
//! `measure` times operations; `drive`, `cluster`, `fleet` and `net` put load on disks, clusters and networks, all
//! through the product's own runtime; `report`, [`text`], `html` and [`svg`] show what came out.

mod cluster;
pub mod cpu;
mod disk;
mod drive;
mod fleet;
mod html;
mod journal;
mod measure;
mod net;
pub mod program;
mod progress;
mod report;
pub mod scratch;
pub mod svg;
pub mod text;
mod vhost;
mod worker;
