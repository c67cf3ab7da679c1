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
    code = "T0312" if status == 410 else f"T0{status}"
    return status, {"code": code, "detail": f"status {status}", "retry": retry}


class Leases:
    node: FakeNode

    def __init__(self) -> None:
        # The bodies of the requests for leases, and of the applied reports.
        self.requests: list[Any] = []
        self.reports: list[Any] = []
        self.outcomes: list[Any] = []
        # By the offset of the event, and the name.
        self.steps: dict[int, dict[str, Any]] = defaultdict(dict)
        # The replies that replace the usual ones, by the start of a route such as `report`.
        self.faults: dict[str, Reply] = {}
        # Further fields of each response to a report.
        self.receipt: dict[str, object] = {}
        self.stale: set[str] = set()
        # What the opening of steps reports.
        self.now_ms = 10**12
        self.is_cancelling = False
        self._attempt: object = 1
        self._grants: asyncio.Queue[dict[str, object]] = asyncio.Queue()
        self._n_leases = 0

    def grant(
        self, *events: tidings.Event | tidings.RawEvent, offset: int = 0, **fields: object
    ) -> str:
        """Leases one run, and returns its name. A token such as `L1.0` adds the offset."""
        self._n_leases += 1
        lease = f"L{self._n_leases}"
        common = {"time": "", "attempt": 1, "fence": 1, "run": 0} | fields
        self._attempt = common["attempt"]
        leased = [
            json.loads(msgspec.json.encode(encode(event, f"id-{n}", None)))
            | {"token": f"{lease}.{n}", "offset": n, "has_steps": bool(self.steps[n])}
            | common
            for n, event in enumerate(events, offset)
        ]
        self._grants.put_nowait({"expires_in_ms": 10_000, "events": leased})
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

    async def _lease(self, call: Call, body: Any) -> Reply:
        self.requests.append(body)
        empty: dict[str, object] = {
            "instance": "i",
            "service": "worker",
            "now_ms": 10**12,
            "events": [],
        }
        first = empty | {"fenced": list(self.stale.intersection(body.get("holding", ())))}
        # Once the service has asked for events, a test may send it one that it no longer wants.
        has_asked = any(request["max_events"] > 0 for request in self.requests)
        grants = self._grants if has_asked else asyncio.Queue()
        if call.socket:
            await call.push(first)
            while True:
                await call.push(empty | await grants.get())
        with suppress(TimeoutError):
            async with asyncio.timeout(min(body["wait_ms"] / 1000, 0.2)):
                first |= await grants.get()
        return 200, first

    def _report(self, body: Any) -> Reply:
        self.reports.append(body)
        for outcome in body.get("outcomes", ()):
            lease, offset = outcome["token"].split(".")
            # A report can be repeated.
            if (applied := outcome | {"lease": lease, "offset": int(offset)}) not in self.outcomes:
                self.outcomes.append(applied)
        tokens = {it["token"] for listed in body.values() for it in listed}
        if tokens and tokens <= self.stale:
            return problem(410)
        return 200, {"now_ms": self.now_ms, "fenced": list(tokens & self.stale)} | self.receipt

    async def answer(self, call: Call) -> Reply:
        body, route = json.loads(call.body or b"{}"), call.path.split("/", 4)[-1]
        for start, reply in self.faults.items():
            if route.startswith(start):
                return reply
        if route == "lease":
            return await self._lease(call, body)
        if route == "report":
            return self._report(body)
        if route == "cancellations":
            return 200, {"outcome": "too_late", "cancelled": 0, "was_running": False, "refused": 0}
        if not route.startswith("steps"):
            return 200, {}
        offset = int(body["token"].split(".")[1])
        if route == "steps/open":
            steps = list(self.steps[offset].values())
            # Small pages make most replays read several.
            start = body.get("from_step", 0)
            end = start + max(2, len(steps) // 3)
            opened: dict[str, object] = {"now_ms": self.now_ms, "cancelling": self.is_cancelling}
            opened["steps"] = steps[start:end]
            if end < len(steps):
                opened["next_step"] = end
            return 200, {"key_prefix": f"prefix-{offset}"} | opened
        return 200, self._record(self.steps[offset], body["step"])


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
