"""Runs the command and the nodes of one release, in the current directory."""

import json
import os
import shlex
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from signal import SIGKILL
from typing import Any
from urllib.request import Request, urlopen

Process = subprocess.Popen[bytes]


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def wait_until(condition: Callable[[], object]) -> None:
    for _ in range(1_200):
        with suppress(OSError, subprocess.CalledProcessError):
            if condition():
                return
        time.sleep(0.1)
    raise TimeoutError


@contextmanager
def running(*command: str | Path, stop: int = SIGKILL, **variables: str) -> Iterator[Process]:
    with subprocess.Popen(command, env=os.environ | variables) as process:
        try:
            yield process
        finally:
            process.send_signal(stop)


class Node:
    """One release's binary, and the port at which it finds its node."""

    def __init__(self, binary: Path) -> None:
        self.binary = binary
        self.port = free_port()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def run(self, line: str) -> str:
        variables = os.environ | {"TIDINGS_CLIENT__SERVER": self.url}
        command = [str(self.binary), "-q", *shlex.split(line)]
        return subprocess.check_output(command, env=variables, text=True)

    def get(self, path: str) -> Any:
        with urlopen(self.url + path, timeout=60) as response:
            return json.load(response)

    def post(self, path: str, body: object) -> Any:
        headers = {"content-type": "application/json"}
        request = Request(self.url + path, json.dumps(body).encode(), headers)
        with urlopen(request, timeout=60) as response:
            return json.loads(response.read() or "null")

    @contextmanager
    def serving(self, data: str, settings: str = "") -> Iterator[Process]:
        config = Path(f"node-{self.port}.toml")
        config.write_text(settings)
        flags = [f"--config={config}", f"--port={self.port}", f"--data={data}"]
        with running(self.binary, "serve", "-q", *flags) as process:
            wait_until(lambda: urlopen(f"{self.url}/readyz", timeout=60))
            yield process
