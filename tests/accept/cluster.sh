#!/usr/bin/env bash
# Acceptance of three nodes: one line a check, in two minutes on a debug build.
#
#   tests/accept/cluster.sh [BINARY]         as in CI; it uses the `welcome` beside BINARY, if there is one
#
# Timeouts are relaxed, because three nodes and their load share the cores of one machine.
# shellcheck source=tests/accept/common.bash
. "$(dirname "$0")/common.bash" "$@"

dir="$work/cluster"
export TIDINGS_REPLICA__TIMEOUTS=relaxed
clean() {
    "$binary" down --wipe --dir "$dir" -o none >/dev/null 2>&1 || true
    rm -rf "$work"
}
trap clean EXIT

any_node_can_fail() {
    local stored=0 read
    cluster up -n 3 --port 0
    servers=$(urls)
    client topic create t -o none
    for name in n1 n2 n3; do
        cluster kill $name
        if client publish t '{}' --type a.v1 -o none; then stored=$((stored + 1)); fi
        cluster revive $name
        if grep -q node_down <<<"$(client status -o json)"; then bad revive "$name is shown as down"; fi
    done
    read=$(client tail t --from start --no-follow -o jsonl | wc -l)
    local line="each of three nodes killed and revived: $stored publishes stored, $read events read"
    if [ "$stored" = 3 ] && [ "$read" = 3 ]; then ok kill "$line"; else bad kill "$line $(tail -n 3 "$work/err")"; fi
}

majority_is_needed() {
    local refused=0 began stored=no
    cluster kill n1 n2
    # The error must be the answer of n3, which is asked first, and not that the other nodes are down.
    servers=$(tr , '\n' <<<"$servers" | tac | paste -sd ,)
    if ! client publish t '{"n":4}' --type a.v1 -o none --timeout 10s && ! tail -n 3 "$work/err" | grep -q "cannot reach"; then refused=1; fi
    cluster revive n1 n2
    began=$SECONDS
    while [ "$stored" = no ] && [ $((SECONDS - began)) -lt 10 ]; do
        if client publish t '{"n":5}' --type a.v1 -o none; then stored=yes; fi
    done
    local events line
    events=$(client tail t --from start --no-follow -o jsonl | grep -c '"n":4' || true)
    line="two of three nodes down: publish refused=$refused, found later=$events; stored again after $((SECONDS - began)) s=$stored"
    if [ "$refused$events$stored" = 10yes ]; then ok majority "$line"; else bad majority "$line"; fi
    "$binary" down --wipe --dir "$dir" -o none 2>/dev/null
}

# Publishes numbered events in order through one node, until the file is removed.
stream() { # name of the stream
    local n=1000000
    while [ -e "$work/load" ]; do
        seq -f "{\"type\":\"a.v1\",\"key\":\"$1\",\"data\":\"$1%.0f\"}" $((n + 1)) $((n + 50))
        n=$((n + 50))
        sleep 0.01
    done | tee "$work/sent-$1" | client publish t --file - -o none
}

# A leader that is suspended for more than a second answers late. Meanwhile the node of the publishers has
# resent its batches, so the leader gets them twice. At last that leader is killed.
answers_get_lost() {
    local old pid name n wrong=0 sent resent
    cluster up -n 3 --port 0
    servers=$(urls)
    client topic create t -o none
    old=$(leader) pid=$(pid_of "$old")
    for name in n1 n2 n3; do if [ "$name" != "$old" ]; then servers=$(ps_of "$name" | grep -o 'http://[^"]*'); fi; done
    touch "$work/load"
    for name in a b c d; do stream $name & done
    for n in $(seq 5); do
        sleep 0.5
        kill -STOP "$pid"
        sleep 1.25
        kill -CONT "$pid"
    done
    cluster kill "$old"
    cluster revive "$old"
    rm "$work/load"
    wait
    client tail t --from start --no-follow -o jsonl >"$work/read"
    for name in a b c d; do
        if ! cmp -s <(grep -o "\"data\":\"${name}[0-9]*" "$work/sent-$name") <(grep -o "\"data\":\"${name}[0-9]*" "$work/read"); then wrong=$((wrong + 1)); fi
    done
    "$binary" down --dir "$dir" -o none 2>/dev/null
    sent=$(cat "$work"/sent-? | wc -l)
    resent=$("$(accept_program)" resent --data "$dir/$old/data" | sed -n 1p || true)
    local line="$sent events, $wrong of 4 publishers with events that are missing, stored twice or out of order; ${resent#*: }"
    if [ "$wrong" = 0 ] && [ "$sent" -gt 0 ] && [[ $resent = "ok "* ]]; then ok "lost answers" "$line"; else bad "lost answers" "$line $(tail -n 3 "$work/err")"; fi
    "$binary" down --wipe --dir "$dir" -o none 2>/dev/null
}

demo() {
    local line status=0
    line=$("$binary" demo --nodes 3 --port 0 --for 12s --kill-every 4s --data "$work/demo" -o json 2>"$work/demo.err" | tail -n 1) || status=$?
    judge_demo "$status" "$line" "$(tail -n 3 "$work/demo.err")"
}

verify() { # name of the check, then flags
    local name=$1 line status=0
    shift
    line=$("$binary" verify --nodes 3 -o json "$@" 2>"$work/verify.err" | tail -n 1) || status=$?
    if [ "$status" = 0 ]; then ok "verify $name" "$line"; else bad "verify $name" "exit=$status $line $(tail -n 3 "$work/verify.err")"; fi
}

any_node_can_fail
majority_is_needed
answers_get_lost
demo
verify leader --for 15s --rate 300 --kill-every 5s --kill leader
verify pauses --for 10s --rate 300 --kill-every 0s --pause-every 3s
verify all --for 12s --rate 300 --kill-every 0s --kill-all-every 5s
[ -x "$(dirname "$binary")/welcome" ] || cargo build --quiet "${profile[@]}" --bin welcome
verify program --for 10s --kill-every 4s --publish services/welcome/verify.toml -- "$(dirname "$binary")/welcome"
exit "$failed"
