"""The operations of one activation, which calls a workflow from its top until it must wait.

As with steps, the same coroutines serve both kinds of functions, and never yield in a thread.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from datetime import datetime
from functools import partial
from typing import Any, NoReturn, TypeVar

from msgspec import Raw

from .._decimals import parser_of
from .._protocol import token_of
from .._step_attempt import running_loop, yield_to_siblings
from .._step_values import RenamedField, decode_result, encode_result, result_type
from .._steps import check_name
from .._wire import (
    ActivationPage,
    NewAsk,
    NewRecord,
    NewWait,
    OpenWait,
    OperationKindInput,
    Record,
    Signal,
    SignalReply,
    Turn,
)
from ..ask import Ask
from ..cx import Cx, _encode_reply
from ..duration import Duration, due_time, millis, seconds
from ..errors import ServiceError
from ..event import Event, Request, declaration_of, decode_reply, encode, key_of, reply_type_of
from ..failure import (
    AskFailed,
    Fatal,
    Interrupted,
    Skip,
    StepCancelled,
    StepFailed,
    Unstorable,
    unwrap,
)
from ..plan import WorkflowPlan
from ..state import StateType
from .replay import Replay, WorkflowSteps, check_kind, current_once, overlap

_Result = TypeVar("_Result")

CANCELLED = "the run was cancelled"

# A longer backlog drains in several commits, so that their steps and writes fit their limits.
_SIGNALS_PER_ACTIVATION_MAX = 32

_ANSWER_TEXTS = {
    "no_reply": "the request was handled without a reply",
    "timeout": "the reply did not arrive in time",
    "expired": "the request's ticket expired",
    "cancelled": "the request was cancelled",
    "erased": "the request's key was erased",
}
# After any other outcome, the request may or may not have taken effect.
_KNOWN_OUTCOMES = ("replied", "failed", "dead_letter", "no_reply")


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
        self._replay = replay
        self._workflow = workflow
        self._state_type = state_type
        # The signals that were read and not taken. It is a copy, because a test can repeat a call.
        self._signals = list(self.info.signals)
        self._next_signals = self.info.next_signals
        self._n_signals = 0
        # The received events and their records, by the events' identities.
        self._received: dict[int, tuple[Event, Record]] = {}

    async def read_records(self) -> None:
        place = self.info.next_records
        while place is not None:
            page = await self._read_page(place)
            self._replay.records |= {record.name: record for record in page.records}
            place = page.next

    def value(self, name: str, make: Callable[[], object], returns: object) -> Any:
        """Like any step, it returns a coroutine only in an event loop."""
        self.steps.values.add(name)
        return self.steps.run(name, lambda _key: make(), returns, ..., {})

    def is_past_history(self) -> bool:
        return self._replay.has_reached_wait and not self.steps.unreached()

    def sleep(self, name: str, when: datetime | Duration) -> Coroutine[Any, Any, None]:
        return self._start(name, "sleep", partial(self._sleep, name, when))

    def receive(
        self,
        name: str,
        types: Any,
        timeout: Duration | None,
        until: datetime | None,
        where: Callable[[Any], object] | None,
    ) -> Coroutine[Any, Any, Any]:
        models = types if isinstance(types, tuple | list) else [types]
        return self._start(
            name, "receive", partial(self._receive, name, models, timeout, until, where)
        )

    def ask(
        self,
        name: str,
        service: str,
        requests: Iterable[Request[Any]],
        timeout: Duration,
        select: Callable[[list[Any]], object],
    ) -> Coroutine[Any, Any, Any]:
        """`select` turns the replies and failures into the result, or the failure to raise."""
        ask = partial(self._ask, name, service, list(requests), timeout, select)
        return self._start(name, "ask", ask)

    def once(
        self, name: str, change: Callable[[Cx], object], returns: object, uses_state: bool = True
    ) -> Coroutine[Any, Any, Any]:
        async def once() -> Any:
            check_name(name, "a once")
            return await self._once(name, change, returns, uses_state)

        return self._start(name, "once", once)

    def reply(self, signal: Event, reply: object) -> Coroutine[Any, Any, None]:
        _, record = self._received.get(id(signal), (None, None))
        name = f"{record.name}/reply" if record else "reply"

        def answer(_cx: Cx) -> None:
            if record is None:
                raise Unstorable("wf.reply needs the same object that wf.receive returned")
            encoded = _encode_reply(reply_type_of(type(signal)), reply)
            if record.ticket:
                self._replay.replies.append(SignalReply(record.ticket, encoded))

        return self._start(name, "once", partial(self._once, name, answer, Any, uses_state=False))

    def continue_as_new(self, event: Event) -> Coroutine[Any, Any, NoReturn]:
        return self._start("continue_as_new", "call", partial(self._continue_as_new, event))

    def check_ending(self) -> None:
        """Raises `Unstorable` if the run must not end here."""
        replay = self._replay
        if name := replay.active_wait or min(replay.active_onces, default=None):
            raise Unstorable(f"the function ended during {name!r}; await every operation")
        replay.check_awaited()
        self.steps.check_awaited("wf")
        replay.check_reached_wait("its end")

    def _start(
        self, name: str, kind: str, operation: Callable[[], Awaitable[object]]
    ) -> Coroutine[Any, Any, Any]:
        started = self._perform(name, operation)
        self._replay.unawaited[name] = (kind, started)
        return started

    async def _perform(self, name: str, operation: Callable[[], Awaitable[object]]) -> Any:
        self._replay.unawaited.pop(name, None)
        attempt = self.steps.attempt
        try:
            self._check_running()
            result = await operation()
        except asyncio.CancelledError:
            if attempt.suspension is None and not attempt.is_unwinding:
                advice = "use a `timeout` option instead of a race"
                attempt.suspend(Unstorable(f"the function cancelled {name!r}; {advice}"))
            raise
        except Exception as raised:
            error = unwrap(raised)
            is_final = isinstance(error, Fatal | Skip) and not isinstance(error, Unstorable)
            if is_final and error is not attempt.suspension:
                # Ending the run would commit the operation's partial changes.
                advice = "to fail the run, return a value and raise in the workflow function"
                error = Unstorable(f"{name!r} raised a final error ({advice})")
                error.__cause__ = raised
            await self.steps.unwind(error)
        if isinstance(result, StepFailed):
            raise result
        return result

    def _check_running(self) -> None:
        attempt = self.steps.attempt
        if attempt.suspension is not None:
            raise attempt.suspension
        if attempt.is_over or attempt.is_unwinding:
            raise Interrupted

    def _claim(self, name: str, kind: OperationKindInput) -> Record | None:
        """Returns the record to replay."""
        if frame := self.steps.attempt.frame:
            raise Unstorable(f"the {kind} {name!r} is inside the step {frame.name!r}; move it out")
        self._replay.claim(name, kind)
        if self.steps.finished(name):
            check_kind(name, "step", kind)
        self._replay.unhandled.clear()
        return self._replay.records.get(name)

    async def _wait(
        self, wait: NewWait, resolve: Callable[[OpenWait | None], Awaitable[Record]]
    ) -> Record:
        """`resolve` gets the open wait, or `None` for a new one. It suspends unless it is over."""
        name, replay = wait.name, self._replay
        check_name(name, "a wait")
        record = self._claim(name, wait.kind)
        open_wait = self.info.wait if self.info.wait and self.info.wait.name == name else None
        if wait.kind != "ask":
            replay.end_shield()
        if record and not open_wait:
            return record
        await self._become_only_operation(name)
        if open_wait:
            replay.has_reached_wait = True
        elif wait.kind == "ask" and not wait.keys:
            # An empty ask has no record, so a replay passes it on its way to the open wait.
            record = Record(name, "ask", "succeeded")
        else:
            replay.check_reached_wait(f"the new {wait.kind} {name!r}")
        record = record or await resolve(open_wait)
        replay.active_wait = None
        return record

    async def _become_only_operation(self, name: str) -> None:
        replay = self._replay
        if replay.active_wait:
            raise Unstorable(
                f"the function has two waits at once, {replay.active_wait!r} and {name!r}; "
                "use one receive with several types and a timeout, or one ask_all"
            )
        replay.active_wait = name
        await yield_to_siblings()
        self._check_alone(name)

    def _check_alone(self, name: str) -> None:
        self._check_running()
        if running := self.steps.attempt.unawaited:
            raise overlap(name, f"the step {running[0]!r}")
        if self._replay.active_onces:
            raise overlap(name, f"the once {min(self._replay.active_onces)!r}")
        self._replay.check_awaited()
        self.steps.check_awaited("wf")
        self.steps.check_none_dropped(name)

    def _suspend(self, name: str, turn: Turn) -> NoReturn:
        self._check_alone(name)
        self.stop = turn
        raise _Stopped(f"the run waits at {name!r}" if turn.wait else "the run continues as new")

    def _cancel_or_suspend(self, wait: NewWait) -> Record:
        if not self._replay.is_cancelling:
            self._suspend(wait.name, Turn("waiting", wait))
        self._replay.added[wait.name] = NewRecord(wait.name, wait.kind, cancelled=True)
        return Record(wait.name, wait.kind, "cancelled")

    def _cancelled(self, name: str, outcome_unknown: bool = False) -> StepCancelled:
        self._replay.note_failure(name, is_cancellation=True)
        return StepCancelled(name, CANCELLED, outcome_unknown)

    async def _sleep(self, name: str, when: datetime | Duration) -> StepCancelled | None:
        wait = NewWait(name, "sleep")

        async def resolve(_open_wait: OpenWait | None) -> Record:
            _set_deadline(wait, when)
            return self._cancel_or_suspend(wait)

        record = await self._wait(wait, resolve)
        return self._cancelled(name) if record.state == "cancelled" else None

    async def _receive(
        self,
        name: str,
        types: Iterable[type[Event]],
        timeout: Duration | None,
        until: datetime | None,
        where: Callable[[Any], object] | None,
    ) -> Event | StepCancelled | None:
        models = {declaration_of(model).type: model for model in types}
        wait, deadline = NewWait(name, "receive", types=list(models)), until or timeout

        def matches(sent_by_ms: int | None, signal: Signal) -> bool:
            is_late = sent_by_ms is not None and signal.sent_ms > sent_by_ms
            if is_late or signal.type not in models:
                return False
            parse = parser_of(models[signal.type])
            return where is None or bool(where(_decode(name, parse, signal.data)))

        async def resolve(open_wait: OpenWait | None) -> Record:
            for event_type, model in models.items():
                if event_type not in self._workflow.receives:
                    raise Unstorable(f"add {model.__name__} to the workflow's `receives`")
            if not open_wait and timeout is not None and (until or seconds(timeout) < 0):
                raise Unstorable(
                    f"the timeout of {name!r} is negative or combined with `until`; "
                    "for a fixed deadline, pass only `until=`"
                )
            if not open_wait and deadline is not None:
                _set_deadline(wait, deadline)
            sent_by_ms = (open_wait or wait).until_ms if until else None
            signal = await self._find_signal(partial(matches, sent_by_ms))
            if signal and self._n_signals < _SIGNALS_PER_ACTIVATION_MAX:
                return self._take(name, signal)
            if signal:
                wait.ready = True
                self._suspend(name, Turn("waiting", wait))
            if open_wait and open_wait.timed_out:
                self._replay.added[name] = NewRecord(name, "receive", timed_out=True)
                return Record(name, "receive", "timed_out")
            return self._cancel_or_suspend(wait)

        record = await self._wait(wait, resolve)
        if record.state == "cancelled":
            return self._cancelled(name)
        if record.state == "timed_out" and deadline is not None:
            return None
        if record.type not in models:
            raise _misfit(name, f"it is {record.type or 'a timeout'}")
        event: Event = _decode(name, parser_of(models[record.type]), record.value)
        self._received[id(event)] = (event, record)
        return event

    async def _find_signal(self, matches: Callable[[Signal], bool]) -> Signal | None:
        """Returns the oldest match, and reads further pages only while there is none."""
        found = next(filter(matches, self._signals), None)
        while found is None and self._next_signals is not None:
            page = await self._read_page(self._next_signals)
            self._signals += page.signals
            self._next_signals = page.next
            found = next(filter(matches, page.signals), None)
        return found

    def _take(self, name: str, signal: Signal) -> Record:
        self._signals.remove(signal)
        self._n_signals += 1
        self._replay.added[name] = NewRecord(name, "receive", signal=signal.place)
        record = Record(name, "receive", "succeeded", signal.data)
        record.type, record.ticket = signal.type, signal.ticket
        return record

    async def _read_page(self, place: str) -> ActivationPage:
        cx = self.cx
        with cx._reading():
            reader, token = cx._reader(is_blocking=running_loop() is None), cx._delivery.token
            return await reader._read_activation(cx.service, token, place, cx._read_timeout())

    async def _ask(
        self,
        name: str,
        service: str,
        requests: list[Request[Any]],
        timeout: Duration,
        select: Callable[[list[Any]], object],
    ) -> object:
        wait = NewWait(name, "ask", service=service)
        wait.keys = [key_of(request) or "" for request in requests]

        async def resolve(open_wait: OpenWait | None) -> Record:
            if open_wait:
                # It stays open, so that a compensation never overlaps the work that it undoes.
                wait.cancel_requests = self._replay.is_cancelling
                self._suspend(name, Turn("waiting", wait))
            if not self._replay.is_cancelling:
                Ask(self.cx, NewAsk(0, 0, wait.requests), None, {}).add_all(service, requests)
                wait.types = list(dict.fromkeys(declaration_of(type(it)).type for it in requests))
                wait.timeout_ms = millis(timeout)
            return self._cancel_or_suspend(wait)

        record = await self._wait(wait, resolve)
        if record.input_hash not in (None, token_of("\n".join(wait.keys))[:16]):
            raise Unstorable(
                f"the ask {name!r} was sent with other keys or in another order, so its replies "
                "would not match; sort the requests, and use wf.uuid for new keys"
            )
        if record.state == "cancelled":
            cancelled = self._cancelled(name, outcome_unknown=bool(record.answers))
            cancelled.results = _results_of(record, requests) if record.answers else []
            return cancelled
        if record.state == "failed":
            self._replay.note_failure(name, is_cancellation=False)
        return select(_results_of(record, requests))

    async def _once(
        self, name: str, change: Callable[[Cx], object], returns: object, uses_state: bool
    ) -> Any:
        record = self._claim(name, "once")
        try:
            adapter = result_type(change, returns)
        except Exception as error:
            reason = f"the once {name!r} needs `returns=` with a type that Pydantic supports"
            raise Unstorable(reason) from error
        if record is None:
            self.steps.check_none_dropped(name)
            running = [*self.steps.attempt.unawaited, *self._replay.active_onces]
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
            self._replay.added[name] = NewRecord(name, "once", value)
            record = Record(name, "once", "succeeded", value)
        return _decode(name, partial(decode_result, adapter), record.value)

    async def _change(self, name: str, change: Callable[[Cx], object]) -> object:
        cx, state_type = self.cx, self._state_type
        fresh = state_type.load_initial() if state_type and cx._ack.delete_state else None
        if fresh:
            cx._state = fresh.state
        self._replay.active_onces.add(name)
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
        self._replay.active_onces.remove(name)
        if cx._tickets:
            raise Unstorable(f"the once {name!r} takes a ticket; use wf.reply, or return the reply")
        if fresh and state_type and state_type.encode_change(cx._state, fresh).stored:
            raise Unstorable(
                f"the once {name!r} changes a state that the same commit deletes; "
                "assign an empty state instead of deleting it, or sleep in between"
            )
        return result

    async def _continue_as_new(self, event: Event) -> NoReturn:
        await self._become_only_operation("continue_as_new")
        self._replay.check_reached_wait("continue_as_new")
        try:
            new = encode(event, None, None)
        except ValueError as error:
            raise Unstorable("cannot encode the event of continue_as_new") from error
        if new.type != self.info.workflow or new.key != self.cx.key:
            raise Unstorable("continue_as_new needs an event with the run's start type and key")
        self._suspend("continue_as_new", Turn("continued", value=new.data))


def _set_deadline(wait: NewWait, when: datetime | Duration) -> None:
    if isinstance(when, datetime):
        wait.until_ms = millis(due_time(when).timestamp())
    else:
        wait.timeout_ms = millis(when)


def _results_of(record: Record, requests: list[Request[Any]]) -> list[Any]:
    name, answers = record.name, record.answers
    if len(answers) != len(requests):
        raise _misfit(name, f"it has {len(answers)} answers for {len(requests)} requests")
    results: list[Any] = []
    for request, answer in zip(requests, answers, strict=True):
        outcome = answer.outcome
        if outcome == "replied":
            parse = partial(decode_reply, type(request))
            results.append(_decode(name, parse, answer.reply))
        else:
            text = answer.error or _ANSWER_TEXTS.get(outcome, "the answer is unavailable")
            results.append(AskFailed(name, text, outcome not in _KNOWN_OUTCOMES, outcome, results))
    return results


def _decode(name: str, parse: Callable[[bytes], _Result], json: Raw) -> _Result:
    try:
        return parse(bytes(json) or b"null")
    except RenamedField as error:
        # During a rolling deploy, another instance may know both fields.
        raise ServiceError(f"the recorded value of {name!r} does not match its type") from error
    except Exception as error:
        raise _misfit(name, "it cannot be decoded") from error


def _misfit(name: str, reason: str) -> Unstorable:
    return Unstorable(
        f"the recorded value of {name!r} does not match its type, because {reason}; "
        "deploy a version that accepts it"
    )
