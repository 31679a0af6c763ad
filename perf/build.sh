# Sourced: builds the shipped programs and pcs-lab (unless NO_BUILD is set).
[ -n "${NO_BUILD:-}" ] || cargo build --release -q -p pstorage -p pcs-lab
