"""Tells `tidings verify` when each handler starts and ends, in the format of the Rust crate."""

import os
import socket
import threading
import time
from typing import Self

from ._wire import Delivery, OutcomeKind
from .plan import Plan

# A process whose journal is not read any more must not handle events unnoticed.
_EXIT_UNREAD = 3

_ENDINGS: dict[OutcomeKind, str] = {
    "ack": "done",
    "skip": "done",
    "retry": "again",
    "step_retry": "again",
    "no_capacity": "again",
    "unavailable": "again",
    "timeout": "again",
    "unreadable_state": "again",
    "diverged": "again",
    "dead_letter": "dead",
    "step_failed": "dead",
    "undecodable": "dead",
    "unstorable": "dead",
    "release": "void",
}


class Journal:
    def __init__(self, path: str) -> None:
        self._lock = threading.Lock()
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.connect(path)

    @classmethod
    def of_environment(cls) -> Self | None:
        path = os.getenv("TIDINGS_LOG__HANDLERS")
        return cls(path) if path else None

    def close(self) -> None:
        self._socket.close()

    def declare(self, plan: Plan) -> None:
        if plan.options["broadcast"] and plan.options["from"] != "latest":
            self._write(f"replay {plan.name}")
        for handler in [*plan.handlers, *plan.timers.values(), *plan.internal.values()]:
            self._write(f"handler {plan.name} {handler.topic} {handler.event_type or '*'}")

    def start(self, service: str, worker: int, event: Delivery) -> None:
        id = "_".join(event.id.split())
        self._entry("start", service, worker, event, f"{id} {event.attempt} {event.fence}")

    def end(self, service: str, worker: int, event: Delivery, outcome: OutcomeKind) -> None:
        self._entry("end", service, worker, event, _ENDINGS[outcome])

    def _entry(self, verb: str, service: str, worker: int, event: Delivery, rest: str) -> None:
        if event.given_up is None:
            now_us = time.clock_gettime_ns(time.CLOCK_MONOTONIC) // 1000
            self._write(f"{verb} {now_us} {service} {worker} {event.topic} {event.offset} {rest}")

    def _write(self, line: str) -> None:
        try:
            with self._lock:
                self._socket.sendall(f"{line}\n".encode())
        except OSError:
            os._exit(_EXIT_UNREAD)
