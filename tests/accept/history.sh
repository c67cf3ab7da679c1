#!/usr/bin/env bash
# Acceptance of three nodes after operators' mistakes and damaged disks: one line a check. No node may
# serve a history that contradicts its cluster.
#
#   tests/accept/history.sh [BINARY]          as in CI
#
# shellcheck source=tests/accept/common.bash
. "$(dirname "$0")/common.bash" "$@"

dir="$work/cluster"
export TIDINGS_REPLICA__TIMEOUTS=relaxed
declare -A pids addresses
clean() {
    kill -KILL "${pids[@]}" 2>/dev/null || true
    rm -rf "$work"
}
trap clean EXIT

# The nodes are children of this script, so that it learns their exit codes.
start() { # nodes
    for node in "$@"; do
        TIDINGS_CONFIG="$dir/$node/node.toml" "$binary" serve --quiet >>"$work/$node.log" 2>&1 &
        pids[$node]=$!
    done
}
crash() { # nodes
    for node in "$@"; do kill -KILL "${pids[$node]}" 2>/dev/null || true; done
    for node in "$@"; do wait "${pids[$node]}" 2>/dev/null || true; done
}
# Repeats a command for at most 30 s, until it succeeds.
eventually() {
    local began=$SECONDS
    until "$@"; do
        [ $((SECONDS - began)) -lt 30 ] || return 1
        sleep 0.1
    done
}
has_ended() { ! kill -0 "${pids[$1]}" 2>/dev/null; }
# Sets $code to the exit code of a node, or to "none" if it keeps running.
wait_for_exit() { # node
    code=none
    if eventually has_ended "$1"; then code=0 && wait "${pids[$1]}" || code=$?; fi
}
at() { servers=${addresses[$1]} client "${@:2}"; }
publish() { at "$1" publish t "\"$2\"" --type a.v1 -o none; } # node, text
has_event() { grep -q "\"$2\"" <<<"$(at "$1" tail t --from start --no-follow -o jsonl || true)"; }
status_has() { grep -q "$2" <<<"$(at "$1" status -o json || true)"; }
is_not_ready() { ! curl -sf -o /dev/null "${addresses[$1]}/readyz"; }
yes_if() { if "$@"; then echo yes; else echo no; fi; }
judge() { # name, found, expected, line
    if [ "$2" = "$3" ]; then ok "$1" "$4"; else bad "$1" "$4 $(tail -n 2 "$work/err")"; fi
    crash n1 n2 n3
}

# Starts a cluster with one event, and sets $first to its leader, $second and $third to the other nodes.
new_cluster() {
    rm -rf "$dir" "$work"/*.log
    cluster up -n 3 --port 0
    for node in n1 n2 n3; do addresses[$node]=$(ps_of $node | grep -o 'http://[^"]*'); done
    servers=$(urls)
    client topic create t -o none
    cluster down
    start n1 n2 n3
    eventually publish n1 first
    eventually has_event n2 first && eventually has_event n3 first
    first=$(leader)
    read -r second third <<<"$(printf '%s\n' n1 n2 n3 | grep -v "$first" | xargs)"
}

# Before the first checkpoint, a follower starts without its [cluster] section, and then with only
# itself in cluster.nodes.
settings_are_lost() {
    local settings own advice alone
    new_cluster
    settings="$dir/$second/node.toml"
    crash "$second"
    cp "$settings" "$work/node.toml"
    awk '/^\[/ { skip = $0 == "[cluster]" } !skip' "$work/node.toml" >"$settings"
    start "$second"
    wait_for_exit "$second"
    advice=$(yes_if grep -q 'no \[cluster\] section' "$work/$second.log")
    crash "$second"

    crash "$first" "$third"
    own=$(grep -o "$second=[^,\"]*" "$work/node.toml")
    sed "s/^nodes = .*/nodes = \"$own\"/" "$work/node.toml" >"$settings"
    start "$second"
    eventually status_has "$second" '"node"'
    alone=$(yes_if publish "$second" alone)
    crash "$second"

    cp "$work/node.toml" "$settings"
    start n1 n2 n3
    eventually publish "$second" last || true
    local back
    back=$(yes_if eventually has_event "$first" last)
    judge "lost settings" "$code $advice $alone $back" "78 yes no yes" \
        "without [cluster] a follower exits with $code, with advice: $advice; with only itself in cluster.nodes it acknowledges alone: $alone; back in its cluster: $back"
}

# Leaves the disk of a node as a crash right after this event would, and flips a bit in the event.
damage_last_batch() { # node, text
    local segment="$dir/$1/data/log/0000000000000000.seg" event next
    event=$(grep -abo "$2" "$segment" | cut -d : -f 1)
    next=$(grep -abo TFRM "$segment" | cut -d : -f 1 | awk -v event="$event" '$1 > event && !n++')
    if [ -n "$next" ]; then dd if=/dev/zero of="$segment" bs=1 seek="$next" count=8192 conv=notrunc status=none; fi
    printf %s "${2:0:1}" | tr '[:lower:]' '[:upper:]' | dd of="$segment" bs=1 seek="$event" conv=notrunc status=none
}

# Two nodes acknowledge an event. One copy is damaged, and the node with the other copy is down.
only_one_good_copy() {
    new_cluster
    crash "$third"
    publish "$first" precious
    eventually has_event "$second" precious
    crash "$second"
    # Without a majority the leader steps down. By then it has stored that the event is committed.
    eventually is_not_ready "$first"
    crash "$first"
    damage_last_batch "$second" precious
    start "$second" "$third"
    named=$(yes_if eventually status_has "$third" "tidings node continue-without $first\"")
    logged=$(yes_if grep -q 'cutting off the end of the log' "$work/$second.log")
}

last_batch_is_damaged() {
    local early kept
    only_one_good_copy
    early=$(yes_if publish "$third" early)
    start "$first"
    kept=$(yes_if eventually has_event "$second" precious)
    judge "flipped bit" "$logged $named $early $kept" "yes yes no yes" \
        "the cut is logged: $logged; status names the awaited node: $named; the two others go on without it: $early; the acknowledged event is kept: $kept"
}

awaited_node_is_given_up() {
    local stored why
    only_one_good_copy
    at "$third" node continue-without "$first" -o none || true
    stored=$(yes_if eventually publish "$third" later)
    start "$first"
    wait_for_exit "$first"
    why=$(yes_if grep -q 'another history' "$work/$first.log")
    judge "continue without" "$stored $code $why" "yes 78 yes" \
        "after the command the two others store events: $stored; the node that was given up exits with $code, and says why: $why"
}

# All nodes are restored from copies of different times. The oldest two start first.
copies_of_different_times() {
    local first_code why shown stored
    new_cluster
    for node in n1 n2 n3; do
        for n in 1 2 3; do eventually publish $node "before-$node-$n"; done
        kill -STOP "${pids[$node]}"
        cp -a --sparse=always "$dir/$node/data" "$work/copy-$node"
        kill -CONT "${pids[$node]}"
    done
    crash n1 n2 n3
    for node in n1 n2 n3; do rm -r "$dir/$node/data" && mv "$work/copy-$node" "$dir/$node/data"; done
    start n1 n2
    eventually publish n1 restored
    start n3
    wait_for_exit n3
    first_code=$code
    why=$(yes_if grep -q 'another history.*Keep this data directory' "$work/n3.log")
    crash n3
    start n3
    wait_for_exit n3
    shown=$(yes_if eventually status_has n1 '"kind":"node_halted".*another history')
    stored=$(yes_if eventually publish n2 last)
    judge "old copies" "$first_code $why $code $shown $stored" "78 yes 78 yes yes" \
        "the newest node exits with $first_code, says why: $why, and with $code at its next start; the status of the others says so: $shown; they store events: $stored"
}

settings_are_lost
last_batch_is_damaged
awaited_node_is_given_up
copies_of_different_times
exit "$failed"
