# shellcheck shell=bash
# Sourced by the test scripts.

skip() { # REASON: ends a script that can't run here. `cargo xtask release-test` counts it as skipped.
    echo "SKIPPED: tests/$(basename "$0"): $*" >&2
    exit 77
}
