#!/usr/bin/env bash
# The checks that a release must pass at full length: one line a check, 30 minutes on a machine that does nothing else.
# The scripts in tests/accept are shorter, and CI runs them.
#
#   tests/release.sh BINARY [CHECK…]     CHECK is the name of a function below; all by default
#
# BINARY is a release build with `welcome` beside it.
# shellcheck source=tests/accept/common.bash
. "$(dirname "$0")/accept/common.bash" "$1"
shift

dir="$work/cluster"
clean() {
    "$binary" down --wipe --dir "$dir" -o none >/dev/null 2>&1 || true
    rm -rf "$work"
}
trap clean EXIT

now_ms() { date +%s%3N; }
down() { "$binary" down --wipe --dir "$dir" -o none 2>/dev/null; }
start() { # arguments of `up`
    cluster up -n 3 --port 0 "$@"
    servers=$(urls)
}
judge() { # name, "yes" or what is wrong, line
    if [ "$2" = yes ]; then ok "$1" "$3"; else bad "$1" "$2: $3 $(tail -n 3 "$work/err")"; fi
}

starts() {
    local began first again fine=slow
    began=$(now_ms)
    start
    first=$(($(now_ms) - began))
    "$binary" down --dir "$dir" -o none 2>/dev/null
    began=$(now_ms)
    start
    again=$(($(now_ms) - began))
    if [ "$first" -lt 5000 ] && [ "$again" -lt 3000 ]; then fine=yes; fi
    judge start "$fine" "three nodes are ready after $first ms, and on existing data after $again ms"
    down
}

idles() {
    local name fine=yes before=() after=() used=() ticks
    start
    sleep 30
    for name in n1 n2 n3; do before+=("$(cpu_ticks "$name")"); done
    sleep 60
    for name in n1 n2 n3; do after+=("$(cpu_ticks "$name")"); done
    for name in 0 1 2; do
        ticks=$((after[name] - before[name]))
        used+=("$(awk "BEGIN { printf \"%.2f\", $ticks / 60 * 100 / $(getconf CLK_TCK) }")")
        if [ "$ticks" -ge $((60 * $(getconf CLK_TCK) / 100)) ]; then fine="over the aim"; fi
    done
    judge idle "$fine" "CPU of each idle node in 60 s: ${used[*]} % of a core; aim: less than 1 %"
    down
}
cpu_ticks() { awk '{ print $14 + $15 }' "/proc/$(pid_of "$1")/stat"; }

own_services() {
    local greeted=0 fine=no began=$SECONDS user=7d444840-9dc0-11d1-b245-5ffdce74fad2
    start -- "$(dirname "$binary")/welcome"
    client publish users "{\"user_id\":\"$user\",\"email\":\"ada@example.org\"}" --type user.signed_up.v1 --key $user -o none
    until [ "$greeted" -gt 0 ] || [ $((SECONDS - began)) -gt 10 ]; do
        greeted=$(cat "$dir"/n?/log.txt | grep -c "welcome ada@example.org" || true)
    done
    if [ "$greeted" = 1 ]; then fine=yes; fi
    judge "own services" "$fine" "on three nodes, the new user was welcomed $greeted times"
    down
}

demo() {
    local line status=0
    line=$("$binary" demo --nodes 3 --port 0 --for 60s --kill-every 10s --data "$work/demo" -o json 2>"$work/err" | tail -n 1) || status=$?
    judge_demo "$status" "$line" "$(tail -n 3 "$work/err")"
}

# Runs `tidings verify`. The limits that follow the first two arguments hold for fields of its result.
verify() { # name, flags, then FIELD MAX…
    local name=$1 flags=$2 line status=0 fine=yes
    shift 2
    # shellcheck disable=SC2086
    line=$("$binary" verify $flags -o json 2>"$work/err" | tail -n 1) || status=$?
    if [ "$status" != 0 ]; then fine="exit code $status"; fi
    while [ $# -gt 0 ]; do
        if [ "$(field "$1" "$line")" -gt "$2" ]; then fine="$1 exceeds $2"; fi
        shift 2
    done
    judge "$name" "$fine" "$flags: $(grep -oE '"(acknowledged|refused|unknown|missing|out_of_order|duplicates|faults|outages|violations|inconclusive)":(\{[^}]*\}|\[[^]]*\]|[0-9]+)' <<<"$line" | tr -d '"' | paste -sd ' ')"
}
leaders_die() {
    verify "leaders die" "--nodes 3 --rate 1000 --keys 200 --for 300s --kill-every 15s --kill leader" \
        publish_p50_ms 1200 publish_max_ms 2000 delivery_p50_ms 2000 delivery_max_ms 3000
}
leaders_die_often() { verify "leaders die often" "--nodes 3 --rate 1000 --for 120s --kill-every 2s --kill leader"; }
# Only the requests that a follower was serving have no answer.
followers_die() {
    verify "followers die" "--nodes 3 --rate 1000 --for 60s --kill-every 5s --kill follower" refused 0 publish_max_ms 500
}
nodes_are_suspended() { verify "nodes are suspended" "--nodes 3 --rate 1000 --for 120s --pause-every 7s --kill-every 0s"; }
all_nodes_die() { verify "all nodes die" "--nodes 3 --rate 500 --for 130s --kill-all-every 6s --kill-every 0s"; }
grows() { verify growth "--nodes 1 --grow-to 3 --rate 1000 --for 120s" duplicates 0; }
restarts() { verify "rolling restarts" "--nodes 3 --rate 1000 --for 120s --restart-rolling 10s" duplicates 0; }
nodes_are_replaced() { verify "nodes are replaced" "--nodes 3 --rate 5000 --for 120s --replace-every 30s"; }
replaced_and_suspended() { verify "replaced and suspended" "--nodes 3 --rate 300 --for 100s --replace-every 20s --pause-every 9s"; }

# A leader that was suspended must not answer as if it still led, however long it took.
a_leader_is_suspended() {
    local n=0 ms old until name events fine=yes stored="$work/stored" read=()
    start
    client topic create t -o none
    for ms in 300 2000 30000; do
        old=$(leader) until=$(($(now_ms) + ms))
        kill -STOP "$(pid_of "$old")"
        while [ "$(now_ms)" -lt "$until" ]; do publish_next; done
        kill -CONT "$(pid_of "$old")"
        for _ in $(seq 20); do publish_next; done
    done
    for name in n1 n2 n3; do
        events=$(servers=$(ps_of $name | grep -o 'http://[^"]*') && client tail t --from start --no-follow -o jsonl | grep -o '"n":[0-9]*' | cut -d : -f 2)
        if [ "$events" != "$(sort -nu <<<"$events")" ]; then fine="out of order or twice on $name"; fi
        read+=("$(comm -23 <(sort "$stored") <(sort <<<"$events") | wc -l)")
    done
    if [ "${read[*]}" != "0 0 0" ]; then fine="events are missing"; fi
    judge "a leader is suspended" "$fine" "for 0.3, 2 and 30 s: $(wc -l <"$stored") events acknowledged, of which each node misses ${read[*]}"
    down
}
publish_next() {
    n=$((n + 1))
    if client publish t "{\"n\":$n}" --type a.v1 -o none; then echo $n >>"$stored"; fi
}

# 2 GiB were published, 1 GiB is retained, and 5,000 events a second are added while a node joins.
a_node_joins_a_large_log() {
    local new began took joined=no publisher
    local -x TIDINGS_RETENTION__BYTES=1GiB
    start
    client topic create t -o none
    publish_mb 2200
    new=$(add_node)
    while sleep 1; do
        for _ in $(seq 5000); do echo '{"type":"a.v1","data":{}}'; done | client publish t --file - -o none || true
    done &
    publisher=$!
    began=$(now_ms)
    cluster revive "$new"
    if client node replace n3 --with "$new" -o none --timeout 60s; then joined=yes; fi
    took=$(($(now_ms) - began))
    kill $publisher
    judge "large log" "$joined" "with a log of $(du -sm "$dir/n1/data" | cut -f 1) MiB and 5,000 events/s, a new node is a voter after $took ms"
    down
}

if [ $# = 0 ]; then
    set -- starts idles own_services demo leaders_die leaders_die_often followers_die nodes_are_suspended all_nodes_die grows restarts \
        nodes_are_replaced replaced_and_suspended a_leader_is_suspended a_node_joins_a_large_log
fi
for check in "$@"; do "$check"; done
exit "$failed"
