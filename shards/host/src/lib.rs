//! What programs need from the machine that they run on, outside their event loops. The calls of this crate block.

#[allow(unsafe_code)]
pub mod address_space;
pub mod control;
#[allow(unsafe_code)]
pub mod descriptors;
pub mod device;
pub mod fuse;
pub mod input;
#[allow(unsafe_code)]
mod io_path;
#[allow(unsafe_code)]
pub mod isal;
pub mod iterations;
mod legacy;
pub mod machine;
pub mod output;
pub mod process;
pub mod replace;
pub mod supervisor;
#[allow(unsafe_code)]
pub mod tap;
pub mod testing;
pub mod text;
