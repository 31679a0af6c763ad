//! Golden samples of the request with which a process adopts a session.

use super::golden::Sample;
use crate::mds_api::*;

pub(super) fn samples() -> Vec<Sample> {
    variants!(MdsRequest: Adopt { client, keep })
}
