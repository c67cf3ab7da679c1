"""Runs a node with the bridge settings from the book, and the programs around it."""

import json
import os
import re
import socket
import subprocess
import sys
import time
import tomllib
import uuid
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pika  # type: ignore[import-not-found, import-untyped, unused-ignore]
from framework_apps import HERE, run

PAGE = (HERE.parent.parent / "docs/recipes/frameworks.md").read_text()
TIDINGS = os.environ.get("TIDINGS_BIN", "tidings")
TIMEOUT_SECONDS = 120


def blocks(language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)\n```", PAGE, re.DOTALL)


SETTINGS = [tomllib.loads(block) for block in blocks("toml")]
BRIDGES = {name: table for it in SETTINGS for name, table in it.get("bridge", {}).items()}


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        # A server may not be listening yet, or may not have the queue.
        with suppress(OSError, pika.exceptions.ChannelClosedByBroker):
            if condition():
                return
        time.sleep(0.1)
    raise AssertionError(f"timed out waiting for {what}")


def get(url: str) -> str:
    with urlopen(url, timeout=TIMEOUT_SECONDS) as response:
        return str(response.read().decode())


def free_port() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return str(listener.getsockname()[1])


def connect_to_rabbitmq(url: str) -> Any:
    return pika.BlockingConnection(pika.URLParameters(url))


class Program:
    """A background process that prints one JSON value per line."""

    def __init__(self, command: tuple[str, ...], output: Path) -> None:
        self.output = output
        with output.open("w") as file:
            self.process = subprocess.Popen(command, stdout=file, cwd=output.parent)

    def first(self, count: int) -> list[Any]:
        """Waits for its first values."""

        def has_printed() -> bool:
            is_running = self.process.poll() is None
            is_complete = self.output.read_text().count("\n") >= count
            assert is_complete or is_running, f"{self.process.args!r} has exited"
            return is_complete

        wait_until(has_printed, f"{count} lines in {self.output}")
        return [json.loads(line) for line in self.output.read_text().splitlines()[:count]]

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()


class Harness:
    """One test's processes. Tests share Kafka and RabbitMQ, but never their messages."""

    def __init__(self, folder: Path, cleanup: ExitStack, shared_url: Callable[[str], str]) -> None:
        self.folder = folder
        self.cleanup = cleanup
        self.shared_url = shared_url
        self.broker_url = ""

    def start(self, *command: str) -> Program:
        program = Program(command, self.folder / f"{uuid.uuid4()}.jsonl")
        self.cleanup.callback(program.stop)
        return program

    def bridge(self, name: str, **overrides: object) -> None:
        """Starts a node with one of the page's bridges."""
        table = BRIDGES[name] | overrides
        direction = "read" if "read" in table else "write"
        scheme = table["url"].partition(":")[0]
        if scheme == "kafka":
            self.broker_url = self.shared_url("kafka")
            table |= {direction: f"{table[direction]}-{uuid.uuid4()}", "create": True}
        elif scheme == "amqp":
            self.reset_rabbitmq()
        elif not self.broker_url:
            self.start_nats()
        table["url"] = self.broker_url
        self.name = name
        self.topic = table["topic"]
        self.broker_topic = table[direction]
        if (scheme, direction) == ("nats", "write"):
            self.broker_topic += ".>"
        settings = [f"{key} = {json.dumps(value)}" for key, value in table.items()]
        (self.folder / "node.toml").write_text("\n".join([f"[bridge.{name}]", *settings]))
        port = free_port()
        self.url = f"http://127.0.0.1:{port}"
        self.node = self.start(
            TIDINGS, "serve", "--config=node.toml", "--data=node", "--port", port
        )
        wait_until(lambda: get(f"{self.url}/readyz"), "the node")
        if (scheme, direction) == ("nats", "read"):
            wait_until(lambda: json.loads(get(self.nats_monitor))["streams"], "the stream")
        if (scheme, direction) == ("amqp", "read"):
            wait_until(self.has_consumer, "the bridge's queue")

    def reset_rabbitmq(self) -> None:
        """Deletes what earlier tests have declared."""
        self.broker_url = self.shared_url("rabbitmq")
        with connect_to_rabbitmq(self.broker_url) as connection:
            channel = connection.channel()
            channel.exchange_delete("shop")
            for queue in ["orders", "new-orders"]:
                channel.queue_delete(queue)

    def has_consumer(self) -> bool:
        with connect_to_rabbitmq(self.broker_url) as connection:
            queue = connection.channel().queue_declare(self.broker_topic, passive=True)
            return bool(queue.method.consumer_count)

    def start_nats(self) -> None:
        port, monitor = free_port(), free_port()
        self.start("nats-server", "-a", "127.0.0.1", "-p", port, "-m", monitor, "-js", "-sd", ".")
        self.broker_url = f"nats://127.0.0.1:{port}"
        self.nats_monitor = f"http://127.0.0.1:{monitor}/jsz"
        wait_until(lambda: get(f"http://127.0.0.1:{monitor}/healthz"), "NATS")

    def send(self, app: list[str], *options: str, command: str = "send", to: str = "") -> str:
        """Runs a framework's publisher to completion, and returns its output."""
        return run(*app, command, self.broker_url, to or self.broker_topic, *options)

    def send_error(self, app: list[str]) -> str:
        """Runs a publisher that declares its queue, and returns why it fails."""
        command = [*app, "send-declaring", self.broker_url, self.broker_topic]
        result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
        assert result.returncode != 0
        return result.stderr

    def receive(self, app: list[str], *options: str) -> Program:
        """Starts a framework's subscriber."""
        return self.start(*app, "receive", self.broker_url, self.broker_topic, *options)

    def cli(self, *arguments: str) -> str:
        return run(TIDINGS, "--server", self.url, "--output=json", *arguments)

    def publish(self, event_type: str, key: str = "ada", **fields: object) -> None:
        """Publishes an order with the ID `order-KEY` to the bridge's tidings topic."""
        data = json.dumps({"customer": key} | fields)
        self.cli("publish", self.topic, data, "--type", event_type, "-k", key, f"--id=order-{key}")

    def status(self) -> Any:
        return json.loads(self.cli("bridge", "show", self.name))

    def wait_until_copied(self, count: int) -> None:
        wait_until(lambda: self.status()["copied"] >= count, "the bridge")

    def events(self, count: int, topic: str = "orders") -> list[Any]:
        """Waits for a tidings topic's first events."""
        wait_until(lambda: get(f"{self.url}/v1/topics/{topic}"), f"the topic {topic}")
        tail = ["tail", topic, "--from=start", "--output=jsonl"]
        return self.start(TIDINGS, "--server", self.url, *tail).first(count)

    def rejection(self) -> str:
        """Why the bridge set its first message aside."""
        return str(self.events(1, f"bridge.{self.name}.refused")[0]["data"]["reason"])

    def python_handler(self, event_type: str) -> Program:
        server = f"TIDINGS_CLIENT__SERVER={self.url}"
        return self.start("env", server, sys.executable, f"{HERE}/print_orders.py", event_type)
