#!/usr/bin/env python3
"""Runs Apache Kafka in KRaft mode on loopback, for tests and benchmarks. It needs Java 17 and Maven.

    kafka.py up FOLDER [OPTION]... [SETTING=VALUE]...    `create` and `start`; prints the brokers' addresses
    kafka.py down FOLDER                                 kills all servers, and removes the folder

    kafka.py create FOLDER [OPTION]... [SETTING=VALUE]...
        Configures and formats a cluster in a new folder, and prints the brokers' addresses. The brokers have the
        ids 1, 2, 3. A setting is for all servers, and `2:broker.rack=b` for one. `{id}` becomes a server's id.
        --brokers N             1 by default. With 3, topics have three replicas, two of which must be in sync.
        --separate-controller   Server 0 is the only controller, so that it survives any number of brokers.
                                By default each broker is also a controller.
        --scram USER:PASSWORD   creates a user for SCRAM-SHA-256 and SCRAM-SHA-512
        --tls KEY_AND_CERT      adds a listener with TLS and SCRAM; the PEM file has a PKCS #8 key and its certificate
        --ports A,B,...         free ports, three for each server; by default the system picks them
    kafka.py start FOLDER [ID]...      starts all or some servers in the background, and waits until they serve
    kafka.py kill|freeze|thaw FOLDER [ID]...        sends SIGKILL, SIGSTOP or SIGCONT to servers of `start`
    kafka.py stop FOLDER [ID]...       sends SIGTERM, on which a broker hands its partitions over, and waits
    kafka.py serve FOLDER ID           becomes one server; it has started when it prints "Kafka Server started"

    kafka.py tool NAME [ARGUMENT]...   runs a tool of Kafka: `topics` is its kafka-topics.sh, and so on, or a class
    kafka.py fetch [POM]               downloads the jars of a pom once, and prints their class path

FOLDER holds `bootstrap` and `bootstrap-tls` with the addresses, and ID.properties, ID.log, ID.pid and ID.data.
The default POM is `kafka.xml` beside this script. Every command fetches it if necessary.

    KAFKA_JARS          the folder for the jars; by default `kafka` in $TEST_TOOLS, or in target/tools
    KAFKA_JVM_OPTIONS   replaces the servers' options for a quick start with little memory, as a benchmark must
    KAFKA_LOG_LEVEL     `warn` by default
"""

import argparse
import base64
import contextlib
import fcntl
import hashlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

HERE = Path(__file__).resolve().parent
POM = HERE / "kafka.xml"
COPY_DEPENDENCIES = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies"
QUICK_START = [
    "-Xms128m",
    "-Xmx512m",
    "-XX:TieredStopAtLevel=1",
    "-XX:+UseSerialGC",
    "-XX:-UsePerfData",
]
STARTED = b"Kafka Server started"
WAIT_SECONDS_MAX = 180
SIGNALS = {
    "kill": signal.SIGKILL,
    "stop": signal.SIGTERM,
    "freeze": signal.SIGSTOP,
    "thaw": signal.SIGCONT,
}
TOOLS = {
    "acls": "org.apache.kafka.tools.AclCommand",
    "configs": "org.apache.kafka.tools.ConfigCommand",
    "console-consumer": "org.apache.kafka.tools.consumer.ConsoleConsumer",
    "console-producer": "org.apache.kafka.tools.ConsoleProducer",
    "consumer-groups": "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand",
    "consumer-perf-test": "org.apache.kafka.tools.ConsumerPerformance",
    "delete-records": "org.apache.kafka.tools.DeleteRecordsCommand",
    "get-offsets": "org.apache.kafka.tools.GetOffsetShell",
    "leader-election": "org.apache.kafka.tools.LeaderElectionCommand",
    "metadata-quorum": "org.apache.kafka.tools.MetadataQuorumCommand",
    "producer-perf-test": "org.apache.kafka.tools.ProducerPerformance",
    "reassign-partitions": "org.apache.kafka.tools.reassign.ReassignPartitionsCommand",
    "storage": "kafka.tools.StorageTool",
    "topics": "org.apache.kafka.tools.TopicCommand",
    "transactions": "org.apache.kafka.tools.TransactionsCommand",
}


def jars_of(pom: Path) -> Path:
    """The folder with the jars of a pom, which is downloaded if it is missing. A changed pom gets a new folder."""
    target = os.environ.get("CARGO_TARGET_DIR", HERE.parent.parent / "target")
    tools = os.environ.get("TEST_TOOLS", f"{target}/tools")
    root = Path(os.environ.get("KAFKA_JARS", f"{tools}/kafka")).resolve()
    jars = root / f"{pom.stem}-{hashlib.sha256(pom.read_bytes()).hexdigest()[:8]}"
    if jars.exists():
        return jars
    root.mkdir(parents=True, exist_ok=True)
    # Tests start side by side. Thanks to the rename, none of them sees half a download.
    with open(f"{jars}.lock", "w") as lock, tempfile.TemporaryDirectory(dir=root) as scratch:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not jars.exists():
            maven = [
                program("mvn"),
                "--batch-mode",
                "--quiet",
                "--file",
                str(pom),
                COPY_DEPENDENCIES,
            ]
            subprocess.run(
                [*maven, f"-DoutputDirectory={scratch}/jars"], stdout=sys.stderr, check=True
            )
            Path(scratch, "jars").rename(jars)
    return jars


def program(name: str) -> str:
    return shutil.which(name) or sys.exit(f"Kafka needs `{name}`; run `.ci/install-tools`")


def java(options: list[str], main_class: str, *arguments: str) -> list[str]:
    logger = {
        "defaultLogLevel": os.environ.get("KAFKA_LOG_LEVEL", "warn"),
        "log.kafka.server.KafkaRaftServer": "info",
        "showDateTime": "true",
        "dateTimeFormat": "HH:mm:ss.SSS",
    }
    logging = [f"-Dorg.slf4j.simpleLogger.{name}={value}" for name, value in logger.items()]
    return [program("java"), *options, *logging, "-cp", f"{jars_of(POM)}/*", main_class, *arguments]


def tool(name: str, *arguments: str) -> list[str]:
    return java(QUICK_START, TOOLS.get(name, name), *arguments)


def server(folder: Path, server_id: int) -> list[str]:
    options = os.environ.get("KAFKA_JVM_OPTIONS", "").split() or QUICK_START
    return java(options, "kafka.Kafka", str(folder / f"{server_id}.properties"))


def become(command: list[str]) -> NoReturn:
    os.execv(command[0], command)


@dataclass
class Server:
    """A process of the cluster, with the addresses of the listeners that it has."""

    id: int
    plain: str | None
    tls: str | None
    controller: str | None


def create(folder: Path, arguments: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="kafka.py create FOLDER")
    parser.add_argument("--brokers", type=int, default=1)
    parser.add_argument("--separate-controller", action="store_true")
    parser.add_argument("--scram", action="append", default=[])
    parser.add_argument("--tls", type=Path)
    parser.add_argument("--ports", type=lambda text: [int(port) for port in text.split(",")])
    parser.add_argument("settings", nargs="*")
    options = parser.parse_intermixed_args(arguments)

    ids = range(0 if options.separate_controller else 1, options.brokers + 1)
    addresses = (f"127.0.0.1:{port}" for port in options.ports or free_ports(3 * len(ids)))
    servers = [
        Server(
            server_id,
            plain=next(addresses) if server_id > 0 else None,
            tls=next(addresses) if server_id > 0 and options.tls else None,
            controller=next(addresses)
            if server_id == 0 or not options.separate_controller
            else None,
        )
        for server_id in ids
    ]
    folder.mkdir(parents=True, exist_ok=True)
    for each in servers:
        settings = settings_of(each, servers) | {"log.dirs": folder / f"{each.id}.data"}
        if each.tls:
            settings |= tls_settings(options.tls.resolve())
        for setting in options.settings:
            name, _, value = setting.removeprefix(f"{each.id}:").partition("=")
            if ":" not in name:
                settings[name.strip()] = value.strip().replace("{id}", str(each.id))
        (folder / f"{each.id}.properties").write_text(
            "".join(f"{name}={value}\n" for name, value in settings.items())
        )
    format_storage(folder, options.scram)

    bootstrap = ",".join(each.plain for each in servers if each.plain)
    (folder / "bootstrap").write_text(bootstrap)
    (folder / "bootstrap-tls").write_text(",".join(each.tls for each in servers if each.tls))
    print(bootstrap, flush=True)


def free_ports(n_ports: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        return [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
            for _ in range(n_ports)
        ]


def settings_of(own: Server, servers: list[Server]) -> dict[str, object]:
    listeners = {"PLAINTEXT": own.plain, "SASL_SSL": own.tls, "CONTROLLER": own.controller}
    roles = {"broker": own.plain, "controller": own.controller}
    voters = [f"{each.id}@{each.controller}" for each in servers if each.controller]
    n_replicas = min(3, sum(each.plain is not None for each in servers))
    n_in_sync = n_replicas // 2 + 1
    return {
        "node.id": own.id,
        "process.roles": ",".join(role for role, address in roles.items() if address),
        "listeners": ",".join(
            f"{name}://{address}" for name, address in listeners.items() if address
        ),
        "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL,CONTROLLER:PLAINTEXT",
        "controller.listener.names": "CONTROLLER",
        "controller.quorum.voters": ",".join(voters),
        "default.replication.factor": n_replicas,
        "min.insync.replicas": n_in_sync,
        "offsets.topic.replication.factor": n_replicas,
        "transaction.state.log.replication.factor": n_replicas,
        "transaction.state.log.min.isr": n_in_sync,
        "share.coordinator.state.topic.replication.factor": n_replicas,
        "share.coordinator.state.topic.min.isr": n_in_sync,
        # The defaults would cost each test some seconds, and each broker 128 MiB.
        "offsets.topic.num.partitions": 3,
        "transaction.state.log.num.partitions": 3,
        "group.initial.rebalance.delay.ms": 0,
        "log.cleaner.dedupe.buffer.size": 8 << 20,
    }


def tls_settings(key_and_certificate: Path) -> dict[str, object]:
    login = "org.apache.kafka.common.security.scram.ScramLoginModule required;"
    return {
        "ssl.keystore.type": "PEM",
        "ssl.keystore.location": key_and_certificate,
        "sasl.enabled.mechanisms": "SCRAM-SHA-256,SCRAM-SHA-512",
        "listener.name.sasl_ssl.scram-sha-256.sasl.jaas.config": login,
        "listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config": login,
    }


def format_storage(folder: Path, users: list[str]) -> None:
    arguments = [
        "format",
        "--cluster-id=" + base64.urlsafe_b64encode(uuid.uuid4().bytes).decode().rstrip("="),
    ]
    for user in users:
        name, _, password = user.partition(":")
        arguments += [
            f"--add-scram=SCRAM-SHA-{bits}=[name={name},password={password}]" for bits in (256, 512)
        ]
    commands = [
        tool("storage", *arguments, f"--config={path}") for path in folder.glob("*.properties")
    ]
    processes = [subprocess.Popen(command, stdout=subprocess.DEVNULL) for command in commands]
    if any([process.wait() for process in processes]):
        sys.exit(f"the storage in {folder} could not be formatted")


def ids_of(folder: Path, arguments: list[str]) -> list[int]:
    """The servers that the arguments name, or else all."""
    names = arguments or [path.stem for path in folder.glob("*.properties")]
    return sorted(int(name) for name in names) or sys.exit(f"{folder} holds no cluster")


def running_pid(folder: Path, server_id: int) -> int | None:
    """The process of a server that `start` has started. Another program may have got its number since."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        pid = int((folder / f"{server_id}.pid").read_text())
        if bytes(folder / f"{server_id}.properties") in Path(f"/proc/{pid}/cmdline").read_bytes():
            return pid
    return None


def start(folder: Path, ids: list[int]) -> None:
    # A server waits for a majority of the controllers, so all are started before any is awaited.
    conditions = {each: spawn(folder, each) for each in ids if running_pid(folder, each) is None}
    for server_id, has_started in conditions.items():
        wait_until(has_started, f"server {server_id} has not started; see {folder}/{server_id}.log")


def spawn(folder: Path, server_id: int) -> Callable[[], bool]:
    """Starts a server in the background. The result tells whether it serves, and exits if it has ended."""
    log = folder / f"{server_id}.log"
    with log.open("ab") as output:
        earlier_bytes = output.tell()
        command = server(folder, server_id)
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    (folder / f"{server_id}.pid").write_text(str(process.pid))

    def has_started() -> bool:
        if process.poll() is not None:
            sys.exit(f"server {server_id} has ended; see {log}")
        return STARTED in log.read_bytes()[earlier_bytes:]

    return has_started


def send(folder: Path, ids: list[int], sent: signal.Signals) -> None:
    for pid in filter(None, (running_pid(folder, each) for each in ids)):
        os.kill(pid, sent)
    if sent in (signal.SIGKILL, signal.SIGTERM):
        wait_until(
            lambda: not any(running_pid(folder, each) for each in ids), "a server still runs"
        )


def wait_until(condition: Callable[[], bool], problem: str) -> None:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"after {WAIT_SECONDS_MAX} s, {problem}")
        time.sleep(0.1)


def control(command: str, folder: Path, arguments: list[str]) -> None:
    match command:
        case "create":
            create(folder, arguments)
        case "up":
            create(folder, arguments)
            start(folder, ids_of(folder, []))
        case "down":
            send(folder, ids_of(folder, []), signal.SIGKILL)
            shutil.rmtree(folder)
        case "start":
            start(folder, ids_of(folder, arguments))
        case "serve":
            become(server(folder, int(arguments[0])))
        case _ if command in SIGNALS:
            send(folder, ids_of(folder, arguments), SIGNALS[command])
        case _:
            sys.exit(__doc__)


def main() -> None:
    match sys.argv[1:]:
        case ["fetch", *poms]:
            print(":".join(f"{jars_of(Path(pom))}/*" for pom in poms or [str(POM)]))
        case ["tool", name, *arguments]:
            become(tool(name, *arguments))
        case [command, folder, *arguments]:
            control(command, Path(folder).resolve(), arguments)
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
