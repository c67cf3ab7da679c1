"""Opens and records a leased event's steps, at any node."""

import asyncio
import math
from time import monotonic
from typing import Protocol

import msgspec

from ._call import Caller
from ._process import Process
from ._protocol import STALE_TOKEN
from ._step_spec import unrecordable
from ._transport import Body
from ._wire import (
    ClientHead,
    FrameOp,
    OpenSteps,
    OpenStepsRequest,
    RecordedStep,
    RecordStepRequest,
    Step,
)
from .errors import Refused, Unavailable
from .failure import Fenced, NoCapacity, Unstorable

# A healthy node may wait this many seconds for its leader.
_WAIT = 3.0
_NO_CAPACITY = 507

_encode = msgspec.json.Encoder().encode


class StepRun(Protocol):
    task: asyncio.Task[None]
    has_timed_out: bool
    was_told_to_stop: bool

    @property
    def may_succeed(self) -> bool: ...

    @property
    def last_request_at(self) -> float: ...

    async def flush(self, deadline: float) -> bool: ...


class LeasedStepLog:
    def __init__(self, run: StepRun, token: str, caller: Caller, process: Process) -> None:
        self._run = run
        self._token = token
        self._caller = caller
        self._process = process
        self.loop = run.task.get_loop()
        self.probe = process.step_probe

    @property
    def drain_deadline(self) -> float | None:
        return self._process.drain_deadline

    def is_interrupted(self) -> bool:
        if not (self._run.has_timed_out or self._caller.stragglers.is_handling(self._token)):
            return False
        self._run.was_told_to_stop = True
        return True

    def takes_late_result(self) -> bool:
        return self._run.may_succeed and self._caller.stragglers.is_handling(self._token)

    async def open(self) -> OpenSteps:
        """A step may depend on its run's earlier events, so their outcomes go first."""
        if not await self._run.flush(self._deadline()):
            raise Unavailable("no node has confirmed the outcomes of the earlier events")
        request, steps = OpenStepsRequest(self._token), []
        while True:
            page = await self._request("open_steps", "steps/open", request, OpenSteps)
            steps += page.steps
            if page.next_step is None:
                # The last page has the current time.
                return msgspec.structs.replace(page, steps=steps)
            request.from_step = page.next_step

    async def record(self, step: Step) -> Step | None:
        # The node derives these fields from `abandoned`.
        new = msgspec.structs.replace(step, state="succeeded", error=None)
        request = RecordStepRequest(self._token, new if step.abandoned else step)
        try:
            return (await self._request("record_step", "steps", request, RecordedStep)).step
        except Unstorable as error:
            if step.state != "succeeded":
                raise
            raise unrecordable(step.name) from error

    def _deadline(self) -> float:
        """An outage ends the call before its timeout does, so that it uses no attempt."""
        return self._run.last_request_at if monotonic() < self._run.last_request_at else math.inf

    async def _request(self, op: FrameOp, route: str, body: object, expected: type[Body]) -> Body:
        service = self._caller.plan.name
        try:
            return await self._process.transport.request(
                "POST",
                f"/v1/services/{service}/{route}",
                _encode(body),
                expected,
                deadline=self._deadline(),
                wait=_WAIT,
                head=ClientHead(op, service=service),
                refusal=_NO_CAPACITY,
            )
        except Refused as refused:
            if refused.code == STALE_TOKEN:
                raise Fenced(str(refused), False) from None
            if refused.status == 413 and refused.code:
                raise Unstorable(str(refused)) from None
            error = NoCapacity if refused.status == _NO_CAPACITY else Unavailable
            raise error(f"a step was rejected: {refused}", False) from None
