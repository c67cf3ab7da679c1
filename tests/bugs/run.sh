#!/usr/bin/env bash
# Plants each bug in a copy of the sources, and fails unless the simulator reports a violation.
#
#   tests/bugs/run.sh [PATCH…]    the default is all patches in tests/bugs
set -euo pipefail
cd "$(dirname "$0")/../.."
[ $# -gt 0 ] || set -- tests/bugs/*.patch

export CARGO_TARGET_DIR=$PWD/target/bugs
copy=$CARGO_TARGET_DIR/sources
rm -rf "$copy" && mkdir -p "$copy"
# With -m the files are new, so cargo reuses no code that an earlier run has patched.
git ls-files -z | tar -c --null -T - | tar -xm -C "$copy"

simulate() { # patch, whose header has the arguments of the simulator
    (cd "$copy" && sed -n 's/^Run: //p' | xargs cargo run --quiet --locked --package tidings-sim --) <"$1"
}

# A violation proves something only if the same run has none without the bug.
for bug in "$@"; do
    output=$(simulate "$bug") || { echo "$output"; echo "FAIL $bug: its run fails without the bug"; exit 1; }
done

status=0
for bug in "$@"; do
    patch --quiet --no-backup-if-mismatch -p1 -d "$copy" <"$bug"
    if violation=$(grep -m1 -A1 -E '^(seed [0-9]+ failed|VIOLATION)' <<<"$(simulate "$bug")"); then
        echo "ok   $bug: $violation"
    else
        echo "FAIL $bug: the simulator reported no violation" && status=1
    fi
    patch --quiet --no-backup-if-mismatch -p1 -d "$copy" --reverse <"$bug"
done
exit $status
