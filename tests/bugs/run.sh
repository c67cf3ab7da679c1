#!/usr/bin/env bash
# Plants each bug in a copy of the sources, and fails unless the simulator, or the test that it names, reports a violation.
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

simulate() { (cd "$copy" && cargo run --quiet --locked --package tidings-sim -- "$@"); }
accept() { (cd "$copy" && cargo test --quiet --locked --features tidings-cli/nats --test accept -- --ignored "$1" 2>&1); }
plant() { patch --quiet --no-backup-if-mismatch -p1 -d "$copy" "$@"; }

status=0
controls=()
for bug in "$@"; do
    read -ra run <<<"$(sed -n 's/^Run: //p' "$bug")"
    test=$(sed -n 's/^Test: //p' "$bug")
    plant <"$bug"
    if [ -n "$test" ]; then
        # `.ci/full` also runs the test without a bug.
        # A bank must fail its audit, and any other test one of its assertions.
        finding='"audits":\[\{.*\K"violations":\["(?!no process).*'
        [[ $test = brokers::bank* ]] || finding='panicked at \K.*tests/accept/brokers/.*'
        if violation=$(grep -m1 -oP "$finding" <<<"$(accept "$test")"); then
            echo "ok   $bug: ${violation:0:300}"
        else
            echo "FAIL $bug: $test reported no violation" && status=1
        fi
    elif violation=$(grep -m1 -A1 -E '^(seed [0-9]+ failed|VIOLATION)' <<<"$(simulate "${run[@]}")"); then
        echo "ok   $bug: $violation"
        control=${run[*]}
        # A patch that names seeds does so at the end of its line.
        if [[ $violation =~ ^seed\ ([0-9]+) ]]; then control="${control% --seeds *} --seeds ${BASH_REMATCH[1]}..$((BASH_REMATCH[1] + 1))"; fi
        controls+=("$control")
    else
        echo "FAIL $bug: the simulator reported no violation" && status=1
    fi
    plant --reverse <"$bug"
done

# A violation proves something only if the same run has none without the bug.
for control in "${controls[@]}"; do
    read -ra run <<<"$control"
    if simulate "${run[@]}" >/dev/null; then echo "ok   without a bug: $control"; else echo "FAIL without a bug: $control" && status=1; fi
done
exit $status
