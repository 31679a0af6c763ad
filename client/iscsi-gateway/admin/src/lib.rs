//! The programs around crate `iscsi_gateway`. None of this is on the data path, so it is built without optimisation.
//!
//! | module | subject |
//! |---|---|
//! | [`programs`] | the command lines and `main` of `pstorage-iscsi` and `pstorage-iscsid` |
//! | [`command`] | the subcommands of `pstorage-iscsi` |
//! | [`control`] | how `pstorage-iscsi` talks to the daemon of its host |
//! | [`cluster`] | options that say which cluster a program works on |
//! | [`settings`] | the file ETC/iscsi/config |

mod cluster;
mod command;
mod control;
mod legacy;
pub mod programs;
pub mod settings;

use iscsi_gateway::{Error, Result, gateway, record, store};
