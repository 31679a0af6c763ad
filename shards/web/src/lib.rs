//! A small HTTP server, with one request per connection. Slow clients can't block others.
//!
//! The metrics of daemons and the dashboard use it for `GET` and `HEAD`, the HTTP API also for requests with a body.

mod message;
mod server;
mod target;
mod tls;

pub use message::{Answer, Request};
pub use server::{Closer, Limits, Server, Site};
pub use tls::{TlsError, TlsFiles};
