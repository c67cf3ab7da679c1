#!/usr/bin/env bash
# confluent-kafka 2.16.2 (librdkafka), Nisshi 0.8.1: a consumer skips the start of a topic that was created again.
#
# The consumer has read three records, and is paused. Its topic is deleted, created again, and gets five records. The
# client learns that the topic has a new id, but goes on at offset 3. It raises no error, not even with
# `auto.offset.reset=error`; only a debug line tells. Seen:
#
#   read: ['new-3', 'new-4']; errors: []; the client saw a new id: True
#
# Nisshi takes some minutes to build. NISSHI=PATH names a build of that version.
set -euo pipefail
work=$(mktemp -d) server=""
trap 'kill $server 2>/dev/null || true; rm -rf "$work"' EXIT
cd "$work"
python3 -m pip install --quiet --root-user-action=ignore --target py confluent-kafka==2.16.2
[ -n "${NISSHI:-}" ] ||
    cargo install --quiet --debug --root . --locked --ignore-rust-version nisshi@0.8.1 --no-default-features --features libsql
address=127.0.0.1:$(shuf -i 20000-32000 -n 1)
"${NISSHI:-bin/nisshi}" broker --storage-engine sqlite://kafka.db --listener-url "tcp://$address" \
    --advertised-listener-url "tcp://$address" >log 2>&1 &
server=$!

PYTHONPATH=py timeout 120 python3 - "$address" <<'END'
import io, logging, sys
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

servers = {"bootstrap.servers": sys.argv[1]}
admin = AdminClient(servers | {"log_level": 0})
lines, errors, logger = io.StringIO(), [], logging.Logger("client")
logger.addHandler(logging.StreamHandler(lines))

def create(prefix, count):
    admin.create_topics([NewTopic("orders", 1, 1)])["orders"].result()
    producer = Producer(servers)
    for number in range(count):
        producer.produce("orders", f"{prefix}-{number}")
        producer.flush()

def read_until(last):
    values = []
    while last not in values and not errors:
        if (record := consumer.poll(1)) is not None:
            errors.append(record.error()) if record.error() else values.append(record.value().decode())
    return values

create("old", 3)
settings = {"group.id": "shop", "auto.offset.reset": "error", "debug": "topic", "error_cb": errors.append}
consumer = Consumer(servers | settings, logger=logger)
consumer.assign([TopicPartition("orders", 0, 0)])
read_until("old-2")
consumer.pause(consumer.assignment())
consumer.poll(2)  # The last fetch ends.
lines.truncate(0)
admin.delete_topics(["orders"])["orders"].result()
create("new", 5)
consumer.list_topics("orders")
consumer.resume(consumer.assignment())
values, saw_id = read_until("new-4"), "changed id" in lines.getvalue()
print(f"read: {values}; errors: {errors}; the client saw a new id: {saw_id}")
assert (values, errors, saw_id) == (["new-3", "new-4"], [], True), "the behaviour has changed"
END
