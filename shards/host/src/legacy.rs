//! What only files from old releases need.

use crate::input::TextFile;

/// Release 0.1 kept a byte order mark and inner CRs, and clusters have passwords that were set so.
pub(crate) fn password_of_release_0_1(file: &TextFile) -> &str {
    let line = file.bytes().split(|byte| *byte == b'\n').next().unwrap_or_default();
    str::from_utf8(line).unwrap_or_default().trim_end_matches('\r')
}
