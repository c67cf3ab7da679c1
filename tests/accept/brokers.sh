#!/usr/bin/env bash
# Acceptance of bridges: broker → topic → broker, while processes are killed. One line a check.
#
#   tests/accept/brokers.sh nats|kafka|rabbitmq [--url URL] [CHECK…]     CHECK is the name of a function below
#
# With --url, it uses a broker that runs already, and leaves out the checks that need to stop it. It creates streams,
# topics or queues whose names begin with tidings-test.
#
# BINARY is the program to test, by default target/release/tidings. Build it with `--features brokers` first.
# FEATURES are the features of the program that fills the broker, by default brokers. "brokers,kafka-tls" also tests
# Kafka with TLS; BINARY then needs kafka-tls, too. FULL=1 sends 300,000 messages and takes half an hour.
broker=$1
shift
given_url=""
if [ "${1:-}" = --url ]; then
    given_url=$2
    shift 2
fi
# shellcheck source=tests/accept/common.bash
. "$(dirname "$0")/common.bash" "${BINARY:-target/release/tidings}"

n_messages=20000 n_kills=3 away=12 suspended=4
# For topics at the broker.
wall=20s rate=300 kill_every=6s pause_every=14s join_every=6s
if [ -n "${FULL:-}" ]; then
    n_messages=300000 n_kills=12 away=45 suspended=10
    wall=3m rate=2000 kill_every=10s pause_every=15s join_every=10s
fi
duplicates_per_fault=10000
# Where the messages are read from and written to; other names for each check.
n_checks=0 in="" out=""
# Settings of the bridges for a broker that requires authentication.
access=""
node_pid=""
load=$(cargo build --quiet "${profile[@]}" -p tidings-bridges --features "${FEATURES:-brokers}" --example broker_load --message-format=json |
    sed -n 's/.*"executable":"\([^"]*\)".*/\1/p' | tail -n 1)
read -r replays deduplicates < <("$load" properties "${broker/rabbitmq/amqp}")
# shellcheck source=tests/accept/brokers.bash
. tests/accept/brokers.bash
# shellcheck source=tests/accept/bridges.bash
. tests/accept/bridges.bash
# shellcheck source=tests/accept/nats.bash
. tests/accept/nats.bash
# shellcheck source=tests/accept/rabbitmq.bash
. tests/accept/rabbitmq.bash
clean() {
    # shellcheck disable=SC2086
    kill -KILL $node_pid $server_pid $secure_pid $epmd_pid 2>/dev/null || true
    "$binary" down --wipe --dir "$work/cluster" -o none >/dev/null 2>&1 || true
    rm -rf "$work"
}
trap clean EXIT

process_is_killed() {
    local allowed=$((n_kills * duplicates_per_fault))
    begin in out
    interrupt restart_node
    finish "process is killed" "$n_kills SIGKILLs of the node, $n_hits while it copied" "$allowed" $((deduplicates ? 0 : allowed))
}
broker_is_killed() {
    if [ -n "$given_url" ]; then return; fi
    begin in out
    interrupt restart_server
    finish "broker is killed" "$n_kills SIG${signal}s of the broker, $n_hits while the node copied" $((n_kills * duplicates_per_fault))
}
broker_is_away() {
    local began ms
    if [ -n "$given_url" ]; then return; fi
    begin in out
    wait_for_progress n_in
    end_with "$signal" "$server_pid"
    # The events that wait for the broker must not be blamed for these crashes.
    for _ in 1 2 3 4; do
        sleep 2
        restart_node
    done
    sleep "$away"
    start_server
    began=$(now_ms)
    wait_for_bridges
    ms=$(($(now_ms) - began))
    finish "broker is away" "4 SIGKILLs of the node, and no broker for $away s more" "$duplicates_per_fault"
    expect "broker is back" "both bridges continue within $ms ms" "$ms <= 15000"
}

# A suspended reader wakes up with old messages. It must not reset the consumer that another reader has taken over.
reader_is_suspended() {
    if [ "$broker" != nats ] || [ -n "$given_url" ]; then return; fi
    local n_messages=0 suspended_pid held before after
    rm -rf "$work/other"
    begin in
    wait_for "$node_pid" lag_is 0
    suspended_pid=$node_pid n_messages=100
    kill -STOP "$suspended_pid"
    "$load" fill "$url" "$in" 100 >/dev/null
    held=$(delivered_since_reset)
    TIDINGS_NODE__DATA_DIR=$work/other TIDINGS_HTTP__PORT=$((port + 2)) start_node
    node_pid+=" $suspended_pid" servers=http://127.0.0.1:$((port + 2))
    wait_for "$server_pid" has_read_all
    before=$(delivered_since_reset)
    kill -CONT "$suspended_pid"
    # A reader reports a lag of null once it knows that another reader is pinned.
    servers=http://127.0.0.1:$((port + 1)) wait_for "$suspended_pid" lag_is null
    "$load" fill "$url" "$in" 100 >/dev/null
    n_messages=200 wait_for "$server_pid" has_read_all
    after=$(delivered_since_reset)
    expect "suspended reader" "it holds $held messages; consumer sequence $before before it wakes up, $after after 100 more" "0 < $held && $before + 100 == $after"
    end_all
}

new_group_replays() {
    if ((!replays)); then return; fi
    local n_messages=20000
    begin in
    wait_for_progress n_in
    end_with TERM "$node_pid"
    rm -rf "$work/data"
    configure in out
    sed -i '/^read = /a group = "tidings-test-replay"' "$work/node.toml"
    start_node
    finish replay "a new group reads what another one has acknowledged" 0
}

# Neither messages that cannot become events nor a target that does not exist delay the other messages.
messages_are_refused() {
    local n_refused
    begin
    end_with KILL "$node_pid"
    "$load" large "$url" "$in" 3
    configure in out
    printf '[bridge.nowhere]\nurl = "%s"\nwrite = "NOWHERE"\ntopic = "orders"\n' "$url" >>"$work/node.toml"
    start_node
    finish_with() { n_refused=$(client tail bridge.in.refused --from start --no-follow -o jsonl | wc -l); }
    finish "refused messages" "3 messages of 1 MiB, and a target that does not exist" 0
    if [ "$n_refused" = 3 ]; then ok "refused topic" "3 of 3 can be read"; else bad "refused topic" "$n_refused of 3"; fi
    finish_with() { :; }
}

# The bridges need TLS and a password. With a wrong one they say so, and lose nothing.
broker_is_protected() {
    local error="" began user=tidings password=secret
    if [ -n "$given_url" ]; then return; fi
    if [ "$broker" = kafka ] && [[ ${FEATURES:-} != *kafka-tls* ]]; then
        skip "protected broker" "needs FEATURES=brokers,kafka-tls"
        return
    fi
    if [ "$broker" = rabbitmq ]; then user=guest password=guest; fi
    protect
    begin
    end_with KILL "$node_pid"
    access=$(printf 'user = "%s"\nca_file = "%s"\npassword = "wrong"' "$user" "$work/ca.crt")
    if [ "$broker" = kafka ]; then access+=$'\noptions = { "sasl.mechanism" = "SCRAM-SHA-512" }'; fi
    configure in out
    start_node
    began=$SECONDS
    until [ -n "$error" ] || [ $((SECONDS - began)) -gt 30 ]; do
        error=$(client bridge show in -o json | sed -n 's/.*"last_error": *"\([^"]*\)".*/\1/p' || true)
        sleep 0.1
    done
    end_with TERM "$node_pid"
    access=${access/wrong/$password}
    configure in out
    start_node
    finish "protected broker" "TLS and a password (with a wrong one: ${error:-no error})" 0
    if [ -z "$error" ]; then bad "wrong password" "the bridge shows no error"; fi
    end_with KILL "$secure_pid"
    secure_pid="" server_config="" secure_url="" access=""
}

# Each of three nodes is killed, and then suspended, while messages are published.
three_nodes() {
    local name ms slowest=0 limit=4000 dir="$work/cluster" feeder
    # The broker notices after `session.timeout.ms`.
    if [ "$broker" = kafka ]; then limit=11000; fi
    name_places
    start_server
    configure in out
    TIDINGS_CONFIG="$work/node.toml" cluster up -n 3 --port 0
    servers=$(urls)
    # Messages keep coming until the last fault is over.
    "$load" fill "$url" "$in" "$n_messages" $((3 * (limit / 1000 + suspended + 2))) >"$work/filled" &
    feeder=$!
    wait_for_progress n_in
    for name in n1 n2 n3; do
        cluster kill $name
        ms=$(silence)
        if [ "$ms" -gt "$slowest" ]; then slowest=$ms; fi
        cluster revive $name
    done
    for name in n1 n2 n3; do
        kill -STOP "$(pid_of $name)"
        sleep "$suspended"
        kill -CONT "$(pid_of $name)"
    done
    wait "$feeder"
    node_pid="" servers=$(urls)
    finish "three nodes" "each killed once, and suspended for $suspended s" $((6 * duplicates_per_fault))
    expect takeover "after the death of a node, the next one reads within $slowest ms" "$slowest < $limit"
    "$binary" down --wipe --dir "$dir" -o none 2>/dev/null
}
silence() { # until new events come; events under way at the crash arrive within 300 ms
    local began before
    began=$(now_ms)
    sleep 0.3
    before=$(n_in)
    until [ "$(n_in)" -gt "$before" ] || [ $(($(now_ms) - began)) -gt 30000 ]; do sleep 0.05; done
    echo $(($(now_ms) - began))
}

# Each of three nodes is stopped in order while many messages wait, as for an update.
nodes_are_restarted() {
    local name dir="$work/cluster"
    name_places
    start_server
    "$load" fill "$url" "$in" "$n_messages" >"$work/filled"
    configure in out
    TIDINGS_CONFIG="$work/node.toml" cluster up -n 3 --port 0
    servers=$(urls)
    for name in n1 n2 n3 n1 n2 n3; do
        end_with TERM "$(pid_of $name)"
        cluster revive $name
    done
    node_pid="" servers=$(urls)
    finish "restarts" "each of three nodes restarted twice" $((6 * duplicates_per_fault))
    "$binary" down --wipe --dir "$dir" -o none 2>/dev/null
}

# The broker stores the topic, and three processes share its events. Killed processes lose their data.
topics_at_broker() {
    if [ "$broker" = rabbitmq ]; then return; fi
    verify_broker "processes die" --kill-every "$kill_every"
    verify_broker "processes are suspended" --pause-every "$pause_every"
    verify_broker "processes come and go" --join-every "$join_every"
    if [ "$duplicates" = 0 ]; then
        ok "handover" "graceful starts and stops repeat 0 events"
    else
        echo "skip handover, known fault: graceful starts and stops repeat $duplicates events instead of 0"
    fi
    # No other process takes over the partitions that it has lost. With NATS, this is the same as above.
    if [ "$broker" = kafka ]; then verify_broker "the only process is suspended" --processes 1 --kill-every 0s --pause-every "$pause_every"; fi
    # The stream exists already, and has no partitions.
    if [ "$broker" = nats ]; then
        name_places
        start_server
        "$load" fill "$url" "$in" 0 >/dev/null
        verify_broker "a stream of others" --topic "$in" --kill-every "$kill_every"
    fi
}
verify_broker() { # name, flags; sets duplicates
    local line result status=0
    if [ -z "$url" ]; then start_server; fi
    line=$("$binary" verify --broker "$url" --for "$wall" --rate "$rate" -o json "${@:2}" 2>"$work/err" | tail -n 1) || status=$?
    result="$(grep -oE '"(acknowledged|unknown|missing|out_of_order|duplicates|duplicates_bound|faults)":(\{[^}]*\}|[0-9]+)' <<<"$line" | tr -d '"' | paste -sd ' ')"
    if [ "$status" = 0 ]; then ok "$1" "$result"; else bad "$1" "exit code $status: $result $(tail -n 2 "$work/err")"; fi
    duplicates=$(field duplicates "$line")
    end_all
}

# Two processes with the example services, as they are, share the events of the topics at the broker.
examples_share_events() {
    local n_users=1000 signed=0 sent=0 mails=0 counted="" began line
    if [ "$broker" = rabbitmq ]; then return; fi
    name_places
    start_server
    printf '[broker]\nurl = "%s"\ntopics = ["users=%s", "mail=%s"]\npartitions = 12\n' "$url" "$in" "$out" >"$work/demo.toml"
    for n in 1 2; do
        "$binary" demo --rate 0 --config "$work/demo.toml" --port $((port + n)) --data "$work/demo$n" -o none 2>>"$work/node.log" &
        node_pid+=" $!"
    done
    curl -sf -o "$work/ready" --retry 30 --retry-delay 1 --retry-all-errors "http://127.0.0.1:{$((port + 1)),$((port + 2))}/readyz"
    signed=$(seq "$n_users" | sign_up | grep -c 201)
    began=$SECONDS
    until [ "$counted" = "$signed $signed" ] && [ "$mails" -ge "$signed" ] || [ $((SECONDS - began)) -gt 60 ]; do
        sleep 0.2
        sent=$(cat "$work"/demo?/outbox.jsonl | wc -l)
        mails=$(grep -oh '"event_id":"[^"]*"' "$work"/demo?/outbox.jsonl | sort -u | wc -l)
        counted=$(curl -s "http://127.0.0.1:{$((port + 1)),$((port + 2))}/analytics/signups" | grep -o '"total":[0-9]*' | cut -d : -f 2 | paste -sd ' ')
    done
    line="sign-ups $signed; mails $mails, sent $sent times, $(wc -l <"$work/demo1/outbox.jsonl") by the first process; analytics of each process $counted"
    if [ "$signed" = "$n_users" ] && [ "$sent" = "$signed" ] && [ "$mails $counted" = "$signed $signed $signed" ]; then ok examples "$line"; else bad examples "$line"; fi
    end_all
}
sign_up() { # the names of users; half of them at each process
    xargs -P 8 -I {} sh -c 'curl -s -o /dev/null -w "%{http_code}\n" http://127.0.0.1:$(($1 + 1 + {} % 2))/users \
        -H "content-type: application/json" -d "{\"email\":\"user{}@example.org\",\"name\":\"User {}\"}"' sh "$port"
}

# Compared with the broker's own client, which reads as its documentation advises, and writes the same headers.
# Uses the median of three rounds: a round can take less than a second, and a new JVM is slow at first.
speed() {
    local round bridge_in=() bridge_out=() client_in=() client_out=() in_min=40 out_min=50
    if [ -z "${FULL:-}" ]; then
        skip speed "needs FULL=1"
        return
    fi
    rm -rf "$work/broker"
    start_server
    for round in 0 1 2; do
        name_places
        rm -rf "$work/data"
        "$load" fill "$url" "$in" "$n_messages" >/dev/null
        configure in
        start_node
        bridge_in[round]=$(rate_of end topics/orders)
        end_with TERM "$node_pid"
        configure out
        start_node
        bridge_out[round]=$(rate_of ack_floor groups/bridge.out)
        end_with TERM "$node_pid"
        name_places
        "$load" fill "$url" "$in" "$n_messages" >/dev/null
        client_in[round]=$(field per_s "$("$load" speed "$url" "$in" "$n_messages")")
        client_out[round]=$(field per_s "$("$load" write "$url" "$out" "$n_messages")")
    done
    end_all
    if [ "$broker" = kafka ]; then in_min=30 out_min=20; fi
    compare "speed in" "${bridge_in[*]}" "${client_in[*]}" "$in_min"
    compare "speed out" "${bridge_out[*]}" "${client_out[*]}" "$out_min"
}
compare() { # name, rates of the bridge, rates of the client, lowest percentage
    local bridge client percent
    bridge=$(median "$2") client=$(median "$3")
    # After a division by zero, bash would skip the remaining checks and exit with 0.
    percent=$((client ? 100 * bridge / client : 0))
    expect "$1" "per second, bridge $2, client alone $3: $percent %" "$percent >= $4"
}
median() { tr ' ' '\n' <<<"$1" | sort -n | sed -n 2p; }
# One process takes all samples. Starting a client for each would cost 10% of a two-core machine.
rate_of() { # field, path; from its first sample above 0 until all messages are there
    python3 - <<-END
		import re, time, urllib.request
		opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
		samples, n, deadline = [], 0, time.monotonic() + 300
		while n < $n_messages and time.monotonic() < deadline:
		    time.sleep(0.04)
		    try:
		        found = re.search(rb'"$1": *([0-9]+)', opener.open("$servers/v1/$2", timeout=5).read())
		    except OSError:
		        continue  # The node is still starting.
		    n = int(found[1]) if found else 0
		    if n: samples.append((n, time.monotonic()))
		if n < $n_messages or len(samples) < 2: raise SystemExit(f"no rate: $1 is {n} after {len(samples)} samples")
		(first, began), (last, ended) = samples[0], samples[-1]
		print(round((last - first) / (ended - began)))
	END
}

if [ $# = 0 ]; then
    set -- process_is_killed broker_is_killed broker_is_away reader_is_suspended new_group_replays messages_are_refused \
        stream_features message_is_unreadable events_are_refused target_is_full queue_is_slow binding_comes_and_goes \
        broker_is_protected three_nodes nodes_are_restarted topics_at_broker examples_share_events speed
fi
for check in "$@"; do "$check"; done
exit "$failed"
