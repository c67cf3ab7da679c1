"""Runs commands and Podman for the tests of this folder."""

import json
import os
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).resolve().parents[2]
TIDINGS = Path(os.environ["PROGRAMS"], "tidings")
TOKEN = "a-token-for-the-tests"
# Two cores run three nodes, their clients and Podman.
RELAXED = {"TIDINGS_REPLICA__TIMEOUTS": "relaxed"}
PATIENCE_SECONDS = 180


def run(*command: str | Path, **variables: str) -> str:
    """Returns the standard output of a command. A failure includes its standard error."""
    done = subprocess.run(
        command, env=os.environ | variables, capture_output=True, text=True, timeout=600
    )
    assert done.returncode == 0, f"{command} has failed: {done.stdout}{done.stderr}"
    return done.stdout.strip()


def tidings(server: str, line: str) -> Any:
    """Runs a client command, and returns its output as JSON."""
    options = ["--server", server, "--output", "json"]
    return json.loads(run(TIDINGS, *line.split(), *options, TIDINGS_HTTP__TOKEN=TOKEN))


def sign_up() -> str:
    """The command that publishes an event for the service `welcome`."""
    user = uuid.uuid4()
    data = f'{{"user_id":"{user}","email":"ada@example.com"}}'
    return f"publish users {data} --type user.signed_up.v1 --key {user}"


def has_handled(service: Any, n_events: int) -> bool:
    """Whether the output of `service show` has so many settled events, and no dead letter."""
    return bool(
        service["subscriptions"][0]["ack_floor"] == n_events and not service["dead_letters"]
    )


@contextmanager
def running(*command: str | Path, folder: Path) -> Iterator[None]:
    with (folder / f"{Path(command[0]).name}.log").open("w") as log:
        process = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log)
    try:
        yield
    finally:
        process.kill()
        process.wait()


def wait_until(condition: Callable[[], object]) -> None:
    """Waits until a condition is true. Meanwhile, a failed assertion or connection counts as false."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while True:
        try:
            assert condition()
            return
        except (AssertionError, OSError):
            if time.monotonic() > deadline:
                raise
        time.sleep(0.5)
