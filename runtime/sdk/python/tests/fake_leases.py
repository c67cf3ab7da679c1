"""A fake node that leases events to one service, and keeps their steps and outcomes."""

import asyncio
import json
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import msgspec
from fake_node import Call, FakeNode, fake_node
from support import until

import tidings
from tidings.event import encode

Reply = tuple[int, Any]


def problem(status: int, retry: str = "never") -> Reply:
    return status, {"code": f"T0{status}", "detail": f"status {status}", "retry": retry}


class Leases:
    node: FakeNode

    def __init__(self) -> None:
        # The bodies of the requests for leases, and of the applied reports.
        self.requests: list[Any] = []
        self.reports: list[Any] = []
        self.outcomes: list[Any] = []
        # By the offset of the event, and the name.
        self.steps: dict[int, dict[str, Any]] = defaultdict(dict)
        # The replies that replace the usual ones, by the start of a path after `/v1/leases/`.
        self.faults: dict[str, Reply] = {}
        # Further fields of each response to a report.
        self.receipt: dict[str, object] = {}
        # The held events that are cancelled.
        self.cancelled: list[object] = []
        # What the opening of steps reports.
        self.now_ms = 10**12
        self.is_cancelling = False
        self._attempt: object = 1
        self._grants: asyncio.Queue[dict[str, object]] = asyncio.Queue()
        self._n_leases = 0

    def grant(self, *events: tidings.Event, offset: int = 0, **fields: object) -> str:
        """Leases one run, and returns the name of its lease."""
        self._n_leases += 1
        common = {"time": "", "attempt": 1, "fence": 1, "run": 0} | fields
        self._attempt = common["attempt"]
        leased = [
            json.loads(msgspec.json.encode(encode(event, f"id-{n}", None)))
            | {"offset": n, "has_steps": bool(self.steps[n])}
            | common
            for n, event in enumerate(events, offset)
        ]
        lease = f"L{self._n_leases}"
        self._grants.put_nowait({"lease": lease, "expires_in_ms": 10_000, "events": leased})
        return lease

    async def handle(self, event: tidings.Event, **fields: Any) -> Any:
        """Leases an event, and returns its outcome."""
        n_outcomes = len(self.outcomes)
        self.grant(event, **fields)
        await until(lambda: len(self.outcomes) > n_outcomes, 0.001)
        return self.outcomes[-1]

    async def kinds(self, n_outcomes: int) -> list[tuple[str, int, str]]:
        """Waits for outcomes, and returns the lease, the offset and the kind of each."""
        await until(lambda: len(self.outcomes) >= n_outcomes)
        return [(it["lease"], it["offset"], it["outcome"]) for it in self.outcomes]

    async def notify(self, notice: str, **body: object) -> None:
        message = f"{json.dumps({'notice': notice})}\n{json.dumps(body)}"
        await self.node.sockets[-1].send_bytes(message.encode())

    def _record(self, steps: dict[str, Any], step: dict[str, Any]) -> object:
        assert "attempt" not in step and "handled" not in step
        earlier = steps.get(step["name"])
        if earlier and earlier.get("state") not in ("running", "retrying"):
            return {"step": earlier}
        if step.pop("after_failure", False):
            for other in steps.values():
                other["handled"] = other.get("state") in ("failed", "cancelled")
        steps[step["name"]] = step | {"attempt": self._attempt}
        return {}

    async def answer(self, call: Call) -> Reply:
        body = json.loads(call.body or b"{}")
        if call.path.endswith("/lease"):
            self.requests.append(body)
            cancelled = [it for it in body.get("held", ()) if it in self.cancelled]
            grant: dict[str, object] = {"events": [], "cancelled": cancelled}
            with suppress(TimeoutError):
                async with asyncio.timeout(min(body["wait_ms"] / 1000, 0.2)):
                    grant = await self._grants.get()
            return 200, {"instance": "i", "service": "worker", "now_ms": 10**12} | grant
        if call.path.endswith("/cancellations"):
            return 200, {"outcome": "too_late", "cancelled": 0, "was_running": False, "refused": 0}
        if not call.path.startswith("/v1/leases/"):
            return 200, {}
        path = call.path.removeprefix("/v1/leases/")
        for start, reply in self.faults.items():
            if path.startswith(start):
                return reply
        if path.endswith("/steps/open"):
            steps = list(self.steps[body["offset"]].values())
            # Small pages make most replays read several.
            start = body.get("from_step", 0)
            end = start + max(2, len(steps) // 3)
            opened: dict[str, object] = {"now_ms": self.now_ms, "cancelling": self.is_cancelling}
            opened["steps"] = steps[start:end]
            if end < len(steps):
                opened["next_step"] = end
            return 200, {"key_prefix": f"prefix-{body['offset']}"} | opened
        if path.endswith("/steps"):
            return 200, self._record(self.steps[body["offset"]], body["step"])
        self.reports.append(body)
        self.outcomes += [outcome | {"lease": path} for outcome in body["outcomes"]]
        return 200, {"expires_in_ms": 10_000} | self.receipt


@asynccontextmanager
async def fake_leases() -> AsyncIterator[Leases]:
    leases = Leases()
    async with fake_node(leases.answer) as leases.node:
        yield leases


@asynccontextmanager
async def leasing_to(service: tidings.Service[Any]) -> AsyncIterator[Leases]:
    async with (
        fake_leases() as leases,
        tidings.Instance(service, server=leases.node.url, drain_timeout=0.1) as instance,
    ):
        await instance.wait_until_ready()
        yield leases
