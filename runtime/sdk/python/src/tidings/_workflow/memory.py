"""Stands in for the node in tests without one. It has no timers, asks, queue or cancellations."""

from collections.abc import Mapping
from datetime import datetime

from msgspec import Raw
from msgspec.structs import replace

from .._protocol import RUN_HEADER, payload_of, token_of
from .._wire import ActivationInfo, Delivery, NewRecord, OpenWait, Record, Signal, Step, Turn
from ..duration import millis
from ..errors import RequestFailed
from ..plan import Plan


class MemoryKey:
    """One key's runs. Only starts and signals wake them."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._open: ActivationInfo | None = None
        self._awaited: list[str] = []
        # Each with the token of the run that it is addressed to, if any.
        self._signals: list[tuple[Signal, str | None]] = []
        # The last turns of the finished runs, by their IDs.
        self._endings: dict[str, Turn] = {}

    def activation_for(self, event: Delivery) -> ActivationInfo | None:
        if self._is_signal(event):
            return self.wake(_signal_of(event)) if event.type in self._awaited else None
        if self._open or event.id in self._endings:
            return None
        prefix = f"{self._plan.name}\n{event.key}\n{event.id}"
        info = ActivationInfo(event.id, event.type, prefix, [], [], Raw(payload_of(event)))
        return replace(info, signals=_signals_for(info, self._signals))

    def wake(self, *arriving: tuple[Signal, str | None]) -> ActivationInfo:
        assert self._open
        return replace(self._open, signals=_signals_for(self._open, [*self._signals, *arriving]))

    def commit(self, event: Delivery, turn: Turn | None, steps: Mapping[str, Step]) -> None:
        """Applies the ack of a workflow's event."""
        info = event.activation
        if self._is_signal(event):
            signal, run = _signal_of(event)
            # Otherwise it is too late for the key's last run.
            if self._open or run or not self._endings:
                self._signals.append((signal, run))
        if info is None or turn is None:
            return
        records = [*info.records, *(_record_of(new, info, steps) for new in turn.records)]
        gone: set[str | None] = {new.signal for new in turn.records}
        self._open, self._awaited = None, []
        if turn.wait:
            waits = [turn.wait, *turn.other_waits]
            until_ms = {it.name: it.until_ms for it in [*waits, info.wait, *info.other_waits] if it}
            first, *rest = [OpenWait(it.name, it.kind, until_ms=until_ms[it.name]) for it in waits]
            self._open = replace(info, records=records, wait=first, other_waits=tuple(rest))
            self._awaited = [type for it in waits if it.kind == "receive" for type in it.types]
        elif turn.ending == "continued":
            prefix = f"{info.key_prefix}/next"
            self._open = replace(info, input=turn.value, key_prefix=prefix, records=[])
            self._open.wait, self._open.other_waits = None, ()
        else:
            self._endings[info.run] = turn
            gone |= {signal.place for signal in _signals_for(info, self._signals)}
        self._signals = [(signal, run) for signal, run in self._signals if signal.place not in gone]

    def reply_to(self, event: Delivery, turn: Turn | None) -> Raw | None:
        """The reply that a committed event has by now. Raises `RequestFailed`."""
        if workflow := self._plan.workflows.get(event.type):
            ending = self._endings.get(event.id)
            if ending and ending.ending == "completed":
                return ending.value
            reason = ending.error if ending else None
            if not ending and workflow.skip_if_running and self._open:
                is_skipped = self._open.run != event.id
                reason = "the start was skipped, because a run is open" if is_skipped else None
        else:
            for reply in turn.replies if turn else ():
                if reply.ticket == event.ticket:
                    return reply.reply
            is_over = self._endings and not self._open
            reason = "the run has finished without replying to this signal" if is_over else None
        if reason is not None:
            raise RequestFailed(event.id, event.offset, f"it failed in {self._plan.name}: {reason}")
        return None

    def _is_signal(self, event: Delivery) -> bool:
        """A start signals the open run of its workflow, if that receives its type."""
        if workflow := self._plan.workflows.get(event.type):
            run = self._open
            is_running = run and run.workflow == event.type and run.run != event.id
            return bool(is_running) and event.type in workflow.receives
        return any(event.type in it.receives for it in self._plan.workflows.values())


def _signal_of(event: Delivery) -> tuple[Signal, str | None]:
    sent_ms = millis(datetime.fromisoformat(event.time).timestamp())
    place = f"{event.offset}/{event.id}"
    signal = Signal(place, event.type, sent_ms, Raw(payload_of(event)), event.ticket)
    return signal, dict(event.headers).get(RUN_HEADER)


def _signals_for(info: ActivationInfo, signals: list[tuple[Signal, str | None]]) -> list[Signal]:
    return [signal for signal, run in signals if run in (None, token_of(info.run))]


def _record_of(new: NewRecord, info: ActivationInfo, steps: Mapping[str, Step]) -> Record:
    if new.kind == "step":
        step = steps[new.name]
        record = Record(new.name, "step", step.state, step.result, error=step.error)
        if step.abandoned:
            record.abandoned, record.duration_ms = True, step.duration_ms
        return replace(record, input_hash=step.input_hash, outcome_unknown=step.outcome_unknown)
    for signal in info.signals:
        if signal.place == new.signal:
            record = Record(new.name, "receive", "succeeded", signal.data)
            return replace(record, type=signal.type, ticket=signal.ticket)
    state = "cancelled" if new.cancelled else "timed_out" if new.timed_out else "succeeded"
    return Record(new.name, new.kind, state, new.value)
