//! The requests to the master, each with the type of its reply.
