# shellcheck shell=bash
# The checks of brokers.sh that only apply to RabbitMQ. To be sourced.

# RabbitMQ's client ends the connection if a text is not UTF-8. The queue drops a message that returned 20 times, and
# only that message.
message_is_unreadable() {
    if [ "$broker" != rabbitmq ]; then return; fi
    rm -rf "$work/broker" "$work/data"
    name_places
    start_server
    "$load" fill "$url" "$in" 0 >/dev/null
    with_channel <<-END
		channel.confirm_delivery()
		channel.basic_publish("$in", "", b"", pika.BasicProperties(content_type=b"\xff"))
	END
    "$load" fill "$url" "$in" "$n_messages" >"$work/filled"
    configure in out
    start_node
    finish "unreadable message" "the first message has a text that is not UTF-8" "$duplicates_per_fault"
}

# RabbitMQ returns messages that no queue is bound for, and rejects messages for a full queue. Neither kind is stored.
target_is_full() {
    if [ "$broker" != rabbitmq ]; then return; fi
    local n_messages=20000 copied has_error
    begin
    with_channel <<-END
		channel.exchange_declare("$out", "topic", durable=True)
		channel.queue_declare("$out-full", durable=True, arguments={"x-max-length": 0, "x-overflow": "reject-publish"})
		for key in range(0, 500, 2): channel.queue_bind("$out-full", "$out", f"k{key}")
	END
    configure in out
    restart_node
    wait_for_progress n_in
    sleep 5
    copied=$(number_of copied bridge show out)
    has_error=$(client bridge show out -o json | grep -c '"last_error": *"' || true)
    expect "target is full" "$copied events count as copied while the broker stores none" "$copied == 0 && $has_error"
    end_all
}

# A queue that recovers answers only after the bridge has given up. That subscription must not stay the active
# subscription.
queue_is_slow() {
    if [ "$broker" != rabbitmq ] || [ -n "$given_url" ]; then return; fi
    local n_messages=20000
    begin
    at_rabbitmq "sys:suspend('%2F_$in')."
    configure in out
    restart_node
    sleep 12
    at_rabbitmq "sys:resume('%2F_$in')."
    wait_for_progress n_in
    finish "slow queue" "the queue does not answer for 12 s" "$duplicates_per_fault"
}

# A queue is bound in the middle of a batch. Later events of a key must not overtake the events that were returned.
binding_comes_and_goes() {
    if [ "$broker" != rabbitmq ]; then return; fi
    local n_messages=20000 has_error
    begin in
    wait_for "$node_pid" has_read_all
    "$load" fill "$url" "$out" 0 >/dev/null
    with_channel <<<"channel.queue_unbind('$out', '$out', '#')"
    configure in out
    restart_node
    with_channel <<-END
		for _ in range(2000):
		    if channel.queue_declare("$out", passive=True).method.message_count > $n_messages / 4: break
		    channel.queue_unbind("$out", "$out", "#")
		    channel.queue_bind("$out", "$out", "#")
	END
    has_error=$(client bridge show out -o json | grep -c 'no queue takes it' || true)
    if ((!has_error)); then bad "changing binding" "the broker returned no message"; fi
    finish "changing binding" "the target's queue is unbound and bound repeatedly" "$duplicates_per_fault"
}

# RabbitMQ closes the channel for a message that it will never take. Only that event may become a dead letter.
events_are_refused() {
    if [ "$broker" != rabbitmq ] || [ -n "$given_url" ]; then return; fi
    local server_config=$work/limits.conf large
    printf 'max_message_size = 65536\nframe_max = 8192\n' >"$server_config"
    large=$(head -c 100000 /dev/zero | tr '\0' a)
    begin_empty
    # As after a crash between the creation of an exchange and its binding, and as an operator would bind a queue.
    with_channel <<-END
		for name in ("unbound", "chosen"): channel.exchange_declare(name, "topic", durable=True)
		channel.queue_declare("unbound", durable=True, arguments={"x-queue-type": "quorum", "x-single-active-consumer": True, "x-delivery-limit": 2**31 - 1})
		for name in ("chosen", "ids", "ids-out"): channel.queue_declare(name, durable=True)
		channel.queue_bind("chosen", "chosen", "wanted")
		for id in ("", "order 7"): channel.basic_publish("", "ids", b"{}", pika.BasicProperties(message_id=id))
	END
    for name in large headers copy unbound chosen; do add_bridge $name write $name $name 'create = true'; done
    add_bridge back read copy back 'create = true'
    add_bridge ids read ids ids
    add_bridge ids-out write ids-out ids 'create = true'
    start_ready_node
    publish large "\"key\":\"k\",\"data\":\"$large\"" '"key":"k","data":1' "\"key\":\"b\",\"data\":\"$large\"" '"key":"c","data":1'
    publish headers "\"key\":\"k\",\"headers\":[[\"A\",\"${large:0:10000}\"]],\"data\":1" "\"key\":\"k\",\"headers\":[[\"${large:0:300}\",\"a\"]],\"data\":1" '"key":"k","data":1'
    publish copy '"key":"k","headers":[["CC","boss@example.com"],["BCC","audit@example.com"]],"data":1'
    publish unbound '"data":1'
    publish chosen '"key":"other","data":1'
    becomes "messages above max_message_size are dead letters" '2 2 0 running .*larger than.*' of_bridge large copied refused lag state last_error
    becomes "headers that do not fit are dead letters" '1 2 0' of_bridge headers copied refused lag
    becomes "CC and BCC survive" '.*\["BCC","audit@example.com"\],\["CC","boss@example.com"\].*' client tail back --from start --no-follow -o jsonl
    becomes "an interrupted creation is finished" 1 of_bridge unbound copied
    becomes "the bindings of an operator stay" '0 failing .*NO_ROUTE' of_bridge chosen copied state last_error
    becomes "an empty id, and one with a space" 2 of_bridge ids-out copied
    becomes "the id with a space is restored" '.*order 7.*' with_channel <<<'print([channel.basic_get("ids-out")[1].message_id for _ in range(2)])'
    end_all
}
