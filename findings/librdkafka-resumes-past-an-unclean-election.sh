#!/usr/bin/env bash
# confluent-kafka 2.16.2 (librdkafka), Apache Kafka 4.4.0: a consumer skips new records after an unclean election.
#
# A group commits offset 5 with its leader epoch. Kafka then loses the offsets from 2 on, and gives them to new records.
# The epoch is committed so that a consumer can notice that (KIP-320). But a new member starts at offset 5 without a
# check, and raises no error. It checks only if the application seeks to the same committed position. Seen:
#
#   after a start: ['new-5', 'new-6']; after a seek: ['new-2', 'new-3', 'new-4', 'new-5', 'new-6']
#
# It needs Java 17 and Maven, with which tests/kafka/kafka.py fetches the version of Kafka in tests/kafka/kafka.xml.
set -euo pipefail
kafka=$(realpath "$(dirname "$0")/../tests/kafka/kafka.py")
work=$(mktemp -d)
trap 'python3 "$kafka" down "$work/cluster"; rm -rf "$work"' EXIT
cd "$work"
python3 -m pip install --quiet --root-user-action=ignore --target py confluent-kafka==2.16.2
python3 "$kafka" up cluster --brokers 3 --separate-controller >/dev/null

PYTHONPATH=py timeout 400 python3 - "$kafka" "$(cat cluster/bootstrap)" <<'END'
import subprocess, sys, time
from confluent_kafka import Consumer, ElectionType, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

servers = {"bootstrap.servers": sys.argv[2], "log_level": 0}
admin = AdminClient(servers)

def control(action, broker):
    subprocess.run([sys.executable, sys.argv[1], action, "cluster", str(broker)], check=True)

def write(prefix, offsets):
    producer = Producer(servers)
    for offset in offsets:
        producer.produce("orders", f"{prefix}-{offset}")
    producer.flush()

def join():
    consumer = Consumer(servers | {"group.id": "shop", "auto.offset.reset": "earliest", "enable.auto.commit": False})
    consumer.subscribe(["orders"])
    return consumer

def read_until(consumer, last):
    values = []
    while last not in values:
        if (record := consumer.poll(1)) is not None:
            assert not record.error(), record.error()
            values.append(record.value().decode())
    return values

topic = NewTopic("orders", 1, replica_assignment=[[1, 2]], config={"min.insync.replicas": "1"})
admin.create_topics([topic])["orders"].result()
write("old", range(2))
control("stop", 2)
write("old", range(2, 5))
consumer = join()
read_until(consumer, "old-4")
consumer.commit(asynchronous=False)
consumer.close()
control("stop", 1)
control("start", 2)
while admin.list_topics("orders").topics["orders"].partitions[0].leader != 2:
    admin.elect_leaders(ElectionType.UNCLEAN, [TopicPartition("orders", 0)]).result()
    time.sleep(1)
write("new", range(2, 7))

consumer = join()
started = read_until(consumer, "new-6")
(committed,) = consumer.committed([TopicPartition("orders", 0)])
assert (committed.offset, committed.leader_epoch is None) == (5, False), committed
consumer.seek(committed)
sought = read_until(consumer, "new-6")
print(f"after a start: {started}; after a seek: {sought}")
assert (started[0], sought[0]) == ("new-5", "new-2"), "the behaviour has changed"
END
