#!/usr/bin/env bash
# Acceptance of a cluster that changes while it works: one line a check, in three minutes on a debug
# build.
#
#   tests/accept/changing.sh [BINARY]        as in CI
#
# shellcheck source=tests/accept/common.bash
. "$(dirname "$0")/common.bash" "$@"

dir="$work/lone/cluster"
export TIDINGS_REPLICA__TIMEOUTS=relaxed
pids=()
clean() {
    kill -KILL "${pids[@]}" 2>/dev/null || true
    "$binary" down --wipe --dir "$dir" -o none >/dev/null 2>&1 || true
    "$binary" down --wipe --dir "$work/own/.tidings/cluster" -o none >/dev/null 2>&1 || true
    rm -rf "$work"
}
trap clean EXIT

n_read() { client tail t --from start --no-follow -o jsonl | wc -l; }
n_voters() { client node ls -o json | grep -o '"role":"\(leader\|follower\)"' | wc -l; }
why() { tail -n 3 "$work/err"; }
publish() { # count; in one request
    for n in $(seq "$1"); do echo "{\"type\":\"a.v1\",\"data\":{\"n\":$n}}"; done | client publish t --file - -o none
}
# There is no leader for a moment while leadership moves.
with_role() {
    local node="" began=$SECONDS
    while [ -z "$node" ] && [ $((SECONDS - began)) -lt 10 ]; do node=$(nodes_with_role "$1"); done
    echo "$node"
}
nodes_with_role() { client node ls -o json | tr '{' '\n' | sed -n "s/.*\"name\":\"\(n[0-9]*\)\".*\"role\":\"$1\".*/\1/p" | head -n 1; }

a_lone_node_becomes_three() {
    local port read voters
    port=$(shuf -i 20000-45000 -n 1)
    "$binary" serve --data "$work/lone" --port "$port" --quiet >"$work/lone.log" 2>&1 &
    pids+=($!)
    servers="http://127.0.0.1:$port"
    client status --until-healthy --timeout 20s -o none
    client topic create t -o none
    publish 5
    kill -TERM "${pids[-1]}"
    wait "${pids[-1]}" || true
    cluster up -n 3 --port 0
    servers=$(urls)
    read=$(n_read) voters=$(n_voters)
    local line="\`up -n 3\` over the data of a lone node: $voters voters, $read of 5 events"
    if [ "$read$voters" = 53 ]; then ok grow "$line"; else bad grow "$line $(why)"; fi
}

a_node_that_drains_hands_over() {
    local node safe=0 successor
    node=$(with_role leader)
    client node safe-to-stop "$node" -o none || safe=$?
    client node drain "$node" -o none || safe=$?
    successor=$(with_role leader)
    local line="leader $node was safe to stop (exit $safe), and drained; now $successor leads"
    if [ "$safe" = 0 ] && [ "$node" != "$successor" ]; then ok drain "$line"; else bad drain "$line $(why)"; fi
}

# The directory of a node is changed while it is down. It must be refused, and then be replaced.
a_changed_directory_is_refused() { # name of the check, function that changes it, what the log must say
    local name=$1 change=$2 expected=$3 node new refused=no began=$SECONDS voters
    node=$(with_role follower)
    "$change" "$dir/$node/data" "$node"
    cluster revive "$node" || true
    until grep -q "$expected" "$dir/$node/log.txt" || [ $((SECONDS - began)) -gt 15 ]; do sleep 0.2; done
    if grep -q "$expected" "$dir/$node/log.txt"; then refused=yes; fi
    new=$(add_node)
    cluster revive "$new"
    client node replace "$node" --with "$new" -o none --timeout 20s || true
    servers=$(urls) voters=$(n_voters)
    local line="$node was refused=$refused, and replaced by $new after $((SECONDS - began)) s; $voters voters, $(n_read) events"
    if [ "$refused$voters" = yes3 ]; then ok "$name" "$line"; else bad "$name" "$line $(why) $(tail -n 2 "$dir/$node/log.txt")"; fi
}
wipe() { cluster kill "$2"; rm -r "$1"; }
roll_back() {
    cluster kill "$2"
    cp -r "$1" "$work/copy"
    cluster revive "$2"
    publish 1000
    cluster kill "$2"
    rm -r "$1"
    mv "$work/copy" "$1"
}
take_from_other_node() {
    cluster kill "$2"
    rm -r "$1"
    cp -r "$dir/$(with_role leader)/data" "$1"
}
take_from_other_cluster() {
    cluster kill "$2"
    "$binary" up -n 3 --port 0 --dir "$work/other" -o none 2>>"$work/err"
    "$binary" down --dir "$work/other" -o none 2>>"$work/err"
    rm -r "$1"
    mv "$work/other/$2/data" "$1"
}

# As people do it: in one directory, without names of servers. First n3 is replaced, then n1 and n2 are removed.
here() { (cd "$work/own" && "$binary" "$@" 2>>"$work/err"); }
nodes_here() { here node ls -o json | grep -o '"role":"\(leader\|follower\)"' | wc -l; }
starts_again() { here down -o none && here up -o none && [ "$(nodes_here)" = 3 ]; }
a_changed_cluster_starts_again() {
    local refused=no replaced=no removed=no line
    mkdir "$work/own"
    here up -n 3 --port 0 -o none
    here node add -o none
    here revive n4 -o none
    if here node replace n3 --with n4 -o none && starts_again; then replaced=yes; fi
    if ! here node remove n2 -o none && ! here node ls -o json | grep -q '"drain":"drained"'; then refused=yes; fi
    here up -n 5 -o none
    if here node remove n1 n2 -o none && starts_again; then removed=yes; fi
    here down --wipe -o none
    line="starts after a node was replaced=$replaced, and after two were removed=$removed; one too many is refused, and works on=$refused"
    if [ "$replaced$removed$refused" = yesyesyes ]; then ok "start again" "$line"; else bad "start again" "$line $(why)"; fi
}

verify() { # name of the check, then flags
    local name=$1 line status=0
    shift
    line=$("$binary" verify -o json "$@" 2>"$work/verify.err" | tail -n 1) || status=$?
    if [ "$status" = 0 ]; then ok "verify $name" "$line"; else bad "verify $name" "exit=$status $line $(tail -n 3 "$work/verify.err")"; fi
}

a_lone_node_becomes_three
a_node_that_drains_hands_over
a_changed_directory_is_refused "other cluster" take_from_other_cluster "belongs to"
a_changed_directory_is_refused wiped wipe "directory was wiped\|is an old copy\|another history"
a_changed_directory_is_refused "rolled back" roll_back "is an old copy\|another history"
a_changed_directory_is_refused "other node" take_from_other_node "belongs to"
"$binary" down --wipe --dir "$dir" -o none 2>/dev/null || true
a_changed_cluster_starts_again
verify growth --nodes 1 --grow-to 3 --for 15s --rate 300 --kill-every 0s
verify replacement --nodes 3 --for 25s --rate 300 --kill-every 0s --replace-every 10s
verify restarts --nodes 3 --for 20s --rate 300 --kill-every 0s --restart-rolling 5s
exit "$failed"
