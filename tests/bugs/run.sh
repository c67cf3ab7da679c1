#!/usr/bin/env bash
# Plants each bug in a copy of the sources, and fails unless the simulator, or the test that it names, reports a violation.
#
#   tests/bugs/run.sh [PATCH…]    the default is all patches in tests/bugs
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/checks.sh

export CARGO_TARGET_DIR=$PWD/target/bugs CARGO_INCREMENTAL=1
tree=$(tree_of_sources)
copy=$CARGO_TARGET_DIR/sources
simulator=$CARGO_TARGET_DIR/debug/tidings-sim
simulator_without_bugs=$CARGO_TARGET_DIR/without-bugs/$tree

build_simulator() { # tree
    check_out "$1" "$copy" && (cd "$copy" && cargo build --quiet --locked --package tidings-sim)
}

catch_with_simulator() { # tree, arguments of the simulator
    local violation control=$2
    if [ ! -x "$simulator_without_bugs" ]; then
        rm -rf "$(dirname "$simulator_without_bugs")"
        build_simulator "$tree" && install -D "$simulator" "$simulator_without_bugs" || return
    fi
    build_simulator "$1" || return
    if ! violation=$(grep -m1 -A1 -E '^(seed [0-9]+ failed|VIOLATION)' <<<"$("$simulator" $2)"); then
        echo "FAIL: the simulator reported no violation" && return 1
    fi
    echo "$violation"
    # A violation proves something only if the same run has none without the bug. The seeds are at the end of a line.
    if [[ $violation =~ ^seed\ ([0-9]+) ]]; then
        control="${2% --seeds *} --seeds ${BASH_REMATCH[1]}..$((BASH_REMATCH[1] + 1))"
    fi
    "$simulator_without_bugs" $control >/dev/null || { echo "FAIL: without the bug, this fails too: $control" && return 1; }
}

# `.ci/full` also runs the test without a bug.
catch_with_test() { # tree, test
    local output violation finding='panicked at \K.*tests/accept/brokers/.*'
    # A bank must fail its audit, the demo its verdict, and any other test one of its assertions.
    [[ $2 != brokers::bank* ]] || finding='"audits":\[\{.*\K"violations":\["(?!no process).*'
    [[ $2 != chaos::* ]] || finding='\{"verdict":"fail".*'
    check_out "$1" "$copy" || return
    output=$(cd "$copy" && cargo test --quiet --locked --features tidings-cli/nats --test accept -- --ignored "$2" 2>&1)
    if ! violation=$(grep -m1 -oP "$finding" <<<"$output"); then
        tail -n 20 <<<"$output" && echo "FAIL: $2 reported no violation" && return 1
    fi
    echo "${violation:0:300}"
}

# A build error is no catch: the test must run and fail.
catch_with_cargo() { # tree, arguments of cargo
    local output
    check_out "$1" "$copy" || return
    output=$(cd "$copy" && cargo --quiet --locked $2 2>&1)
    if ! grep -q '^test result: FAILED' <<<"$output"; then
        tail -n 20 <<<"$output" && echo "FAIL: cargo $2 reported no violation" && return 1
    fi
    grep -m1 -A1 'panicked at' <<<"$output"
}

catch() { # patch
    local patched test
    patched=$(tree_of_sources "$1") || return
    test=$(sed -n 's/^Test: //p' "$1")
    if [ -n "$test" ]; then
        catch_with_test "$patched" "$test"
    elif grep -q '^Cargo: ' "$1"; then
        catch_with_cargo "$patched" "$(sed -n 's/^Cargo: //p' "$1")"
    else
        catch_with_simulator "$patched" "$(sed -n 's/^Run: //p' "$1")"
    fi
}

# The bugs of one crate follow each other, so that the crates below it are not built again.
[ $# -gt 0 ] || set -- tests/bugs/*.patch
mapfile -t bugs < <(grep -Hm1 '^+++ ' "$@" | sort -t: -k2 | cut -d: -f1)
for bug in "${bugs[@]}"; do check catch "$bug"; done
finish
