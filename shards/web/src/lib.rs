//! A small HTTP server for `GET` and `HEAD`, with one request per connection. Slow clients can't block others.
//!
//! The metrics of daemons and the dashboard use it.

mod message;
mod server;
mod tls;

pub use message::{Answer, Request};
pub use server::{Limits, Server, Site};
pub use tls::{TlsError, TlsFiles};
