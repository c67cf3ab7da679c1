"""Checks docs/recipes/frameworks.md against real frameworks and brokers.

Run `.ci/full frameworks`, or `pytest tests/frameworks` with TIDINGS_BIN set to a build with brokers.
"""

import json
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from framework_apps import (
    HERE,
    KAFKA,
    celery,
    faststream,
    nestjs,
    run,
    spring,
    spring_amqp,
    watermill,
)
from framework_harness import PAGE, SETTINGS, Harness, blocks, get, wait_until
from framework_rabbitmq import start_rabbitmq

ORDER = {"customer": "ada"}
[INT64] = [it["key_format"] for it in SETTINGS if "key_format" in it]

kafka_and_nats = pytest.mark.parametrize("broker", ["kafka", "nats"])
all_brokers = pytest.mark.parametrize("broker", ["kafka", "nats", "rabbitmq"])


@pytest.fixture(scope="session")
def kafka(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    folder = tmp_path_factory.mktemp("kafka")
    try:
        yield "kafka://" + run(KAFKA, "up", folder, "num.partitions=3")
    finally:
        run(KAFKA, "down", folder)


@pytest.fixture(scope="session")
def rabbitmq(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with ExitStack() as cleanup:
        yield start_rabbitmq(tmp_path_factory.mktemp("rabbitmq"), cleanup)


@pytest.fixture
def harness(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Harness]:
    with ExitStack() as cleanup:
        yield Harness(tmp_path, cleanup, request.getfixturevalue)


@pytest.mark.parametrize(
    ("name", "version", "manifest", "pin"),
    [
        ("Spring Kafka", "4.2.1", "spring/spring.xml", "<version>{}<"),
        ("Spring AMQP", "4.2.0", "spring-amqp/spring-amqp.xml", "<version>{}<"),
        ("NestJS", "12.6.3", "nestjs/package.json", 'microservices": "{}"'),
        ("Watermill", "1.5.3", "watermill/go.mod", "/watermill v{}\n"),
        ("sarama", "1.62.0", "watermill/go.mod", "/sarama v{}\n"),
        ("watermill-amqp", "3.0.2", "watermill/go.mod", "/watermill-amqp/v3 v{}\n"),
        ("Celery", "5.7.0", "../../.ci/install-tools", "celery=={} "),
        ("FastStream", "0.7.8", "faststream/requirements.txt", "faststream[kafka,nats]=={}\n"),
    ],
)
def test_the_page_names_the_pinned_version(
    name: str, version: str, manifest: str, pin: str
) -> None:
    assert f"{name} {version}" in PAGE
    assert pin.format(version) in (HERE / manifest).read_text()


def test_the_applications_contain_the_code_on_the_page() -> None:
    for language, files in [("go", "*/main.go"), ("java", "*/Shop.java"), ("text", "*/shop.py")]:
        sources = " ".join(" ".join(path.read_text().split()) for path in HERE.glob(files))
        assert blocks(language)
        for block in blocks(language):
            assert " ".join(block.split()) in sources


class TestSpringKafka_4_2_1:
    types = pytest.mark.parametrize(
        ("event_type", "properties"),
        [("shop.OrderPlaced.v1", []), ("order.placed.v1", blocks("properties"))],
        ids=["class name", "type mapping"],
    )

    @types
    def test_sends(self, harness: Harness, event_type: str, properties: list[str]) -> None:
        harness.bridge("from-spring")
        harness.send(spring(), *properties)
        [event] = harness.events(1)
        assert (event["type"], event["key"]) == (event_type, "ada")

    @types
    def test_receives(self, harness: Harness, event_type: str, properties: list[str]) -> None:
        harness.bridge("to-spring")
        harness.publish(event_type)
        assert harness.receive(spring(), *properties).first(1) == [ORDER | {"key": "ada"}]

    def test_throws_without_type_to(self, harness: Harness) -> None:
        harness.bridge("to-spring", type_to="")
        harness.publish("shop.OrderPlaced.v1")
        assert "No type information in headers" in harness.receive(spring()).first(1)[0]["error"]

    @pytest.mark.parametrize(
        ("key_type", "key_format", "key"),
        [("Long", "text", "0000000000000010"), ("Long", INT64, "16"), ("Integer", "int32", "16")],
    )
    def test_sends_integer_keys(
        self, harness: Harness, key_type: str, key_format: str, key: str
    ) -> None:
        harness.bridge("from-spring", key_format=key_format)
        harness.send(spring(), f"key.type={key_type}")
        assert harness.events(1)[0]["key"] == key

    def test_a_key_of_the_wrong_length_is_set_aside(self, harness: Harness) -> None:
        harness.bridge("from-spring", key_format=INT64)
        harness.send(spring(), "key.type=Integer")
        assert "key_format is int64, but the key has 4 bytes" in harness.rejection()

    @pytest.mark.parametrize(("key_type", "key_format"), [("Long", INT64), ("Integer", "int32")])
    def test_receives_only_integer_keys(
        self, harness: Harness, key_type: str, key_format: str
    ) -> None:
        harness.bridge("to-spring", key_format=key_format)
        harness.publish("shop.OrderPlaced.v1", "ada")
        harness.publish("shop.OrderPlaced.v1", "16")
        assert harness.receive(spring(), f"key.type={key_type}").first(1)[0]["key"] == 16
        wait_until(
            lambda: "key_format" in harness.cli("dead", "ls", "bridge.to-spring"), "a dead letter"
        )

    def test_a_big_decimal_keeps_every_digit(self, harness: Harness) -> None:
        harness.bridge("from-spring")
        harness.send(spring())
        sent = harness.events(1)[0]["data"]
        [handled] = harness.python_handler("shop.OrderPlaced.v1").first(1)
        assert isinstance(sent["price"], float)
        assert handled["price"] == sent["tax"] == "1.123456789012345678"


class TestSpringAMQP_4_2_0:
    @pytest.mark.parametrize("options", ["", "gzip", "batch", "batch gzip"])
    def test_sends_to_rabbitmq(self, harness: Harness, options: str) -> None:
        harness.bridge("from-spring-amqp")
        harness.send(spring_amqp(), *options.split(), to="shop")
        events = [(it["type"], it["key"], it["data"]) for it in harness.events(3)]
        keys = ["ada", "bob", "zoë"]
        assert events == [("order.placed.v1", key, {"customer": key}) for key in keys]

    def test_receives_only_its_types_from_rabbitmq(self, harness: Harness) -> None:
        harness.bridge("to-spring-amqp")
        service = harness.receive(spring_amqp())
        service.first(1)
        harness.cli("publish", harness.topic, "{}", "--type=order.viewed.v1", "--key=ada")
        harness.publish("order.placed.v1")
        assert service.first(2) == ["subscribed", ORDER]


class TestNestJS_12_6_3:
    @all_brokers
    def test_sends(self, harness: Harness, broker: str) -> None:
        harness.bridge(f"from-nestjs-{broker}")
        harness.send(nestjs(), to="order.placed" if broker == "nats" else "")
        [event] = harness.events(1)
        assert (event["type"], event["key"], event["data"]) == ("order.placed.v1", "ada", ORDER)

    def test_receives_from_kafka(self, harness: Harness) -> None:
        harness.bridge("to-nestjs-kafka")
        harness.publish("order.placed.v1")
        harness.wait_until_copied(1)
        assert harness.receive(nestjs()).first(1) == [ORDER]

    def test_receives_from_nats_only_while_it_runs(self, harness: Harness) -> None:
        harness.bridge("to-nestjs-nats")
        harness.publish("order.placed.v1", "early")
        harness.wait_until_copied(1)
        service = harness.receive(nestjs())
        service.first(1)
        harness.publish("order.placed.v1")
        assert service.first(2) == ["subscribed", ORDER]

    def test_a_data_field_survives_nats(self, harness: Harness) -> None:
        harness.bridge("to-nestjs-nats")
        service = harness.receive(nestjs())
        service.first(1)
        harness.publish("order.placed.v1", data="gift")
        assert service.first(2) == ["subscribed", ORDER | {"data": "gift"}]

    def test_needs_no_assert_to_send_to_rabbitmq(self, harness: Harness) -> None:
        harness.bridge("from-nestjs-rabbitmq")
        assert "inequivalent arg" in harness.send_error(nestjs())

    def test_receives_from_rabbitmq_once_it_has_declared_its_queue(self, harness: Harness) -> None:
        harness.bridge("to-nestjs-rabbitmq")
        harness.publish("order.placed.v1", data="gift")
        wait_until(lambda: harness.status()["state"] == "failing", "the missing queue")
        assert harness.receive(nestjs()).first(1) == [ORDER | {"data": "gift"}]

    def test_requests_still_reach_their_service(self, harness: Harness) -> None:
        harness.bridge("from-nestjs-nats")
        harness.receive(nestjs()).first(1)
        reply = harness.send(nestjs(), command="request", to="order.price")
        assert json.loads(reply) == {"cents": 950}
        harness.send(nestjs(), to="order.placed")
        assert harness.events(1)[0]["type"] == "order.placed.v1"

    def test_without_subjects_the_stream_answers_requests(self, harness: Harness) -> None:
        harness.bridge("from-nestjs-nats", subjects=[])
        reply = harness.send(nestjs(), command="request", to="order.price")
        assert json.loads(reply) == {"stream": "order", "seq": 1}
        harness.node.stop()
        harness.bridge("from-nestjs-nats")
        warning = "captures order.> instead of order.placed"
        wait_until(lambda: warning in str(harness.status()), "the warning")


class TestWatermill_1_5_3:
    @all_brokers
    def test_sends_and_is_deduplicated(self, harness: Harness, broker: str) -> None:
        harness.bridge(f"from-watermill-{broker}")
        harness.send(watermill())
        # Both orders have the same UUID, so the later one's ID gets a suffix.
        events = sorted((it["key"], it["type"], it["id"].split("~")[0]) for it in harness.events(2))
        assert events == [(key, "main.OrderPlaced.v1", "uuid-1") for key in ["ada", "bob"]]
        wait_until(lambda: harness.status().get("repeated"), "the duplicate")

    @all_brokers
    def test_receives(self, harness: Harness, broker: str) -> None:
        harness.bridge(f"to-watermill-{broker}")
        harness.publish("main.OrderPlaced.v1")
        # On RabbitMQ, the bridge waits for the subscriber's queue.
        if broker != "rabbitmq":
            harness.wait_until_copied(1)
        [order] = harness.receive(watermill()).first(1)
        assert (order["customer"], order["uuid"]) == ("ada", "order-ada")

    def test_a_nil_slice_needs_omitempty(self, harness: Harness) -> None:
        harness.bridge("from-watermill-nats")
        harness.send(watermill())
        assert harness.python_handler("main.OrderPlaced.v1").first(1)[0]["tags"] == []
        # A service may handle its first events before it has registered its schemas.
        schemas = f"{harness.url}/v1/topics/orders/schemas"
        wait_until(lambda: "main.OrderPlaced.v1" in get(schemas), "the schema")
        harness.send(watermill(), command="send-null")
        reason = harness.rejection()
        assert "#/data/tags is null" in reason
        assert "omitempty" in reason

    @pytest.mark.parametrize(
        ("command", "agrees"), [("send-keys", False), ("send-keys-murmur2", True)]
    )
    def test_sarama_1_62_0_needs_murmur2(
        self, harness: Harness, command: str, agrees: bool
    ) -> None:
        harness.bridge("to-watermill-kafka")
        for customer in range(20):
            harness.publish("main.OrderPlaced.v1", str(customer))
        harness.wait_until_copied(20)
        harness.send(watermill(), command=command)
        orders = harness.receive(watermill()).first(40)
        placements = {(it["customer"], it["partition"]) for it in orders}
        assert (len(placements) == 20) == agrees


class TestCelery_5_7_0:
    def test_sends_to_rabbitmq(self, harness: Harness) -> None:
        harness.bridge("from-celery")
        task_id = harness.send(celery())
        [event] = harness.events(1)
        assert (event["type"], event["key"], event["data"]) == ("order.placed.v1", "ada", ORDER)
        assert event["id"] == task_id

    def test_needs_no_declare_to_send_to_rabbitmq(self, harness: Harness) -> None:
        harness.bridge("from-celery")
        assert "inequivalent arg" in harness.send_error(celery())


@kafka_and_nats
class TestFastStream_0_7_8:
    def test_sends(self, harness: Harness, broker: str) -> None:
        harness.bridge(f"from-faststream-{broker}")
        harness.send(faststream())
        [event] = harness.events(1)
        assert (event["type"], event["key"], event["data"]) == ("order.placed.v1", "ada", ORDER)

    def test_receives(self, harness: Harness, broker: str) -> None:
        harness.bridge(f"to-faststream-{broker}")
        harness.publish("order.placed.v1")
        harness.wait_until_copied(1)
        assert harness.receive(faststream()).first(1) == [ORDER]
