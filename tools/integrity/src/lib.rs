//! Reads chunks from their servers, to [`check`] and repair them, or to [`salvage`] what is left of them.

pub mod check;
pub mod salvage;
