# shellcheck shell=bash
# The checks of brokers.sh that only apply to NATS: what streams can do, and their settings. To be sourced.

with_jetstream() { # runs the Python code on standard input, with the functions of jetstream.py
    PORT=$port PYTHONPATH=tests/accept python3 -B -c "from jetstream import *
$(cat)"
}
n_in_stream() { with_jetstream <<<"count('$1')"; }

stream_features() {
    if [ "$broker" != nats ] || [ -n "$given_url" ]; then return; fi
    equal_ids_are_kept_apart
    schedules_are_no_events
    topics_have_schedules_and_limits
    source_has_limits
    target_has_limits
    work_queue_is_emptied
}

# The server drops a message whose id it knows. That must only happen to repeats of the same event.
equal_ids_are_kept_apart() {
    local id=01900000-0000-7000-8000-000000000000
    begin_empty
    with_jetstream <<-END
		for name in ("in1", "in2", "uuid", "slash", "plain"): create(name)
		create("both", subjects=["left.>", "right.>"])
		for name in ("in1", "in2"): request(f"{name}.k", "{}", ["Nats-Msg-Id: 1"])
	END
    add_bridge uuid write uuid uuid
    add_bridge slash write slash slash
    add_bridge in1 read in1 plain
    add_bridge in2 read in2 plain
    add_bridge plain write plain plain
    add_bridge left write left both
    add_bridge right write right both
    start_ready_node
    publish uuid "$(with_source /orders $id)" "$(with_source /billing $id)" "$(with_source /orders $id)"
    publish slash "$(with_source /a b/c)" "$(with_source /a/b c)"
    publish both '"data":1'
    becomes "three events with one UUIDv7 are confirmed" 3 of_bridge uuid copied
    becomes "one UUIDv7 from two sources, and a repeat" 2 n_in_stream uuid
    becomes "slashes in source and id" 2 n_in_stream slash
    becomes "one id from two streams, without a source" 2 n_in_stream plain
    becomes "one event through two bridges into one stream" 2 n_in_stream both
    end_all
}
with_source() { printf '"id":"%s","key":"k","headers":[["source","%s"]],"data":1' "$2" "$1"; }

# A schedule tells the server to publish a message later. Only that message is an event.
schedules_are_no_events() {
    local at
    begin_empty
    at=$(date -u -d '+2 seconds' +%FT%TZ)
    with_jetstream <<-END
		create("once", allow_msg_schedules=True)
		create("often", allow_msg_schedules=True)
		create("queue", allow_msg_schedules=True, retention="workqueue")
		create("later", retention="interest")
		create("target")
		for name in ("once", "queue"): request(f"{name}.plan", "{}", ["Nats-Schedule: @at 2100-01-01T00:00:00Z", f"Nats-Schedule-Target: {name}.due"])
		request("once.soon", "{}", ["Nats-Schedule: @at $at", "Nats-Schedule-Target: once.due"])
		request("often.plan", "{}", ["Nats-Schedule: @every 1s", "Nats-Schedule-Target: often.due", "ce-id: tick"])
	END
    for name in once often queue later; do add_bridge $name read $name $name; done
    add_bridge target write target often
    start_ready_node
    becomes "only the firing of a schedule is an event" once.due keys_of once
    becomes "each firing has an id of its own" '[3-9]|[0-9]{2,}' n_in_stream target
    becomes "a work queue with schedules is refused" 'failing .*allow_msg_schedules.*' of_bridge queue state last_error
    becomes "its schedule stays" 1 n_in_stream queue
    becomes "a stream without schedules is read" running of_bridge later state
    with_jetstream <<-END
		create("later", "UPDATE", retention="interest", allow_msg_schedules=True, allow_rollup_hdrs=True)
		request("later.plan", "{}", ["Nats-Schedule: @at 2100-01-01T00:00:00Z", "Nats-Schedule-Target: later.due"])
	END
    becomes "schedules are allowed while it is read" 'failing .*allow_msg_schedules.*' of_bridge later state last_error
    becomes "that schedule stays, too" 1 n_in_stream later
    end_all
}
keys_of() { client tail "$1" --from start --no-follow -o jsonl | grep -o '"key":"[^"]*' | cut -d '"' -f 4 | paste -sd ' '; }

# The same for topics at the broker, where a schedule can be the first message of a partition.
topics_have_schedules_and_limits() {
    begin_empty
    with_jetstream <<-END
		create("users", allow_msg_schedules=True, consumer_limits={"max_ack_pending": 50, "inactive_threshold": 600 * 10**9})
		request("users.plan", "{}", ["Nats-Schedule: @at 2100-01-01T00:00:00Z", "Nats-Schedule-Target: users.due"])
	END
    printf '[broker]\nurl = "%s"\ntopics = ["users"]\n' "$url" >>"$work/node.toml"
    "$binary" demo --rate 0 --config "$work/node.toml" --port $((port + 1)) --data "$work/data" -o none 2>>"$work/node.log" &
    node_pid=$! servers=http://127.0.0.1:$((port + 1))
    wait_for "$node_pid" is_ready
    echo 0 | sign_up >/dev/null
    becomes "a topic with a schedule and consumer limits" 'running 1' of_bridge broker.users.notifications state copied
    becomes "its handlers get the event" '.*"total":1\b.*' curl -s "$servers/analytics/signups"
    becomes "its inactive threshold is reported" '.*inactive_threshold.*' of_bridge broker.users.notifications warnings
    end_all
}

# Streams and servers can limit consumers, and delete messages or positions.
source_has_limits() {
    local server_config=$work/limits.conf
    echo 'jetstream { limits { max_ack_pending: 200, max_request_batch: 100 } }' >"$server_config"
    begin_empty
    with_jetstream <<-END
		create("few", consumer_limits={"max_ack_pending": 10})
		create("all")
		create("brief", consumer_limits={"inactive_threshold": 2 * 10**9})
		create("short", max_msgs=3)
		for name in ("few", "all"):
		    for _ in range(300): request(f"{name}.k", "{}")
		for name in ("brief", "short"): request(f"{name}.k", "{}")
	END
    for name in few all brief short; do add_bridge $name read $name $name; done
    start_ready_node
    becomes "a stream limits unacknowledged messages" 'running 300' of_bridge few state copied
    becomes "a server limits them, and requests" 'running 300 \[\]' of_bridge all state copied warnings
    becomes "an inactive threshold is reported" '1 .*inactive_threshold.*' of_bridge brief copied warnings
    becomes "a stream with three messages is read" 1 of_bridge short copied
    for name in brief short; do client bridge pause $name -o none; done
    becomes "the server deletes the position" 0 with_jetstream <<<'print(request("$JS.API.STREAM.INFO.brief")["state"]["consumer_count"])'
    with_jetstream <<<'for _ in range(10): request("short.k", "{}")'
    for name in brief short; do client bridge resume $name -o none; done
    becomes "messages that are read again count as repeated" '2 1' of_bridge brief copied repeated
    becomes "messages that were deleted unread are reported" '4 .*deleted 7 messages.*' of_bridge short copied warnings
    becomes "status has the warnings" '.*inactive_threshold.*deleted 7 messages.*' client status -o json
    end_all
}

# Streams that repeat or lose their messages, and events that a stream or a server never takes.
target_has_limits() {
    local server_config=$work/limits.conf large
    cat >"$server_config" <<-END
		max_control_line: 512
		authorization { users: [
		    { user: all, password: all, permissions: { publish: { deny: "denied.secret" } } }
		    { user: writer, password: writer, permissions: { publish: "hidden.>" } }
		] }
		no_auth_user: all
	END
    large=\"$(head -c 5000 /dev/zero | tr '\0' a)\"
    begin_empty
    with_jetstream <<-END
		for name in ("plain", "line", "denied", "hidden"): create(name)
		create("sourced", sources=[{"name": "plain"}])
		create("unheard", retention="interest")
		create("silent", no_ack=True)
		create("small", max_bytes=2000)
		create("full", max_bytes=2000, discard="new")
		create("partly", subjects=["partly.*"])
	END
    for name in plain line denied sourced unheard silent partly; do add_bridge $name write $name $name; done
    add_bridge hidden write hidden hidden $'user = "writer"\npassword = "writer"'
    for name in small full; do add_bridge $name write $name large; done
    start_ready_node
    for name in sourced unheard silent hidden; do publish $name '"data":1'; done
    publish plain '"headers":[["a:b","c"]],"data":1'
    publish line "\"key\":\"${large:1:600}\",\"data\":1" '"key":"b","data":1'
    publish denied '"key":"secret","data":1' '"key":"open","data":1'
    publish large '"key":"k","data":1' "\"key\":\"k\",\"data\":$large" '"key":"k","data":1'
    publish partly '"key":"no.stream","data":1'
    becomes "a stream without a duplicate window is reported" '1 .*duplicate_window.*' of_bridge sourced copied warnings
    becomes "a stream that keeps nothing is reported" '1 .*no consumer.*' of_bridge unheard copied warnings
    becomes "a user who may only publish" '1 running .*cannot be checked.*' of_bridge hidden copied state warnings
    becomes "a usual stream has no warning" '1 \[\]' of_bridge plain copied warnings
    becomes "a header with a colon in its name arrives" '.*a%3Ab: c.*' with_jetstream <<<'import base64; print(base64.b64decode(request("$JS.API.STREAM.MSG.GET.plain", json.dumps({"seq": 1}))["message"]["hdrs"]))'
    becomes "a stream that confirms nothing is refused" 'failing .*no_ack.*' of_bridge silent state last_error
    for name in small full; do
        becomes "an event above max_bytes is a dead letter ($name)" '2 1 0' of_bridge $name copied refused lag
        becomes "the other events are in the stream ($name)" 2 n_in_stream $name
    done
    becomes "a key without a stream" failing of_bridge partly state
    publish partly '"key":"other","data":1'
    becomes "it is still failing after another key was copied" '1 failing' of_bridge partly copied state
    becomes "its metric says so" '.*tidings_bridge_up\{bridge="partly"\} 0.*' curl -s "$servers/metrics"
    becomes "a forbidden subject" '1 failing .*Permissions Violation.*' of_bridge denied copied state last_error
    becomes "a subject that is too long is a dead letter" '1 0' of_bridge line refused lag
    end_all
}

# A work queue must be empty once all is read, also of messages that cannot become events.
work_queue_is_emptied() {
    begin_empty
    with_jetstream <<-END
		create("queue", retention="workqueue", first_seq=5000)
		for headers in (["ce-id: "], ["no header"], ["ce-id: order 7", "ce-type: Order Placed"], ["Nats-Msg-Id: "]): request("queue.k", "{}", headers)
	END
    add_bridge queue read queue queue
    start_ready_node
    becomes "only the message with unreadable headers is refused" '3 1' of_bridge queue copied refused
    becomes "the work queue is empty" 0 n_in_stream queue
    becomes "status has the refused message" '.*bridge.queue.refused.*' client status -o json
    end_all
}
