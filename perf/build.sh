# Sourced: builds the shipped programs and pcs-lab (unless NO_BUILD is set). One command for both would give the
# programs the features that pcs-lab asks of the libraries.
if [ -z "${NO_BUILD:-}" ]; then
    cargo build --release -q
    cargo build --release -q -p pcs-lab
fi
