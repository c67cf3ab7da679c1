"""The operations of one activation, which calls a workflow from its top until it must wait.

As with steps, the same coroutines serve both kinds of functions, and never yield in a thread.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, NoReturn, TypeAlias

from msgspec import Raw

from .._step_attempt import running_loop
from .._step_spec import check_name
from .._step_values import decode_result, encode_result, result_type
from .._wire import NewRecord, OperationKindInput, Record, TicketReply, Turn
from ..cx import Cx, _encode_reply
from ..event import Event, encode, reply_type_of
from ..failure import Fatal, Interrupted, Skip, StepCancelled, StepFailed, Unstorable, unwrap
from ..plan import WorkflowPlan
from ..state import StateType
from .replay import Replay, check_kind, check_outside_once, current_once, overlap
from .steps import WorkflowSteps
from .timers import has_native_timer
from .waits import Signals, decode, read_page

_TIMER_ADVICE = "pass `timeout=` to the wait, or race it against wf.sleep in wf.select"

_Operation: TypeAlias = Callable[[], Awaitable[object]]


def ends_run(error: BaseException | None) -> bool:
    return isinstance(error, Fatal | Skip) and not isinstance(error, Unstorable)


class _Stopped(Exception):
    """Ends an activation at an unfinished wait, or at `continue_as_new`."""


class Activation:
    """An operation returns a failure for the function to see. Raising one suspends the attempt."""

    def __init__(
        self,
        cx: Cx,
        replay: Replay,
        steps: WorkflowSteps,
        workflow: WorkflowPlan,
        state_type: StateType | None,
    ) -> None:
        self.cx = cx
        self.info = replay.info
        self.steps = steps
        # Once this is set, nothing that the function does has any effect.
        self.stop: Turn | None = None
        self.replay = replay
        self._state_type = state_type
        self.signals = Signals(cx, replay, workflow.receives)
        # How many of the ack's emitted events and asks belong to the onces so far.
        self._n_emitted = self._n_asks = 0

    async def read_records(self) -> None:
        place = self.info.next_records
        while place is not None:
            page = await read_page(self.cx, place)
            self.replay.records |= {record.name: record for record in page.records}
            place = page.next

    def once(
        self, name: str, change: Callable[[Cx], object], returns: object, uses_state: bool = True
    ) -> Coroutine[Any, Any, Any]:
        async def once() -> Any:
            check_name(name, "a once")
            return await self._once(name, change, returns, uses_state)

        return self.start(name, "once", once)

    def reply(self, signal: Event, reply: object) -> Coroutine[Any, Any, None]:
        _, record = self.signals.received.get(id(signal), (None, None))
        name = f"{record.name}/reply" if record else "reply"

        def answer(_cx: Cx) -> None:
            if record is None:
                raise Unstorable("wf.reply needs the same object that wf.receive returned")
            encoded = _encode_reply(reply_type_of(type(signal)), reply)
            if record.ticket:
                self.replay.replies.append(TicketReply(record.ticket, encoded))

        once = partial(self._once, name, answer, Any, uses_state=False, is_reply=True)
        return self.start(name, "once", once)

    def continue_as_new(self, event: Event) -> Coroutine[Any, Any, NoReturn]:
        return self.start("continue_as_new", "call", partial(self._continue_as_new, event))

    async def check_ending(self, has_returned: bool) -> None:
        """Raises `Unstorable` if the run must not end here."""
        replay = self.replay
        if name := replay.active_wait or min(replay.active_onces, default=None):
            raise Unstorable(f"the function ended during {name!r}; await every operation")
        await self.steps.races.abandon_losers()
        replay.check_awaited()
        replay.check_handles(has_returned)
        self.steps.check_awaited()
        self.steps.races.check_timers(is_end=True)
        self.steps.fit.check_reached_wait("the run would end")

    def start(
        self, name: str, kind: str, operation: _Operation, has_only_steps: bool = False
    ) -> Coroutine[Any, Any, Any]:
        started = self.perform(name, operation, has_only_steps)
        self.replay.unawaited[name] = (kind, started)
        return started

    async def perform(self, name: str, operation: _Operation, has_only_steps: bool = False) -> Any:
        """The function may cancel only steps, because their records make a replay do the same."""
        self.replay.unawaited.pop(name, None)
        attempt = self.steps.attempt
        try:
            self._check_running()
            result = await operation()
        except asyncio.CancelledError:
            if attempt.suspension is None and not (attempt.is_unwinding or has_only_steps):
                attempt.suspend(Unstorable(f"the function cancelled {name!r}; {_TIMER_ADVICE}"))
            raise
        except Exception as raised:
            error = unwrap(raised)
            if ends_run(error) and error is not attempt.suspension:
                # Ending the run would commit the operation's partial changes.
                advice = "to fail the run, return a value and raise in the workflow function"
                error = Unstorable(f"{name!r} raised a final error ({advice})")
                error.__cause__ = raised
            await self.steps.unwind(error)
        if isinstance(result, StepFailed):
            self.replay.note_failure(result.name, isinstance(result, StepCancelled))
            raise result
        return result

    def _check_running(self) -> None:
        attempt = self.steps.attempt
        if attempt.suspension is not None:
            raise attempt.suspension
        if attempt.is_over or attempt.is_unwinding:
            raise Interrupted

    def check_place(self, name: str, kind: str) -> None:
        check_outside_once(name, kind)
        if frame := self.steps.attempt.frame:
            raise Unstorable(f"the {kind} {name!r} is inside the step {frame.name!r}; move it out")
        self.replay.unhandled.clear()

    def claim(self, name: str, kind: OperationKindInput) -> Record | None:
        """Returns the record to replay."""
        self.check_place(name, kind)
        self.replay.claim(name, kind)
        if self.steps.records.finished(name):
            check_kind(name, "step", kind)
        return self.replay.records.get(name)

    async def become_only_operation(self, name: str) -> None:
        """The caller must clear `active_wait` unless it suspends."""
        replay = self.replay
        if replay.active_wait:
            raise Unstorable(
                f"the function has two waits at once, {replay.active_wait!r} and {name!r}; "
                "use wf.select or wf.join"
            )
        replay.active_wait = name
        await self.steps.attempt.idle()
        self._check_alone(name)

    def _check_alone(self, name: str) -> None:
        self._check_running()
        self.steps.races.check_timers()
        if running := self.steps.attempt.unawaited:
            raise overlap(name, f"the step {running[0]!r}")
        if self.replay.active_onces:
            raise overlap(name, f"the once {min(self.replay.active_onces)!r}")
        self.replay.check_awaited()
        self.steps.check_awaited()

    def suspend(self, name: str, turn: Turn) -> NoReturn:
        self._check_alone(name)
        if turn.wait and has_native_timer(self.steps.attempt):
            raise Unstorable(
                f"the wait {name!r} runs under a timer of asyncio, which cannot wake a waiting "
                f"run; {_TIMER_ADVICE}"
            )
        self.stop = turn
        raise _Stopped(f"the run waits at {name!r}" if turn.wait else "the run continues as new")

    async def _once(
        self,
        name: str,
        change: Callable[[Cx], object],
        returns: object,
        uses_state: bool,
        is_reply: bool = False,
    ) -> Any:
        record = self.claim(name, "once")
        try:
            adapter = result_type(change, returns)
        except Exception as error:
            reason = f"the once {name!r} needs `returns=` with a type that Pydantic supports"
            raise Unstorable(reason) from error
        if record is None:
            self.steps.races.check_timers()
            if not is_reply:
                self.steps.fit.check_reached_wait(f"the new once or emit {name!r} would run")
            running = [*self.steps.attempt.unawaited, *self.replay.active_onces]
            if uses_state and running:
                raise Unstorable(
                    f"the once {name!r} overlaps {running[0]!r}, so a retry might change the "
                    "state in another order; call it before or after the concurrent work"
                )
            result = await self._change(name, change)
            try:
                value = Raw(encode_result(adapter, result))
            except Exception as error:
                raise Unstorable(f"cannot record the result of the once {name!r}") from error
            new, ack = NewRecord(name, "once", value), self.cx._ack
            new.n_emitted = len(ack.emit or ()) - self._n_emitted
            new.n_asks = len(ack.asks or ()) - self._n_asks
            self._n_emitted += new.n_emitted
            self._n_asks += new.n_asks
            self.replay.add(new)
            record = Record(name, "once", "succeeded", value)
        return decode(name, partial(decode_result, adapter), record.value)

    async def _change(self, name: str, change: Callable[[Cx], object]) -> object:
        cx, state_type = self.cx, self._state_type
        fresh = state_type.load_initial() if state_type and cx._ack.delete_state else None
        if fresh:
            cx._state = fresh.state
        self.replay.active_onces.add(name)
        token = current_once.set(name)
        try:
            result = change(cx)
            if inspect.isawaitable(result):
                if running_loop() is None:
                    raise Unstorable(f"the once {name!r} is async, so write an async workflow")
                result = await result
        finally:
            current_once.reset(token)
        self._check_running()
        self.replay.active_onces.remove(name)
        self.steps.attempt.notify()
        if cx._tickets:
            raise Unstorable(f"the once {name!r} takes a ticket; use wf.reply, or return the reply")
        if fresh and state_type and state_type.encode_change(cx._state, fresh).stored:
            raise Unstorable(
                f"the once {name!r} changes a state that the same commit deletes; "
                "assign an empty state instead of deleting it, or sleep in between"
            )
        return result

    async def _continue_as_new(self, event: Event) -> NoReturn:
        await self.steps.races.abandon_losers()
        await self.become_only_operation("continue_as_new")
        self.steps.fit.check_reached_wait("the run would continue as new")
        try:
            new = encode(event, None, None)
        except ValueError as error:
            raise Unstorable("cannot encode the event of continue_as_new") from error
        if new.type != self.info.workflow or new.key != self.cx.key:
            raise Unstorable("continue_as_new needs an event with the run's start type and key")
        self.suspend("continue_as_new", Turn("continued", value=new.data))
