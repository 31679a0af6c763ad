//! Measuring: `pcs-bench` (the administrator's tool), and the parts of it that `pcs-lab` uses.
//!
//! [`measure`] times operations; [`drive`], [`cluster`], [`fleet`] and [`net`] put load on disks, clusters and networks, all
//! through the product's own runtime; [`report`], [`text`], [`html`] and [`svg`] show what came out.

pub mod cluster;
pub mod cpu;
pub mod disk;
pub mod drive;
pub mod fleet;
pub mod html;
pub mod journal;
pub mod measure;
pub mod net;
pub mod program;
pub mod progress;
pub mod report;
pub mod scratch;
pub mod svg;
pub mod text;
pub mod vhost;
pub mod worker;
