"""An HTTP load on bare sockets, so that the load leaves the processors to the measured systems."""

import contextlib
import http.client
import json
import selectors
import socket
from collections.abc import Iterable
from dataclasses import dataclass
from time import perf_counter

# A path and a body. Without a body, it is a GET.
Request = tuple[str, object]


@dataclass
class Exchange:
    began: float
    seconds: float = 0
    received: bytes = b""
    body: bytes = b""

    def receive(self, connection: socket.socket) -> bool:
        """Returns whether the response is complete."""
        if not (data := connection.recv(65_536)):
            raise OSError("the server has closed a connection")
        self.received += data
        head, end_of_head, self.body = self.received.partition(b"\r\n\r\n")
        if not end_of_head:
            return False
        if not head.startswith(b"HTTP/1.1 2"):
            raise OSError(f"a request has failed: {self.received!r}")
        self.seconds = perf_counter() - self.began
        return len(self.body) >= int(head.lower().split(b"content-length:")[1].split()[0])


def call(port: int, path: str, body: object = None) -> bytes:
    """Sends one request: a POST if it has a body, and otherwise a GET."""
    method, text = ("GET", None) if body is None else ("POST", json.dumps(body))
    with contextlib.closing(
        http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    ) as connection:
        connection.request(method, path, text, {"content-type": "application/json"})
        response = connection.getresponse()
        content = response.read()
    if response.status >= 300:
        raise OSError(f"{path}: {response.status} {content[:200]!r}")
    return content


def load(port: int, requests: Iterable[Request], n_callers: int, seconds: float) -> list[Exchange]:
    """Keeps one request of each caller open, until the requests or the time run out."""
    unsent, end = iter(requests), perf_counter() + seconds
    waiting: dict[socket.socket, Exchange] = {}
    finished = []

    def send_next(connection: socket.socket) -> None:
        if perf_counter() < end and (request := next(unsent, None)):
            path, data = request
            method, body = ("GET", "") if data is None else ("POST", json.dumps(data))
            head = (
                f"{method} {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n"
            )
            waiting[connection] = Exchange(perf_counter())
            connection.sendall(f"{head}content-length: {len(body)}\r\n\r\n{body}".encode())

    with selectors.DefaultSelector() as selector, contextlib.ExitStack() as stack:
        for _ in range(n_callers):
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            selector.register(connection, selectors.EVENT_READ, connection)
            send_next(connection)
        while waiting:
            if not (readable := selector.select(60)):
                raise OSError("no answer for a minute")
            for connection in (key.data for key, _ in readable):
                if waiting[connection].receive(connection):
                    finished.append(waiting.pop(connection))
                    send_next(connection)
    return finished
