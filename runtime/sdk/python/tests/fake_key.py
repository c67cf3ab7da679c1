"""Plays the node for one key of a workflow service, so that a test chooses every interleaving."""

import json
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from itertools import count
from types import SimpleNamespace
from typing import Any

import msgspec
from support import Add, Job

import tidings
from tidings._call import Caller
from tidings._row import Row
from tidings._step_testing import MemoryHost, StepProbe
from tidings._wire import Cancellation, Delivery, StoredState
from tidings._workflow.format import WORKFLOW_ANSWERS_TYPE, WORKFLOW_TIMER_TYPE, token_of
from tidings.cx import Scope
from tidings.event import encode

HOUR = 3600
DAY = 24 * HOUR
TIMERS = "tidings.timers.flows"

Body = Callable[[tidings.Workflow[int]], Awaitable[object]]


class Start(tidings.Request[Any], topic="jobs", type="start.v1", key="key"):
    key: str = "a"
    text: str = ""


class FakeKey:
    """Assign `body` to deploy. A failed event blocks the key until `resume`."""

    def __init__(self, body: Body, **options: Any) -> None:
        self.body = body
        self.service = tidings.Service("flows", state=int)
        self.probe = StepProbe()
        self.now_ms = 10**12
        self.timers: dict[str, int] = {}
        self.outcomes: list[Any] = []
        # By the request's ID. A failure is a text such as `failed: why`.
        self.replies: dict[str, Any] = {}
        self.inputs: list[str] = []
        self.forwarded: list[Cancellation] = []
        self.forwarding_error: Exception | None = None
        self._row = Row("a", StoredState(1))
        self._pending: deque[Delivery] = deque()
        self._offsets = count()
        self._ids: dict[str, str] = {}
        self._hosts = defaultdict[int, MemoryHost](lambda: MemoryHost("", self.probe))

        @self.service.workflow(receives=[Job, Add], **options)
        async def flow(start: Start, wf: tidings.Workflow[int]) -> object:
            self.inputs.append(start.text)
            return await self.body(wf)

    @property
    def calls(self) -> list[str]:
        return list(self.probe.calls.elements())

    @property
    def last(self) -> str:
        outcome = self.outcomes[-1]
        return ": ".join(filter(None, [outcome["outcome"], outcome.get("error")]))

    def acked(self, field: str) -> list[Any]:
        return [item for outcome in self.outcomes for item in outcome.get(field, ())]

    def map(self, name: str) -> dict[str, Any]:
        entries = self._row._writes.get(f"tidings.{name}", {}).values()
        return {it.name: json.loads(bytes(it.value)) for it in entries if it}

    def refuse(self, *steps: str) -> None:
        for step in steps:
            self.probe.fail(step, 1, None, tidings.Fatal("refused"))

    def add(self, event: tidings.Event | tidings.RawEvent, id: str = "", **headers: str) -> None:
        """Appends an event without handling it. With an ID, a caller waits for its reply."""
        fields = json.loads(msgspec.json.encode(encode(event, id or None, headers)))
        self._append(fields | {"wants_reply": bool(id)})

    async def send(
        self, event: tidings.Event | tidings.RawEvent, id: str = "", **headers: str
    ) -> str:
        self.add(event, id, **headers)
        return await self.resume()

    async def start(self, id: str = "r1", text: str = "", **headers: str) -> str:
        return await self.send(Start(text=text), id, **headers)

    async def answer(self, *answers: int | str, context: str = "", is_late: bool = False) -> str:
        """A number is a reply, and a text is another outcome."""
        items = [
            {"index": n, "outcome": it if isinstance(it, str) else "replied", "reply": it}
            for n, it in enumerate(answers)
        ]
        page = {"items": items, "context": context or self.acked("asks")[-1]["context"]}
        data = {"key": "a", "ask": 1, "late": {"start": 0, "end": 1} if is_late else None}
        self._append({"type": WORKFLOW_ANSWERS_TYPE, "data": data, "answers": page})
        return await self.resume()

    async def cancel(self, id: str = "r1", force: bool = False) -> str:
        self.timers[f"tidings.{'terminate' if force else 'cancel'}:{token_of(id)}"] = 0
        return await self.resume()

    async def resume(self) -> str:
        return await self.advance(0)

    async def advance(self, seconds: float) -> str:
        """Handles the pending events and the due timers, and returns the last outcome."""
        end_ms = self.now_ms + round(seconds * 1000)
        while True:
            while self._pending:
                kind = await self._handle(self._pending[0])
                if kind in ("ack", "skip", "dead_letter"):
                    self._pending.popleft()
                elif kind not in ("checkpoint", "release"):
                    return self.last
            name = min(self.timers, key=self.timers.__getitem__, default="")
            if not name or self.timers[name] > end_ms:
                self.now_ms = end_ms
                return self.last
            self.now_ms = max(self.now_ms, self.timers.pop(name))
            data = {"key": "a", "name": name, "due_ms": self.now_ms}
            self._append({"type": WORKFLOW_TIMER_TYPE, "data": data, "key": "a"})

    def _append(self, fields: dict[str, Any]) -> None:
        offset = next(self._offsets)
        time = datetime.fromtimestamp(self.now_ms / 1000, UTC).isoformat()
        event = {"id": f"e{offset}", "offset": offset, "time": time, "ticket": f"t{offset}"}
        event |= {"token": str(offset), "attempt": 1, "fence": 1, "asked_ms": self.now_ms}
        event |= {} if "topic" in fields else {"topic": TIMERS, "key": "a"}
        self._pending.append(msgspec.json.decode(json.dumps(event | fields), type=Delivery))
        self._ids[f"t{offset}"] = self._pending[-1].id

    async def _forward(self, service: str, request: Cancellation) -> None:
        if self.forwarding_error:
            raise self.forwarding_error
        self.forwarded.append(request)

    async def _handle(self, event: Delivery) -> str:
        plan, host = self.service._plan, self._hosts[event.offset]
        client: Any = SimpleNamespace(_cancel=self._forward, _read_answers=None)
        clock_offset = self.now_ms / 1000
        scope = _FrozenScope("flows", (client, client), clock_offset, plan.handles_timer, {}, set())
        event.has_steps = bool(host.records)
        self._row.cancellations = tuple(name for name in self.timers if ":" in name)
        caller = Caller(plan)
        handler = caller.handler_of(event)
        assert handler
        [outcome] = await caller.call(handler, [event], scope, self._row, host)
        self._row.apply(outcome, 1)
        encoded = msgspec.json.encode(outcome)
        assert len(encoded) < 1 << 20
        self.outcomes.append(ack := json.loads(encoded))
        for name in outcome.cancel_timers or ():
            self.timers.pop(name, None)
        self.timers |= {name: self.now_ms + ms for name, ms in (outcome.timers or {}).items()}
        assert len(ack.keys() & {"reply", "reply_failure", "reply_later"}) <= 1
        for answer in [*ack.get("ticket_replies", ()), ack]:
            id = self._ids[answer["ticket"].split(".")[0]] if "ticket" in answer else event.id
            if failure := answer.get("failure") or answer.get("reply_failure"):
                self.replies[id] = f"{failure['outcome']}: {failure['error']}"
            elif "reply" in answer:
                self.replies[id] = answer["reply"]
        return outcome.outcome


class _FrozenScope(Scope):
    def now(self) -> datetime:
        return datetime.fromtimestamp(self.clock_offset, UTC)
