"""Scripts the activations of one key's runs, so that a test of a replay rule needs no node."""

import json
from collections import defaultdict
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from itertools import count
from typing import Any

import msgspec
from support import Add, Job

import tidings
from tidings._call import Caller
from tidings._protocol import token_of
from tidings._row import Row
from tidings._step_testing import MemoryHost, StepProbe
from tidings._wire import ActivationInfo, Delivery, NewWait, Record, RecordedAnswer, StoredState
from tidings._workflow.memory import MemoryKey
from tidings.cx import Scope
from tidings.event import encode

HOUR = 3600
DAY = 24 * HOUR

Body = Callable[[tidings.Workflow[int]], Awaitable[object]]


class Start(tidings.Request[Any], topic="jobs", type="start.v1", key="key"):
    key: str = "a"
    text: str = ""


class FakeKey:
    """Assign `body` to deploy. A failed event is handled again by the next call."""

    def __init__(self, body: Body, **options: Any) -> None:
        self.body = body
        self.service = tidings.Service("flows", state=int)
        self.probe = StepProbe()
        self.now_ms = 10**12
        self.outcomes: list[Any] = []
        # By the run's ID. A failure is a text such as `failed: why`.
        self.results: dict[str, Any] = {}
        self.n_activations = 0
        self.is_cancelling = False
        # The open wait, as the turn that began it has described it.
        self.wait: NewWait | None = None
        self._due_ms: int | None = None
        self._memory = MemoryKey(self.service._plan)
        self._row = Row("a", StoredState(1))
        self._pending: Delivery | None = None
        self._offsets = count()
        self._hosts = defaultdict[int, MemoryHost](lambda: MemoryHost("", self.probe))

        @self.service.workflow(receives=[Job, Add], **options)
        async def flow(start: Start, wf: tidings.Workflow[int]) -> object:
            self.n_activations += 1
            return await self.body(wf)

    @property
    def calls(self) -> list[str]:
        return list(self.probe.calls.elements())

    @property
    def last(self) -> str:
        outcome = self.outcomes[-1]
        return ": ".join(filter(None, [outcome["outcome"], outcome.get("error")]))

    @property
    def turns(self) -> list[Any]:
        return [outcome["turn"] for outcome in self.outcomes if "turn" in outcome]

    @property
    def asks(self) -> list[Any]:
        return [turn["wait"] for turn in self.turns if "requests" in turn.get("wait", ())]

    @property
    def emitted(self) -> list[Any]:
        return [event for outcome in self.outcomes for event in outcome.get("emit", ())]

    def refuse(self, *steps: str) -> None:
        for step in steps:
            self.probe.fail(step, 1, None, tidings.Fatal("refused"))

    async def send(self, event: tidings.Event, id: str | None = None) -> str:
        delivery = self._delivery(json.loads(msgspec.json.encode(encode(event, id, None))))
        delivery.activation = self._memory.activation_for(delivery)
        return await self._handle(delivery)

    async def start(self, id: str = "r1") -> str:
        return await self.send(Start(), id)

    async def answer(self, *answers: int | str) -> str:
        """Ends the open ask. A number is a reply, and a text is another outcome."""
        assert self.wait
        failures = [answer for answer in answers if isinstance(answer, str)]
        is_cancelled = self.is_cancelling and "cancelled" in failures
        state = "cancelled" if is_cancelled else "failed" if failures else "succeeded"
        record = Record(self.wait.name, "ask", state)
        record.input_hash = token_of("\n".join(self.wait.keys))[:16]
        record.answers = tuple(
            RecordedAnswer(answer)
            if isinstance(answer, str)
            else RecordedAnswer("replied", reply=msgspec.Raw(str(answer)))
            for answer in answers
        )
        info = self._memory.wake()
        info.records = [*info.records, record]
        return await self._wake(info)

    async def cancel(self) -> str:
        self.is_cancelling = True
        return await (self.resume() if self._pending else self._wake(self._memory.wake()))

    async def resume(self) -> str:
        return await self.advance(0)

    async def advance(self, seconds: float) -> str:
        """Repeats a failed event, ends the waits that are due, and returns the last outcome."""
        end_ms = self.now_ms + round(seconds * 1000)
        if self._pending:
            await self._handle(self._pending)
        while not self._pending and self._due_ms is not None and self._due_ms <= end_ms:
            self.now_ms, info = max(self.now_ms, self._due_ms), self._memory.wake()
            assert self.wait and info.wait
            if self.wait.kind == "sleep":
                info.records = [*info.records, Record(self.wait.name, "sleep", "succeeded")]
            info.wait.timed_out = self.wait.kind == "receive" and not self.wait.ready
            await self._wake(info)
        if not self._pending:
            self.now_ms = end_ms
        return self.last

    def _delivery(self, fields: dict[str, Any]) -> Delivery:
        offset = next(self._offsets)
        time = datetime.fromtimestamp(self.now_ms / 1000, UTC).isoformat()
        event = {"id": f"e{offset}", "offset": offset, "time": time, "ticket": f"t{offset}"}
        event |= {"token": str(offset), "attempt": 1, "fence": 1}
        return msgspec.json.decode(json.dumps(event | fields), type=Delivery)

    async def _wake(self, info: ActivationInfo) -> str:
        event = self._delivery({"topic": "tidings.timers.flows", "type": "tidings.x", "key": "a"})
        event.activation = info
        return await self._handle(event)

    async def _handle(self, event: Delivery) -> str:
        plan, host = self.service._plan, self._hosts[event.offset]
        scope = _FrozenScope("flows", None, self.now_ms / 1000, plan.handles_timer, {}, set())
        event.has_steps = bool(host.records)
        if info := event.activation:
            info.cancelling = self.is_cancelling
        caller = Caller(plan)
        handler = caller.handler_of(event)
        assert handler
        [outcome] = await caller.call(handler, [event], scope, self._row, host)
        self._row.apply(outcome, 1)
        self.outcomes.append(json.loads(msgspec.json.encode(outcome)))
        if outcome.outcome == "release":
            return await self._handle(event)
        self._pending = None if outcome.outcome in ("ack", "skip", "dead_letter") else event
        if outcome.outcome == "ack":
            self._memory.commit(event, outcome.turn, host.records)
        if info and (turn := outcome.turn):
            self.is_cancelling &= not turn.cancellation_raised and turn.wait is not None
            self._note_wait(turn.wait)
            if turn.ending == "completed":
                self.results[info.run] = json.loads(bytes(turn.value))
            elif turn.ending != "waiting":
                self.results[info.run] = f"{turn.ending}: {turn.error}"
        return self.last

    def _note_wait(self, wait: NewWait | None) -> None:
        if wait is None or wait.kind == "ask":
            self.wait, self._due_ms = wait, None
        elif self.wait is None or self.wait.name != wait.name:
            delay_ms = 0 if wait.ready else wait.timeout_ms
            self.wait = wait
            self._due_ms = wait.until_ms if delay_ms is None else self.now_ms + delay_ms


class _FrozenScope(Scope):
    def now(self) -> datetime:
        return datetime.fromtimestamp(self.clock_offset, UTC)
