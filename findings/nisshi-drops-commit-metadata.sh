#!/usr/bin/env bash
# Nisshi 0.8.1, confluent-kafka 2.16.2: a commit with metadata succeeds, but the metadata never comes back.
#
# Kafka's protocol lets a consumer store a text with each offset, and returns it with the offset. Seen:
#
#   error of the commit: None; fetched: offset 3, metadata None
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
import sys
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

servers = {"bootstrap.servers": sys.argv[1], "log_level": 0}
admin = AdminClient(servers)
admin.create_topics([NewTopic("orders", 1, 1)])["orders"].result()
consumer = Consumer(servers | {"group.id": "shop"})
[committed] = consumer.commit(offsets=[TopicPartition("orders", 0, 3, "snapshot-7")], asynchronous=False)
[fetched] = consumer.committed([TopicPartition("orders", 0)])
print(f"error of the commit: {committed.error}; fetched: offset {fetched.offset}, metadata {fetched.metadata}")
assert (committed.error, fetched.offset, fetched.metadata) == (None, 3, None), "the behaviour has changed"
END
