# shellcheck shell=bash
# Runs a node with bridges for brokers.sh, and checks what they have copied. To be sourced.

start_node() {
    "$binary" serve --config "$work/node.toml" --quiet >>"$work/node.log" 2>&1 &
    node_pid=$! servers=http://127.0.0.1:$((port + 1))
}
end_with() { # signal, pid; a pid that is no child ends by itself
    if [ -z "$2" ]; then return; fi
    kill "-$1" "$2" 2>/dev/null || true
    while kill -0 "$2" 2>/dev/null; do
        wait "$2" 2>/dev/null || sleep 0.05
    done
}
name_places() {
    n_checks=$((n_checks + 1))
    in=tidings-test-$$-$n_checks-in out=tidings-test-$$-$n_checks-out
}
begin() { # the bridges to run; a new broker with its messages, and a new node that copies them
    rm -rf "$work/broker" "$work/data"
    if [ -z "$url" ]; then
        name_places
        start_server
    fi
    "$load" fill "$url" "$in" "$n_messages" >"$work/filled"
    configure "$@"
    start_node
}
configure() { # the bridges to run
    printf '[node]\ndata_dir = "%s"\n[http]\nport = %s\n' "$work/data" "$((port + 1))" >"$work/node.toml"
    local to=${secure_url:-$url}
    case $* in *in*) printf '[bridge.in]\nurl = "%s"\nread = "%s"\ntopic = "orders"\n%s\n' "$to" "$in" "$access" >>"$work/node.toml" ;; esac
    case $* in *out*) printf '[bridge.out]\nurl = "%s"\nwrite = "%s"\ntopic = "orders"\ncreate = true\n%s\n' "$to" "$out" "$access" >>"$work/node.toml" ;; esac
}
# Events in the topic, and the number of these events that the broker has confirmed.
n_in() { number_of end topic show orders; }
n_out() { number_of ack_floor group show bridge.out; }
has_read_all() { [ "$(n_in)" -ge "$n_messages" ]; }
lag_is() { client bridge show in -o json | grep -E "\"lag\": *$1\b" >/dev/null; }
number_of() { # field, command
    client "${@:2}" -o json | grep -o "\"$1\": *[0-9]*" | head -n 1 | grep -o '[0-9]*$' || echo 0
}

now_ms() { date +%s%3N; }
expect() { # name, line, arithmetic condition
    if (($3)); then ok "$1" "$2"; else bad "$1" "$2; expected $3"; fi
}

# Waits until a counter has grown or has reached all messages. Fails after a minute.
wait_for_progress() { # counter
    local began=$SECONDS before now
    until client status -o none || [ $((SECONDS - began)) -gt 60 ]; do sleep 0.02; done
    before=$("$1")
    while [ $((SECONDS - began)) -le 60 ]; do
        now=$("$1")
        if [ "$now" -gt "$before" ] || [ "$now" -ge "$n_messages" ]; then return; fi
        sleep 0.02
    done
    bad progress "$1 is stuck at $before: $(tail -n 3 "$work/node.log")"
}
wait_for_bridges() {
    wait_for_progress n_in
    if [ "$(n_out)" -lt "$(n_in)" ]; then wait_for_progress n_out; fi
}

# Waits until everything is copied, and checks the result at the broker.
finish() { # name, what happened, duplicates allowed in the topic, and at the target if that differs
    local changed=$SECONDS before=-1 now=0 result dead repeated line
    while [ $((SECONDS - changed)) -lt 120 ]; do
        now=$(n_out)
        if [ "$now" != "$before" ]; then
            changed=$SECONDS
        elif [ "$now" -ge "$n_messages" ] && [ "$now" = "$(n_in)" ] && is_caught_up; then
            break
        fi
        before=$now
        sleep 1
    done
    result=$("$load" check "$url" "$out" "$n_messages")
    finish_with
    dead=$(client dead ls bridge.out -o jsonl | wc -l)
    repeated=$(($(n_in) - n_messages))
    line="$2: $result, repeated in the topic $repeated, dead letters $dead"
    if grep -q '"missing":0,"out_of_order":0' <<<"$result" && [ "$dead" = 0 ]; then
        expect "$1" "$line" "$repeated <= $3 && $(field repeated "$result") <= ${4:-$3}"
    else
        bad "$1" "$line $(cat "$work"/node.log "$work"/cluster/n?/log.txt 2>/dev/null | tail -n 3 || true)"
    fi
    end_all
}
finish_with() { :; } # Further requests to the node, before it ends.
# Duplicates can fill the topic before the last messages are read.
is_caught_up() { lag_is 0 || [ $((SECONDS - changed)) -gt 15 ]; }
end_all() {
    local pid
    for pid in $node_pid; do end_with TERM "$pid"; done
    end_with KILL "$server_pid"
    url="" node_pid="" server_pid=""
}

# A fault proves little while the bridges are still connecting, so each fault waits until they copy again.
interrupt() { # function that causes the fault; sets n_hits
    n_hits=0
    for _ in $(seq "$n_kills"); do
        wait_for_progress n_in
        if [ "$(n_out)" -lt "$n_messages" ]; then n_hits=$((n_hits + 1)); fi
        "$1"
    done
    if [ -n "${FULL:-}" ] && [ "$n_hits" = 0 ]; then bad "$1" "everything was copied before the first fault"; fi
}
restart_node() {
    end_with KILL "$node_pid"
    start_node
}
restart_server() {
    end_with "$signal" "$server_pid"
    start_server
}

# For checks that have bridges of their own.
begin_empty() { # a new broker, and the configuration of a node without bridges
    rm -rf "$work/broker" "$work/data"
    start_server
    configure
}
add_bridge() { # name, read or write, place at the broker, topic, more settings
    printf '[bridge.%s]\nurl = "%s"\n%s = "%s"\ntopic = "%s"\n%s\n' "$1" "$url" "$2" "$3" "$4" "${5:-}" >>"$work/node.toml"
}
is_ready() { curl -sf -o /dev/null "$servers/readyz"; }
start_ready_node() {
    start_node
    wait_for "$node_pid" is_ready
}
publish() { printf '{"type":"a.v1",%s}\n' "${@:2}" | client publish "$1" --file - -o none; } # topic, the fields of each event
of_bridge() { # name, fields; prints their values
    client bridge show "$1" -o json | python3 -c 'import json, sys; print(*map(json.load(sys.stdin).get, sys.argv[1:]))' "${@:2}"
}
becomes() { # name, pattern, command; waits until all that the command prints matches. Each call gets the same input.
    local began=$SECONDS input="" found
    if [ "$3" = with_jetstream ] || [ "$3" = with_channel ]; then input=$(cat); fi
    until found=$("${@:3}" <<<"$input" 2>&1 || true) && [[ $found =~ ^($2)$ ]]; do
        if [ $((SECONDS - began)) -gt "${PATIENCE:-30}" ]; then
            bad "$1" "found ${found:0:300}; expected $2"
            return
        fi
        sleep 0.2
    done
    if [ "${#found}" -gt 100 ]; then found=$2; fi
    ok "$1" "$found"
}
