//! Metrics of a daemon for Prometheus: the values, their text, and the server that returns it.
//!
//! A daemon fills new [`Figures`] for each request; nothing is kept between requests.

mod discovery;
mod exporter;
mod figures;
mod histogram;
mod options;
mod server;

pub use discovery::{Discovery, MDS_PORTS, PORTS, Program, Target};
pub use exporter::Exporter;
pub use figures::{Figures, Labels};
pub use histogram::Histogram;
pub use options::{MetricsError, Options};
pub use server::{Door, Source, asking};
