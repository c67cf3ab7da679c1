"""The operations of one activation, which calls a workflow from its top until it must wait.

As with steps, the same coroutines serve both kinds of functions, and never yield in a thread.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Any, NoReturn, TypeVar

import msgspec

from .._decimals import parser_of
from .._step_attempt import running_loop, yield_to_siblings
from .._step_values import RenamedField, decode_result, encode_result, result_type
from .._steps import check_name
from .._wire import NewAsk
from ..ask import Ask, encode_context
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
from ..state import StateType
from .format import (
    PARENT_HEADER,
    REQUEST_MS_MAX,
    SIGNAL_BYTES_MAX,
    WAKE_TIMER,
    WORKFLOW_ASK_TYPE,
    AskResult,
    Operation,
    Record,
    RecordOutcome,
    Signal,
    Value,
    Wait,
    token_of,
)
from .journal import value_of
from .replay import Replay, WorkflowSteps, check_kind, current_once, overlap
from .store import CANCELLED, RunStore

_Result = TypeVar("_Result")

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


@dataclass(slots=True)
class Trigger:
    """What the waking event offers to the open wait."""

    # The wake timer's due time.
    due_ms: int | None = None
    # It becomes `None` once a `receive` has taken it.
    signal: Signal | None = None
    answers: list[AskResult] | None = None


@dataclass(eq=False)
class Waiting(Exception):
    """Ends an activation at an unfinished wait."""

    wait: Wait
    # The keys whose requests must be cancelled.
    cancelled_keys: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        return f"the run waits at {self.wait.name!r}"


@dataclass(eq=False)
class Continuing(Exception):
    """Ends an activation at `continue_as_new`."""

    input: Value

    def __str__(self) -> str:
        return "the run continues as new"


class Activation:
    """An operation returns a failure for the function to see. Raising one suspends the attempt."""

    def __init__(
        self,
        store: RunStore,
        replay: Replay,
        steps: WorkflowSteps,
        trigger: Trigger,
        state_type: StateType | None,
    ) -> None:
        self.cx = store.draft.cx
        self.run = replay.run
        self.steps = steps
        # Once this is set, nothing that the function does has any effect.
        self.stop: Waiting | Continuing | None = None
        self._store = store
        self._draft = store.draft
        self._replay = replay
        self._trigger = trigger
        self._state_type = state_type
        self._n_signals = 0
        # Unlike a pending cancellation, a stored one is the same in every attempt.
        self._was_cancelled = self.run.cancellation == "requested"
        # The received events and their records, by the events' identities.
        self._received: dict[int, tuple[Event, Record]] = {}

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
            if record.ticket in self.run.signal_tickets:
                self.run.signal_tickets.remove(record.ticket)
                self._draft.answer(record.ticket, encoded)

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

    def _claim(self, name: str, kind: Operation) -> Record | None:
        """Returns the record to replay."""
        if frame := self.steps.attempt.frame:
            raise Unstorable(f"the {kind} {name!r} is inside the step {frame.name!r}; move it out")
        self._replay.claim(name, kind)
        if self.steps.finished(name):
            check_kind(name, "step", kind)
        self._replay.unhandled.clear()
        return self._replay.journal.records.get(name)

    async def _wait(
        self, name: str, kind: Operation, resolve: Callable[[Wait, bool], Awaitable[Record]]
    ) -> Record:
        """`resolve` gets the wait and whether it is new. It suspends unless the wait is over."""
        check_name(name, "a wait")
        replay, record = self._replay, self._claim(name, kind)
        if record is None:
            await self._become_only_operation(name)
        if kind != "ask":
            replay.end_shield()
        if record:
            return record
        if (wait := self.run.wait) and wait.name == name:
            replay.has_reached_wait = True
        else:
            replay.check_reached_wait(f"the new {kind} {name!r}")
            wait = Wait(name, kind, self._draft.now_ms())
        record = replay.added[name] = await resolve(wait, wait is not self.run.wait)
        if kind != "ask":
            self._draft.timers[WAKE_TIMER] = None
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

    def _suspend(self, name: str, stop: Waiting | Continuing) -> NoReturn:
        self._check_alone(name)
        self.stop = stop
        raise stop

    def _record(self, wait: Wait, outcome: RecordOutcome, json: bytes = b"") -> Record:
        # The wait ended with the waking event, however long later steps are retried.
        end_ms = min(self._draft.now_ms(), round(self.cx.time.timestamp() * 1000))
        duration_ms = max(0, end_ms - wait.started_ms)
        return Record(wait.name, wait.kind, outcome, wait.started_ms, duration_ms, value_of(json))

    def _cancelled(self, name: str, outcome_unknown: bool = False) -> StepCancelled:
        self._replay.note_failure(name, is_cancellation=True)
        return StepCancelled(name, CANCELLED, outcome_unknown)

    def _set_deadline(self, wait: Wait, when: datetime | Duration) -> None:
        if isinstance(when, datetime):
            wait.until_ms = millis(due_time(when).timestamp())
        else:
            wait.until_ms = wait.started_ms + millis(when)
        self._draft.timers[WAKE_TIMER] = max(0, wait.until_ms - wait.started_ms)

    async def _sleep(self, name: str, when: datetime | Duration) -> StepCancelled | None:
        async def resolve(wait: Wait, is_new: bool) -> Record:
            if not is_new and self._trigger.due_ms is not None:
                return self._record(wait, "succeeded")
            if self._replay.is_cancelling:
                return self._record(wait, "cancelled")
            if is_new:
                self._set_deadline(wait, when)
            self._suspend(name, Waiting(wait))

        record = await self._wait(name, "sleep", resolve)
        return self._cancelled(name) if record.outcome == "cancelled" else None

    async def _receive(
        self,
        name: str,
        types: Iterable[type[Event]],
        timeout: Duration | None,
        until: datetime | None,
        where: Callable[[Any], object] | None,
    ) -> Event | StepCancelled | None:
        models = {declaration_of(model).type: model for model in types}
        deadline = until or timeout

        def matches(wait: Wait, signal: Signal) -> bool:
            if until and wait.until_ms is not None and signal.arrived_ms > wait.until_ms:
                return False
            if signal.type not in models or (signal.run and signal.run != self.run.token):
                return False
            parse = parser_of(models[signal.type])
            return where is None or bool(where(_decode(name, parse, signal.json.encode())))

        async def resolve(wait: Wait, is_new: bool) -> Record:
            for event_type, model in models.items():
                if not self._store.receives(self.run, event_type):
                    raise Unstorable(f"add {model.__name__} to the workflow's `receives`")
            if is_new and timeout is not None and (until or seconds(timeout) < 0):
                raise Unstorable(
                    f"the timeout of {name!r} is negative or combined with `until`; "
                    "for a fixed deadline, pass only `until=`"
                )
            if is_new and deadline is not None:
                self._set_deadline(wait, deadline)
            wait.types = list(models)
            return await self._resolve_receive(wait, is_new, partial(matches, wait))

        record = await self._wait(name, "receive", resolve)
        if record.outcome == "cancelled":
            return self._cancelled(name)
        if record.outcome == "timed_out" and deadline is not None:
            return None
        if record.type not in models:
            raise _misfit(name, f"it is {record.type or 'a timeout'}")
        event: Event = _decode(name, parser_of(models[record.type]), self._json_of(record))
        self._received[id(event)] = (event, record)
        return event

    async def _resolve_receive(
        self, wait: Wait, is_new: bool, matches: Callable[[Signal], bool]
    ) -> Record:
        trigger, buffered = self._trigger, await self._store.signals()
        entry = next((name for name, signal in buffered.items() if matches(signal)), None)
        # The run must not advance with an event that will become a dead letter.
        is_oversized = (
            trigger.signal and len(msgspec.json.encode(trigger.signal)) > SIGNAL_BYTES_MAX
        )
        if entry and self._n_signals < _SIGNALS_PER_ACTIVATION_MAX and not is_oversized:
            return self._take(wait, await self._store.remove_signal(entry))
        if not entry and (arriving := trigger.signal) and matches(arriving):
            trigger.signal = None
            return self._take(wait, arriving)
        if not is_new and trigger.due_ms is not None and wait.until_ms is not None:
            if trigger.due_ms >= wait.until_ms:
                return self._record(wait, "timed_out")
            self._draft.timers[WAKE_TIMER] = max(0, wait.until_ms - self._draft.now_ms())
        # An unwanted signal may not fit the buffer, so the cancel timer's event compensates.
        if self._replay.is_cancelling and not entry and trigger.signal is None:
            return self._record(wait, "cancelled")
        if entry:
            self._draft.timers[WAKE_TIMER] = 0
        self._suspend(wait.name, Waiting(wait))

    def _take(self, wait: Wait, signal: Signal) -> Record:
        self._n_signals += 1
        record = self._record(wait, "succeeded", signal.json.encode())
        record.type, record.ticket = signal.type, signal.ticket
        if signal.ticket:
            self._store.add_signal_caller(self.run, signal.ticket)
        return record

    async def _ask(
        self,
        name: str,
        service: str,
        requests: list[Request[Any]],
        timeout: Duration,
        select: Callable[[list[Any]], object],
    ) -> object:
        keys = [key_of(request) or "" for request in requests]
        keys_hash = token_of("\n".join(keys))[:16]

        async def resolve(wait: Wait, is_new: bool) -> Record:
            is_cancelling, answers = self._replay.is_cancelling, self._trigger.answers
            token = token_of(f"{self.run.key_prefix}\n{name}\n{wait.started_ms}\n{keys_hash}")
            if not is_new and token != wait.token:
                raise _other_requests(name)
            if is_new and not requests:
                return self._record(wait, "succeeded", b"[]")
            if is_new and is_cancelling:
                return self._record(wait, "cancelled")
            if is_new:
                self._send(wait, token, service, requests, timeout)
            if is_new or answers is None:
                cancelled_keys = dict.fromkeys(filter(None, keys)) if is_cancelling else ()
                self._suspend(name, Waiting(wait, list(cancelled_keys)))
            outcomes, json = {it.outcome for it in answers}, msgspec.json.encode(answers)
            if is_cancelling and self._was_cancelled and "cancelled" in outcomes:
                return self._record(wait, "cancelled", json)
            return self._record(wait, "succeeded" if outcomes == {"replied"} else "failed", json)

        record = await self._wait(name, "ask", resolve)
        if record.input_hash not in (None, keys_hash):
            raise _other_requests(name)
        record.input_hash = keys_hash
        results = _results_of(name, requests, self._json_of(record)) if record.value else []
        if record.outcome == "cancelled":
            cancelled = self._cancelled(name, outcome_unknown=bool(results))
            cancelled.results = results
            return cancelled
        if record.outcome == "failed":
            self._replay.note_failure(name, is_cancellation=False)
        return select(results)

    def _send(
        self, wait: Wait, token: str, service: str, requests: list[Request[Any]], timeout: Duration
    ) -> None:
        cx, timeout_ms = self.cx, min(millis(timeout), REQUEST_MS_MAX)
        types = [declaration_of(type(request)).type for request in requests]
        for request, event_type in zip(requests, types, strict=True):
            is_own = event_type in self._store.workflows or self._store.receives(
                self.run, event_type
            )
            if is_own and service == cx.service and key_of(request) == cx.key:
                raise Unstorable(
                    f"the ask {wait.name!r} would deadlock, because it waits for a workflow of the "
                    "run's own key; give the request another key"
                )
        wait.token = token
        wait.service, wait.types = service, list(dict.fromkeys(types))
        wait.until_ms = wait.started_ms + timeout_ms
        ask = NewAsk(timeout_ms, len(cx._ack.emit or ()), [], context=encode_context(wait.token))
        Ask(cx, ask, None, {PARENT_HEADER: wait.token}).add_all(service, requests)
        ask.type = WORKFLOW_ASK_TYPE
        cx._ack.asks = [*(cx._ack.asks or ()), ask]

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
            started_ms, result = self._draft.now_ms(), await self._change(name, change)
            try:
                value = value_of(encode_result(adapter, result))
            except Exception as error:
                raise Unstorable(f"cannot record the result of the once {name!r}") from error
            duration_ms = self._draft.now_ms() - started_ms
            record = Record(name, "once", "succeeded", started_ms, duration_ms, value)
            self._replay.added[name] = record
        return _decode(name, partial(decode_result, adapter), self._json_of(record))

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
        if new.type != self.run.workflow or new.key != self.cx.key:
            raise Unstorable("continue_as_new needs an event with the run's start type and key")
        self._suspend("continue_as_new", Continuing(Value(bytes(new.data).decode())))

    def _json_of(self, record: Record) -> bytes:
        return self._replay.journal.json_of(record.value)


def _results_of(name: str, requests: list[Request[Any]], json: bytes) -> list[Any]:
    answers = msgspec.json.decode(json, type=list[AskResult])
    if len(answers) != len(requests):
        raise _misfit(name, f"it has {len(answers)} answers for {len(requests)} requests")
    results: list[Any] = []
    for request, answer in zip(requests, answers, strict=True):
        outcome = answer.outcome
        if outcome == "replied":
            parse = partial(decode_reply, type(request))
            results.append(_decode(name, parse, bytes(answer.reply) or b"null"))
        else:
            text = answer.error or _ANSWER_TEXTS.get(outcome, "the answer is unavailable")
            results.append(AskFailed(name, text, outcome not in _KNOWN_OUTCOMES, outcome, results))
    return results


def _decode(name: str, parse: Callable[[bytes], _Result], json: bytes) -> _Result:
    try:
        return parse(json)
    except RenamedField as error:
        # During a rolling deploy, another instance may know both fields.
        raise ServiceError(f"the recorded value of {name!r} does not match its type") from error
    except Exception as error:
        raise _misfit(name, "it cannot be decoded") from error


def _other_requests(name: str) -> Unstorable:
    return Unstorable(
        f"the ask {name!r} was sent with other keys or in another order, so its replies would not "
        "match; sort the requests, and use wf.uuid for new keys"
    )


def _misfit(name: str, reason: str) -> Unstorable:
    return Unstorable(
        f"the recorded value of {name!r} does not match its type, because {reason}; "
        "deploy a version that accepts it"
    )
