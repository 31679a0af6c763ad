#!/usr/bin/env bash
# Runs fuzz targets of tests/fuzz for FUZZ_SECONDS (60) each, and ends with 1 at the first crash. Needs cargo-fuzz.
#
#   tests/fuzz.sh [TARGET...]     default: all
set -euo pipefail
cd "$(dirname "$0")/.."
. tests/skip.sh

cargo fuzz --version > /dev/null 2>&1 || skip "cargo-fuzz is not installed"
targets=${*:-$(cargo fuzz list --fuzz-dir tests/fuzz)}
for target in $targets; do
    # A sanitizer would need a nightly compiler.
    cargo fuzz run --fuzz-dir tests/fuzz --sanitizer none "$target" -- -max_total_time="${FUZZ_SECONDS:-60}"
done
