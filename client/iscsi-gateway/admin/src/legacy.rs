//! What only files from old releases need.

use shards::input::{self, Line, TextFile};

/// Release 0.1 took single quotes and a comment as parts of `ISCSI_ROOT`, and may have stored targets under that name.
pub(crate) fn warn_of_other_root(config: &TextFile, root: &str) {
    let old_root = |line: &Line| {
        let value = line.text.trim().strip_prefix("ISCSI_ROOT")?.trim_start().strip_prefix('=')?;
        Some(value.trim().trim_matches('"').to_string())
    };
    if let Some((line, old)) = config.entries().filter_map(|line| Some((line, old_root(line)?))).last()
        && old != root
    {
        input::warn(
            &config.at(line, format!("the root is {root}; targets created by release 0.1 are in {old}")),
        );
    }
}
