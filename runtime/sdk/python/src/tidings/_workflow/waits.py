"""The three kinds of waits: what each asks of the node, and how it reads its record."""

from collections.abc import Callable, Iterable
from datetime import datetime
from functools import partial
from typing import Any, TypeVar

from msgspec import Raw

from .._decimals import parser_of
from .._protocol import token_of
from .._step_attempt import running_loop
from .._step_values import RenamedField
from .._wire import (
    ActivationPage,
    NewAsk,
    NewRecord,
    NewWait,
    OperationKindInput,
    Record,
    RecordedAnswer,
    Signal,
)
from ..ask import Ask
from ..cx import Cx
from ..duration import Duration, due_time, millis, seconds
from ..errors import ServiceError
from ..event import Event, Request, declaration_of, decode_reply, key_of
from ..failure import AskFailed, Diverged, StepCancelled, Unstorable
from .replay import Replay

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


class Signals:
    """An activation's candidate signals."""

    def __init__(self, cx: Cx, replay: Replay, declared: Iterable[str]) -> None:
        self.declared = declared
        self.n_taken = 0
        # The received events and their records, by the events' identities.
        self.received: dict[int, tuple[Event, Record]] = {}
        self._cx = cx
        # It is a copy, because a test can repeat a call.
        self._untaken = list(replay.info.signals)
        self._next_page = replay.info.next_signals

    async def find(self, matches: Callable[[Signal], bool]) -> Signal | None:
        """Returns the oldest match, and reads further pages only while there is none."""
        found = next(filter(matches, self._untaken), None)
        while found is None and self._next_page is not None:
            page = await read_page(self._cx, self._next_page)
            self._untaken += page.signals
            self._next_page = page.next
            found = next(filter(matches, page.signals), None)
        return found

    def take(self, signal: Signal) -> None:
        self._untaken.remove(signal)
        self.n_taken += 1


class Wait:
    """The state behind a handle. Its `record` is set once it has finished."""

    kind: OperationKindInput
    record: Record | None = None
    has_begun = False
    # A signal matches, but must wait for the next turn.
    is_ready = False

    def __init__(self, name: str, replay: Replay) -> None:
        self.name = name
        self._replay = replay

    def begin(self) -> None:
        self.has_begun, self.record = True, self._replay.records.get(self.name)

    async def poll(self) -> None:
        """Finishes the wait if this turn can."""

    def describe(self) -> NewWait:
        """The unfinished wait, for a turn that is certain to name it."""
        raise NotImplementedError

    def cancel(self) -> None:
        self._replay.add(NewRecord(self.name, self.kind, cancelled=True))
        self.record = Record(self.name, self.kind, "cancelled")

    def result(self) -> object:
        """Returns the value, or the failure that the function should see."""
        assert self.record
        if self.record.state == "cancelled":
            return StepCancelled(self.name, CANCELLED)
        return self._value_of(self.record)

    def _value_of(self, record: Record) -> object:
        return None


class Sleep(Wait):
    kind = "sleep"

    def __init__(self, name: str, replay: Replay, when: datetime | Duration) -> None:
        super().__init__(name, replay)
        self._when = when

    def describe(self) -> NewWait:
        wait = NewWait(self.name, "sleep")
        _set_deadline(wait, self._when)
        return wait


class Receive(Wait):
    kind = "receive"

    def __init__(
        self,
        name: str,
        replay: Replay,
        signals: Signals,
        types: Any,
        timeout: Duration | None,
        until: datetime | None,
        where: Callable[[Any], object] | None,
    ) -> None:
        super().__init__(name, replay)
        self._signals = signals
        self._types = types if isinstance(types, tuple | list) else [types]
        self._timeout = timeout
        self._until = until
        self._where = where

    def begin(self) -> None:
        super().begin()
        self._models = {declaration_of(model).type: model for model in self._types}

    async def poll(self) -> None:
        name, open_wait = self.name, self._replay.open_waits.get(self.name)
        for event_type, model in self._models.items():
            if event_type not in self._signals.declared:
                raise Unstorable(f"add {model.__name__} to the workflow's `receives`")
        sent_by_ms = (open_wait or self.describe()).until_ms if self._until else None
        signal = await self._signals.find(partial(self._matches, sent_by_ms))
        if signal and self._signals.n_taken >= _SIGNALS_PER_ACTIVATION_MAX:
            self.is_ready = True
        elif signal:
            self._signals.take(signal)
            self._replay.add(NewRecord(name, "receive", signal=signal.place))
            self.record = Record(name, "receive", "succeeded", signal.data)
            self.record.type, self.record.ticket = signal.type, signal.ticket
        elif open_wait and open_wait.timed_out:
            self._replay.add(NewRecord(name, "receive", timed_out=True))
            self.record = Record(name, "receive", "timed_out")

    def describe(self) -> NewWait:
        wait = NewWait(self.name, "receive", types=list(self._models), ready=self.is_ready)
        if self.name in self._replay.open_waits:
            return wait
        if self._timeout is not None and (self._until or seconds(self._timeout) < 0):
            raise Unstorable(
                f"the timeout of {self.name!r} is negative or combined with `until`; "
                "for a fixed deadline, pass only `until=`"
            )
        if (deadline := self._until or self._timeout) is not None:
            _set_deadline(wait, deadline)
        return wait

    def _matches(self, sent_by_ms: int | None, signal: Signal) -> bool:
        is_late = sent_by_ms is not None and signal.sent_ms > sent_by_ms
        if is_late or signal.type not in self._models:
            return False
        if self._where is None:
            return not signal.leftover
        parse = parser_of(self._models[signal.type])
        return bool(self._where(decode(self.name, parse, signal.data)))

    def _value_of(self, record: Record) -> Event | None:
        if record.state == "timed_out" and (self._until or self._timeout is not None):
            return None
        if record.type not in self._models:
            raise _misfit(self.name, f"it is {record.type or 'a timeout'}")
        event: Event = decode(self.name, parser_of(self._models[record.type]), record.value)
        self._signals.received[id(event)] = (event, record)
        return event


class Asking(Wait):
    """`pick` turns the replies and failures into the result, or the failure to raise."""

    kind = "ask"
    # The function has cancelled the requests, so their cancellation is not the run's.
    _is_withdrawn = False

    def __init__(
        self,
        name: str,
        replay: Replay,
        cx: Cx,
        service: str,
        requests: Iterable[Request[Any]],
        timeout: Duration,
        pick: Callable[[list[Any]], object],
    ) -> None:
        super().__init__(name, replay)
        self._cx = cx
        self._service = service
        self._requests = list(requests)
        self._timeout = timeout
        self._pick = pick

    def begin(self) -> None:
        super().begin()
        self._keys = [key_of(request) or "" for request in self._requests]
        if not (self.record or self._keys or self.name in self._replay.sent_asks):
            # An empty ask has no record, so a replay passes it on its way to the open wait.
            self.record = Record(self.name, "ask", "succeeded")
        hash = self.record and self.record.input_hash
        if hash and hash != token_of("\n".join(self._keys))[:16]:
            raise Diverged(
                f"the ask {self.name!r} was sent with other keys or in another order, so its "
                "replies would not match; sort the requests, and use wf.uuid for new keys"
            )

    def withdraw(self) -> None:
        """An ask that was never sent ends here. Each replay does that, so it needs no record."""
        self._is_withdrawn = True
        if self.record is None and self.name not in self._replay.sent_asks:
            answers = (RecordedAnswer("cancelled"),) * len(self._requests)
            self.record = Record(self.name, "ask", "failed", answers=answers)

    def describe(self) -> NewWait:
        wait = NewWait(self.name, "ask", service=self._service, keys=self._keys)
        wait.types = list(dict.fromkeys(declaration_of(type(it)).type for it in self._requests))
        if self.name not in self._replay.sent_asks:
            self._replay.sent_asks.add(self.name)
            ask = Ask(self._cx, NewAsk(0, 0, wait.requests), None, {})
            ask.add_all(self._service, self._requests)
            wait.timeout_ms = millis(self._timeout)
        return wait

    def result(self) -> object:
        assert self.record
        is_cancelled = self.record.state == "cancelled"
        was_sent = bool(self.record.answers)
        results = [] if is_cancelled and not was_sent else _results_of(self.record, self._requests)
        if is_cancelled and not (self._is_withdrawn and was_sent):
            cancelled = StepCancelled(self.name, CANCELLED, outcome_unknown=was_sent)
            cancelled.results = results
            return cancelled
        if self.record.state != "succeeded":
            self._replay.note_failure(self.name, is_cancellation=False)
        return self._pick(results)


async def read_page(cx: Cx, place: str) -> ActivationPage:
    with cx._reading():
        reader, token = cx._reader(is_blocking=running_loop() is None), cx._delivery.token
        return await reader._read_activation(cx.service, token, place, cx._read_timeout())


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
            results.append(decode(name, parse, answer.reply))
        else:
            text = answer.error or _ANSWER_TEXTS.get(outcome, "the answer is unavailable")
            results.append(AskFailed(name, text, outcome not in _KNOWN_OUTCOMES, outcome, results))
    return results


def decode(name: str, parse: Callable[[bytes], _Result], json: Raw) -> _Result:
    try:
        return parse(bytes(json) or b"null")
    except RenamedField as error:
        # During a rolling deploy, another instance may know both fields.
        raise ServiceError(f"the recorded value of {name!r} does not match its type") from error
    except Exception as error:
        raise _misfit(name, "it cannot be decoded") from error


def _misfit(name: str, reason: str) -> Diverged:
    return Diverged(
        f"the recorded value of {name!r} does not match its type, because {reason}; "
        "deploy a version that accepts it"
    )
