#!/usr/bin/env bash
# Plants each bug and reports which tool finds it: simulator, crash enumeration or `tidings verify`.
#
#   tests/sim/bugs.sh [SECONDS [BUG…]]    SECONDS is the length of each run of `tidings verify`
#
# Builds with the feature `bugs` into its own target folder. Takes 45 minutes on two cores. Prints a Markdown table.
# Exit code 0 if each bug was found by at least one of them, except for the bug that only the property test of
# `runtime/state` finds.
set -euo pipefail
cd "$(dirname "$0")/../.."

seconds=${1:-20}
shift || true
export CARGO_TARGET_DIR=${BUGS_TARGET_DIR:-target/bugs}
cargo build --quiet --release -p tidings-cli -p tidings-sim --features tidings-cli/bugs,tidings-sim/bugs
bin=$CARGO_TARGET_DIR/release
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
bugs=${*:-$(sed -n 's/.*=> "\([a-z-]*\)",/\1/p' runtime/types/src/bugs.rs)}
missed=0

verify() { # bug, number of nodes: prints the table cell for `tidings verify`
    local status=0 data="$work/$1"
    timeout $((seconds + 120)) "$bin/tidings" verify --bug "$1" --nodes "$2" --for "${seconds}s" \
        --kill-every 2s --rate 1000 --seed 7 -o json --data "$data" >"$work/output" 2>/dev/null || status=$?
    case $status in
    0) echo "–" ;;
    1) echo "$seconds s ($(grep -oE '"violations":\["I[0-9]+' "$work/output" | grep -oE 'I[0-9]+' || echo itself))" ;;
    4) echo "$seconds s (inconclusive)" ;;
    *) echo "$seconds s (exit $status)" ;;
    esac
    rm -rf "$data"
}

echo "| planted bug | simulator, 1 node | simulator, 3 nodes | crash enumeration | verify | verify, 3 nodes |"
echo "|---|---|---|---|---|---|"
for bug in $bugs; do
    # The simulator fails if it does not find the bug. Then another tool may find it.
    row=$({ "$bin/tidings-sim" bugs --only "$bug" --crashes || true; } | tail -n 1)
    cells="$(verify "$bug" 1) | $(verify "$bug" 3)"
    echo "$row $cells |"
    if [ "$(grep -o '–' <<<"$row $cells" | wc -l)" = 5 ] && [ "$bug" != no-lease-epoch ]; then missed=1; fi
done
exit "$missed"
