"""Opens and records the steps of a leased event, at whichever lease has that event now."""

import asyncio
import math
from time import monotonic
from typing import TYPE_CHECKING

import msgspec

from ._steps import unrecordable
from ._transport import Body
from ._wire import Delivery, OpenSteps, RecordedStep, Step
from .errors import Refused, Unavailable
from .failure import Fenced, NoCapacity, Unstorable

if TYPE_CHECKING:
    from ._run import Run

# A healthy node may wait so many seconds for its leader.
_WAIT = 3.0
# The seconds between two looks at an event that waits for its next lease.
_HAND_OVER_PAUSE = 0.02
_NO_CAPACITY = 507

_encode = msgspec.json.Encoder().encode


class LeasedStepLog:
    def __init__(self, run: "Run", delivery: Delivery) -> None:
        self._run = run
        self._delivery = delivery
        self.loop = run.task.get_loop()
        self.probe = run.lease_of(delivery).process.step_probe

    @property
    def drain_deadline(self) -> float | None:
        return self._run.lease_of(self._delivery).process.drain_deadline

    def is_interrupted(self) -> bool:
        event = self._delivery
        return self._run.lease_of(event).caller.stragglers.is_handling(event.topic, event.offset)

    async def open(self) -> OpenSteps:
        """A step may rest on the earlier events of its run, so their outcomes go first."""
        if self._run.has_several_events:
            self._run.release_unstarted()
            await self._run.lease_of(self._delivery).flush()
        page = await self._request("steps/open", {}, OpenSteps)
        steps = page.steps
        while page.next_step is not None:
            page = await self._request("steps/open", {"from_step": page.next_step}, OpenSteps)
            steps += page.steps
        # The last page has the current time.
        return msgspec.structs.replace(page, steps=steps)

    async def record(self, step: Step) -> Step | None:
        try:
            return (await self._request("steps", {"step": step}, RecordedStep)).step
        except Unstorable as error:
            if step.state != "succeeded":
                raise
            raise unrecordable(step.name) from error

    async def _request(self, route: str, fields: dict[str, object], expected: type[Body]) -> Body:
        run, event = self._run, self._delivery
        body = _encode({"topic": event.topic, "offset": event.offset, **fields})
        # An outage ends the call before its timeout does, so that it uses no attempt.
        deadline = run.last_request_at if monotonic() < run.last_request_at else math.inf
        lease = run.lease_of(event)

        def path() -> str:
            nonlocal lease
            lease = run.lease_of(event)
            return f"{lease.path}/{route}"

        while True:
            while run.lease_of(event).is_handed_over:
                if monotonic() > deadline:
                    raise Unavailable("a node has stopped, and no other has resumed the event")
                await asyncio.sleep(_HAND_OVER_PAUSE)
            try:
                return await lease.process.transport.request(
                    "POST",
                    path,
                    body,
                    expected,
                    deadline=deadline,
                    wait=_WAIT,
                    refusal=_NO_CAPACITY,
                )
            except Refused as refused:
                if refused.status == 413 and refused.code:
                    raise Unstorable(str(refused)) from None
                if refused.status == _NO_CAPACITY:
                    raise NoCapacity(f"a step was refused: {refused}", False) from None
                if refused.status not in (409, 410):
                    raise Unavailable(f"a step was refused: {refused}", False) from None
                # The response to a report says what has become of the lease and of the event.
                await lease.flush(is_forced=True)
                if not lease.is_handed_over:
                    raise Fenced(str(refused), False) from None
