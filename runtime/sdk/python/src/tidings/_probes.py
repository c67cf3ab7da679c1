"""Serves `/livez`, `/readyz` and `/metrics` from a thread, so a blocked event loop is reported."""

import json
import logging
import os
import socket
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from time import monotonic
from typing import NamedTuple, NotRequired, TypedDict
from urllib.parse import parse_qs

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from ._consumer import Consumer
from ._process import Process
from ._wire import Delivery, Outcome
from .errors import ServiceError
from .settings import VERSION

log = logging.getLogger("tidings")

# All times are in seconds.
_BLOCKED_AFTER = 5.0
_LEADERLESS_READY_MAX = 10.0
# Added to the longest handler timeout.
_HUNG_AFTER = 60.0

_SUCCESSES = {"ack", "skip"}
# A retry with its own delay is no failure either.
_WAITS = {"release", "overdue", "no_capacity", "step_retry"}


class _Check(TypedDict):
    check: str
    ok: bool
    detail: str
    is_degraded: NotRequired[bool]


class _Response(NamedTuple):
    status: int
    body: str
    content_type: str = "text/plain"


class Probes:
    """The event loop writes the state, and the server's threads only read it."""

    def __init__(self, process: Process, consumers: Sequence[Consumer]) -> None:
        self._process = process
        self._consumers = consumers
        self._attempts = {it.plan.name: {"success": 0, "failure": 0} for it in consumers}
        self._hung_after = max(it.plan.longest_timeout() for it in consumers) + _HUNG_AFTER

    def count(self, service: str, _event: Delivery, outcome: Outcome) -> None:
        kind = outcome.outcome
        if kind in _SUCCESSES:
            self._attempts[service]["success"] += 1
        elif kind not in _WAITS and (kind != "retry" or outcome.delay_ms is None):
            self._attempts[service]["failure"] += 1

    @contextmanager
    def serving(self, address: str, port: int) -> Iterator[None]:
        """Raises `ServiceError` if it cannot listen."""
        try:
            server = _Server(address, port, self)
        except OSError as error:
            raise ServiceError(
                f"cannot serve probes on {address}:{port}: {error}; "
                "give each process its own TIDINGS_HTTP__PORT, or unset it"
            ) from None
        log.info("serving probes and metrics on %s:%d", address, server.server_address[1])
        # A forked child that outlives this process must not keep the port.
        os.register_at_fork(after_in_child=server.socket.close)
        threading.Thread(target=server.serve_forever, name="tidings-probes", daemon=True).start()
        with server:
            try:
                yield
            finally:
                # On Linux, this wakes the thread before its next poll.
                with suppress(OSError):
                    server.socket.shutdown(socket.SHUT_RDWR)
                server.shutdown()

    def respond(self, target: str) -> _Response:
        path, _, query = target.partition("?")
        if path in ("/livez", "/startupz"):
            reason = self._failure() or self._blockage(self._hung_after)
            return _Response(503, reason) if reason else _Response(200, "live")
        if path == "/readyz":
            return self._readiness("verbose" in parse_qs(query, keep_blank_values=True))
        if path == "/metrics":
            return _Response(200, self._metrics(), "text/plain; version=0.0.4")
        return _Response(404, "not found")

    def _blockage(self, limit: float) -> str | None:
        blocked = monotonic() - max(it.attempts.beat_due_at for it in self._consumers)
        return f"the event loop has been blocked for {blocked:.0f} s" if blocked > limit else None

    def _failure(self) -> str | None:
        return next((f"{it.plan.name} failed" for it in self._consumers if it.failure.done()), None)

    def _has_leader(self) -> bool:
        return any(it.is_connected for it in self._consumers)

    def _readiness(self, is_verbose: bool) -> _Response:
        leader = _check("leader", None, "a node answers")
        if not self._has_leader():
            # One election must not take every instance out of its load balancer.
            lost_at = max(it.disconnected_at for it in self._process.subscriptions)
            leader["ok"] = leader["is_degraded"] = monotonic() < lost_at + _LEADERLESS_READY_MAX
            leader["detail"] = "no node answers, or the cluster has no leader"
        waiting = (f"{it.plan.name}: {it.obstacle}" for it in self._consumers if not it.is_serving)
        stopping = "the instance is stopping" if self._process.drain_deadline else None
        checks = [
            leader,
            _check("services", self._failure() or next(waiting, None), "all services run"),
            _check("threads", self._blockage(_BLOCKED_AFTER), "the event loop runs"),
            _check("intake", stopping, "the instance takes work"),
        ]
        failing = [f"{it['check']}: {it['detail']}" for it in checks if not it["ok"]]
        status = 503 if failing else 200
        if is_verbose:
            body = json.dumps({"ready": not failing, "checks": checks})
            return _Response(status, body, "application/json")
        return _Response(status, "; ".join(failing) or "ready")

    def _metrics(self) -> str:
        build = GaugeMetricFamily("tidings_build_info", "Version of tidings.", labels=["version"])
        build.add_metric([VERSION], 1)
        has_leader = GaugeMetricFamily(
            "tidings_instance_has_leader",
            "1 while this instance can get events.",
            self._has_leader(),
        )
        attempts = CounterMetricFamily(
            "tidings_instance_attempts",
            "Handler attempts in this instance.",
            labels=["service", "result"],
        )
        restarts = CounterMetricFamily(
            "tidings_child_restarts", "Resources and tasks restarted.", labels=["service"]
        )
        for consumer in self._consumers:
            service = consumer.plan.name
            restarts.add_metric([service], consumer.n_restarts)
            for result, count in self._attempts[service].items():
                attempts.add_metric([service, result], count)
        return generate_latest(_Families([build, has_leader, attempts, restarts])).decode().rstrip()


class _Families(NamedTuple):
    families: list[Metric]

    def collect(self) -> list[Metric]:
        return self.families


def _check(name: str, problem: str | None, fine: str) -> _Check:
    return {"check": name, "ok": problem is None, "detail": problem or fine}


class _Server(ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = 128

    def __init__(self, address: str, port: int, probes: Probes) -> None:
        self.address_family = socket.AF_INET6 if ":" in address else socket.AF_INET
        self.probes = probes
        super().__init__((address, port), _Handler)


class _Handler(BaseHTTPRequestHandler):
    server: _Server
    timeout = 5

    def handle(self) -> None:
        with suppress(ConnectionError):
            super().handle()

    def do_GET(self) -> None:
        response = self.server.probes.respond(self.path)
        body = f"{response.body}\n".encode()
        self.send_response(response.status)
        self.send_header("content-type", f"{response.content_type}; charset=utf-8")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def do_HEAD(self) -> None:
        self.do_GET()

    def log_message(self, format: str, *args: object) -> None:
        log.debug(format, *args)
