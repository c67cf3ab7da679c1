#!/usr/bin/env bash
# Acceptance of nodes that are started wrongly: with the data or the id of another node, or with a wrong
# list of nodes. Each must say what is wrong, and the running nodes must not suffer. One line a check.
#
#   tests/accept/startup.sh [BINARY]         as in CI
#
# shellcheck source=tests/accept/common.bash
. "$(dirname "$0")/common.bash" "$@"

dir="$work/cluster"
export TIDINGS_REPLICA__TIMEOUTS=relaxed
clean() {
    "$binary" down --wipe --dir "$dir" -o none >/dev/null 2>&1 || true
    "$binary" down --wipe --dir "$work/other" -o none >/dev/null 2>&1 || true
    rm -rf "$work"
}
trap clean EXIT

# Starts a node with the settings of n2, changed by a sed script.
start() {
    sed "$1" "$dir/n2/node.toml" >"$work/node.toml"
    TIDINGS_CONFIG="$work/node.toml" timeout 20 "$binary" serve --quiet 2>&1
}

refuses() { # name of the check, sed script, what the error must say
    local output status=0
    output=$(start "$2") || status=$?
    output=$(grep '^error' <<<"$output" || echo "$output")
    if [ "$status" = 78 ] && grep -qE "$3" <<<"$output"; then ok "$1" "$output"; else bad "$1" "exit code $status: $output"; fi
}

address() { sed -n "s/.*[\",]$1=\([0-9.:]*\).*/\1/p" "$dir/n2/node.toml"; }

# A process with the id of n2 and data of its own is refused by the other nodes, and tries again.
second_process_with_an_id() {
    local port reason panics stored=0 read began=$SECONDS
    port=$(shuf -i 20000-32000 -n 1)
    start "s|$(address n2)|127.0.0.1:$port|; s|^port = .*|port = $((port + 1))|; s|^data_dir.*|data_dir = \"$work/n2\"|" >"$work/second" &
    until grep -qs "two processes run as n2" "$work/second" || [ $((SECONDS - began)) -gt 15 ]; do sleep 0.05; done
    for _ in $(seq 20); do
        if client publish t '{}' --type a.v1 -o none; then stored=$((stored + 1)); fi
    done
    kill "$(cat "$work/n2/LOCK")" 2>/dev/null || true
    wait $! || true
    reason=$(grep -o -m 1 "peer refuses.*" "$work/second" || true)
    panics=$(cat "$work/second" "$dir"/n?/log.txt | grep -c panicked || true)
    read=$(client tail t --from start --no-follow -o jsonl | wc -l)
    local line="$stored of 20 events stored and $read read while a second n2 ran ($reason); $panics panics"
    if [ "$stored $read $panics" = "20 20 0" ] && [ -n "$reason" ] && ! grep -q node_down <<<"$(client status -o json)"; then ok "second n2" "$line"; else bad "second n2" "$line"; fi
}

cluster up -n 3 --port 0
servers=$(urls)
client topic create t -o none
"$binary" up -n 1 --port 0 --dir "$work/other" -o none 2>>"$work/err"
"$binary" down --dir "$work/other" -o none 2>>"$work/err"

refuses "directory in use" "" "in use by process $(pid_of n2)"
refuses "directory of another cluster" "s|^data_dir.*|data_dir = \"$work/other/n1/data\"|" "belongs to cluster .*, not to "
cluster kill n1
refuses "directory of another node" "s|^data_dir.*|data_dir = \"$dir/n1/data\"|" "belongs to n1|belongs to node"
cluster revive n1
refuses "own address for a peer" "s|n1=$(address n1)|n1=$(address n2)|" "n1 and n2 have the same address"
refuses "wrong address" "s|n1=$(address n1)|n1=nowhere|" "n1=nowhere"
second_process_with_an_id
exit "$failed"
