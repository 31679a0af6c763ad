# Sourced, with $dir set, by the scripts that make all their files in a directory and remove it at the end.

. "$(dirname "${BASH_SOURCE[0]}")/skip.sh"
say() { echo "$(basename "$0" .sh): $*"; }
fail() { say "FAILED: $*" >&2; exit 1; }
needs() { # PACKAGE...: installs them if one is missing
    # Not dpkg -s: it succeeds for removed packages, too.
    [ -z "$(dpkg-query -W -f='${Status}\n' "$@" 2>&1 | grep -v ' ok installed$')" ] ||
        { apt-get update -q && apt-get install -y -q --no-remove --no-install-recommends "$@"; } > /dev/null 2>&1 ||
        fail "needs $* (apt-get install $*)"
}

dir=$(realpath -m "$dir")
[ -z "$(ls -A "$dir" 2> /dev/null)" ] || fail "$dir is not empty, and would be removed at the end"
