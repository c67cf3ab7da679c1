"""Changes and inspects a cluster of Kafka: `kafka_admin.py BROKERS ACTION [ARGUMENT]...` prints one JSON value."""

import json
import sys
import time

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    ConsumerGroupTopicPartitions,
    ElectionType,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    AdminClient,
    NewPartitions,
    NewTopic,
    OffsetSpec,
    ResourcePatternType,
    ResourceType,
)

PATIENCE = 60
CLIENT = {"bootstrap.servers": sys.argv[1], "log_level": 0, "allow.auto.create.topics": False}
admin = AdminClient(CLIENT)


def results(futures):
    return [future.result(PATIENCE) for future in futures.values()]


def pairs(settings):
    return dict(setting.split("=", 1) for setting in settings)


def partitions_of(topic):
    return admin.list_topics(topic, PATIENCE).topics[topic].partitions


def create(topic, n_partitions, brokers, *settings):
    """Each partition gets the same replicas, such as `1,2`, and the first of them leads."""
    replicas = [[int(broker) for broker in brokers.split(",")]] * int(n_partitions)
    results(admin.create_topics([NewTopic(topic, len(replicas), replica_assignment=replicas, config=pairs(settings))]))


def delete(topic):
    results(admin.delete_topics([topic]))


def topics():
    return sorted(admin.list_topics(timeout=PATIENCE).topics)


def grow(topic, n_partitions):
    results(admin.create_partitions([NewPartitions(topic, int(n_partitions))]))


def put(topic, partition, first, end, *settings):
    """Writes numbers. The setting `transaction` is `commit`, `abort`, or `open` until the next one aborts it."""
    options = pairs(settings)
    ending, key, padding = options.pop("transaction", None), options.pop("key", "k"), int(options.pop("padding", 200))
    if ending:
        options |= {"transactional.id": f"put-{topic}", "transaction.timeout.ms": 600_000}
    producer, errors = Producer(CLIENT | {"enable.idempotence": True} | options), []
    if ending:
        producer.init_transactions(PATIENCE)
        producer.begin_transaction()
    for number in range(int(first), int(end)):
        # A producer compresses only what gets smaller.
        value = json.dumps({"number": number, "harm": "none", "padding": "x" * padding})
        headers = {"ce_type": "order.placed.v1"}
        producer.produce(topic, value, key, int(partition), lambda error, _: errors.append(error), headers=headers)
    assert producer.flush(PATIENCE) == 0 and not any(errors), errors
    if ending == "commit":
        producer.commit_transaction(PATIENCE)
    elif ending == "abort":
        producer.abort_transaction(PATIENCE)


def records(topic):
    """The partition, the key and the value of all records."""
    consumer = Consumer(CLIENT | {"group.id": "tests", "enable.auto.commit": False, "enable.partition.eof": True})
    unread, found = set(partitions_of(topic)), []
    consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in unread])
    while unread:
        record = consumer.poll(PATIENCE)
        if record.error():
            unread.discard(record.partition())
        else:
            key = record.key() and record.key().decode()
            found.append({"partition": record.partition(), "key": key, "value": json.loads(record.value())})
    return found


def end(topic):
    return results(admin.list_offsets({TopicPartition(topic, 0): OffsetSpec.latest()}))[0].offset


def purge(topic, n_kept):
    """Deletes all but the last offsets of partition 0, as retention does."""
    results(admin.delete_records([TopicPartition(topic, 0, end(topic) - int(n_kept))]))


def lag(topic, group):
    """The lag in partition 0, as Kafka's tools show it."""
    (known,) = results(
        admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group, [TopicPartition(topic, 0)])])
    )
    return end(topic) - known.topic_partitions[0].offset


def members(group):
    (found,) = results(admin.describe_consumer_groups([group]))
    return {"protocol": found.type.name.lower(), "count": len(found.members)}


def in_sync(topic):
    partition = partitions_of(topic)[0]
    return sorted(partition.isrs) if partition.leader >= 0 else []


def elect(topic):
    """Lets a replica lead partition 0, although it is not in sync."""
    deadline = time.monotonic() + PATIENCE
    while not in_sync(topic):
        assert time.monotonic() < deadline, "no replica was elected"
        admin.elect_leaders(ElectionType.UNCLEAN, [TopicPartition(topic, 0)]).result(PATIENCE)
        time.sleep(0.5)


def allow(user, operation, kind, name):
    acl = AclBinding(
        ResourceType[kind.upper()],
        name,
        ResourcePatternType.LITERAL,
        f"User:{user}",
        "*",
        AclOperation[operation.upper()],
        AclPermissionType.ALLOW,
    )
    results(admin.create_acls([acl]))


ACTIONS = [create, delete, topics, grow, put, records, purge, lag, members, in_sync, elect, allow]
action = next(it for it in ACTIONS if it.__name__ == sys.argv[2])
print(json.dumps(action(*sys.argv[3:])))
