"""Follows docs/operations/compose.md, with Podman in place of Docker."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from container_tools import (
    REPOSITORY,
    TIDINGS,
    TOKEN,
    has_handled,
    run,
    running,
    sign_up,
    tidings,
    wait_until,
)

SERVERS = "http://127.0.0.1:7270,http://127.0.0.1:7280,http://127.0.0.1:7290"
NODES = ["n1", "n2", "n3"]

Compose = Callable[..., str]


@pytest.fixture
def compose(podman: None, tmp_path: Path) -> Iterator[Compose]:
    socket = tmp_path / "podman.sock"

    def compose(file: str, line: str, **variables: str) -> str:
        command = ["docker-compose", "-f", str(REPOSITORY / "cluster-config" / file), *line.split()]
        return run(*command, DOCKER_HOST=f"unix://{socket}", TIDINGS_HTTP__TOKEN=TOKEN, **variables)

    with running("podman", "system", "service", "--time=0", f"unix://{socket}", folder=tmp_path):
        wait_until(socket.exists)
        yield compose


def wait_until_healthy(container: str) -> None:
    # Without systemd, Podman runs no health check by itself.
    wait_until(lambda: run("podman", "healthcheck", "run", container) == "")


def test_nodes_and_a_service_keep_their_events_through_updates(compose: Compose) -> None:
    compose("compose.yaml", "up -d --no-build")
    for node in NODES:
        wait_until_healthy(f"tidings-{node}-1")
        keys = run("podman", "exec", f"tidings-{node}-1", "find", "/certs", "-name", "*.key")
        assert keys.split() == [f"/certs/{node}/tls.key"]
    create = "credential create welcome --consume welcome=users --server".split()
    credential = run(TIDINGS, *create, SERVERS, TIDINGS_HTTP__TOKEN=TOKEN)
    compose("compose.welcome.yaml", "up -d --no-build", WELCOME_CREDENTIAL=credential)
    for number in [1, 2]:
        wait_until_healthy(f"welcome-welcome-{number}")

    for node in NODES:
        compose("compose.yaml", f"up -d --no-build --no-deps --force-recreate {node}")
        wait_until_healthy(f"tidings-{node}-1")
        tidings(SERVERS, sign_up())
    wait_until(lambda: has_handled(tidings(SERVERS, "service show welcome"), 3))

    compose("compose.welcome.yaml", "down", WELCOME_CREDENTIAL=credential)
    tidings(SERVERS, sign_up())
    compose("compose.yaml", "down")
    compose("compose.yaml", "up -d --no-build")
    compose("compose.welcome.yaml", "up -d --no-build", WELCOME_CREDENTIAL=credential)
    wait_until(lambda: has_handled(tidings(SERVERS, "service show welcome"), 4))
