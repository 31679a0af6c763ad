//! Reads chunks from their servers, to [`check`] and repair them, to [`salvage`] what is left of them, or to
//! [`sample`] their data.

pub mod check;
pub mod salvage;
pub mod sample;
