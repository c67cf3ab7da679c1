"""Decides what a start, a signal, a reserved timer or an ask's answers mean for a key's runs."""

from asyncio import CancelledError
from datetime import UTC, datetime, timedelta

from .._answer_reader import parse_ended_ask
from .._bridged_key import UnconfirmedKey
from .._protocol import is_tombstone, payload_of
from .._row import Row
from .._wire import ABSENT, Outcome, ReplyFailure
from ..cx import Cx
from ..errors import ServiceError, UnreadableState
from ..event import Timer
from ..failure import Fatal, Skip, Unstorable, unwrap
from ..plan import Handler, Plan
from .activation import Trigger
from .draft import Draft, encode
from .format import (
    CANCEL_TIMER_PREFIX,
    EXPIRY_TIMER,
    PARENT_HEADER,
    RUN_HEADER,
    SIGNALS_TIMER,
    TERMINATE_TIMER_PREFIX,
    WAKE_TIMER,
    AskResult,
    Run,
    Signal,
    Value,
    token_of,
)
from .journal import Journal
from .runner import Runner, Start, is_affected
from .store import CANCELLED, RunStore

_EPOCH = datetime.fromtimestamp(0, UTC)
_CANCELLATION_PREFIXES = (CANCEL_TIMER_PREFIX, TERMINATE_TIMER_PREFIX)
_HOOK_SETTLES = (
    "a hook skipped or rejected an event that a run depends on; let it await `call_next`"
)


class Router:
    """Handles one event. `Fatal` and `Skip` settle only that event, and leave all runs alone."""

    def __init__(self, plan: Plan, handler: Handler, cx: Cx, row: Row | None, start: Start) -> None:
        if is_tombstone(cx._delivery):
            raise Skip("the event is a tombstone, which workflows ignore")
        if not cx.key:
            raise Fatal(f"{cx.event_type} belongs to a workflow, so the event needs a key")
        if row is None:
            raise cx._fail_read(UnreadableState("the node did not send the key's state"))
        self._plan = plan
        self._handler = handler
        self._cx = cx
        self._start = start
        self._cancellations = row.cancellations
        self._draft = Draft(cx, row)
        self._store = RunStore(self._draft, plan.workflows)
        self._runner: Runner | None = None
        self._has_begun = False
        self._failure: BaseException | None = None

    async def handle(self) -> None:
        """Hooks run around this, and may call it again or not at all."""
        if not self._has_begun:
            self._has_begun = True
            try:
                await self._route()
            except BaseException as error:
                self._failure = error
        if self._failure is not None:
            raise self._failure

    def check_hooks(self, error: Exception | None) -> None:
        """Raises the failure to report. A run would hang if a hook could settle its events."""
        if error is not None and not isinstance(unwrap(error), Fatal | Skip):
            raise error
        if isinstance(self._failure, Exception | CancelledError):
            raise self._failure
        if self._has_begun and self._failure is None and error is None:
            return
        is_external = self._handler.workflow_role in ("start", "signal")
        if self._has_begun or self._cx._delivery.has_steps or not is_external:
            raise Unstorable(_HOOK_SETTLES) from error
        if error is not None:
            raise error

    def outcome(self) -> Outcome:
        outcome = self._draft.outcome()
        if outcome.outcome == "ack" and self._runner:
            self._runner.before_ack()
        elif outcome.outcome == "ack":
            outcome.steps_unopened = self._cx._delivery.has_steps
        return outcome

    async def _route(self) -> None:
        await self._store.load()
        match self._handler.workflow_role:
            case "start":
                await self._on_start()
            case "signal":
                await self._on_signal()
            case "answers":
                await self._on_answers()
            case _:
                await self._on_timer(Timer.model_validate_json(payload_of(self._cx._delivery)))

    async def _on_start(self) -> None:
        cx, store = self._cx, self._store
        input = Value(self._checked_payload())
        if run := await store.find(token_of(cx.event_id)):
            if run.workflow != cx.event_type:
                raise Fatal(f"the event's ID already belongs to {run}; use another ID")
            caller, ticket = cx._delivery.caller, self._draft.ticket
            if ticket and caller and run.caller not in (None, caller):
                reason = "this ID belongs to another caller's run; use another ID"
                return self._draft.answer(ticket, ReplyFailure("failed", reason))
            store.add_caller(run)
            if ticket and not run.is_finished:
                store.save(run)
            return
        if store.open and self._plan.workflows[cx.event_type].if_running == "skip":
            return self._skip(f"the start was skipped, because {store.open} is still open")
        service = cx._delivery.original_service or cx.service
        seed = token_of(f"{service}\n{cx.key}\n{cx.event_id}\n{cx.event_type}")
        run = Run(cx.event_id, cx.event_type, cx.topic, seed, "open", input, self._draft.now_ms())
        run.parent = cx.header(PARENT_HEADER)
        run.caller = cx._delivery.caller
        store.add_caller(run)
        if store.open is None:
            return await self._activate(run, Trigger())
        run.state = "queued"
        await Journal(self._draft, run).append()
        if any(is_affected(run, it, self._cancellations) for it in _CANCELLATION_PREFIXES):
            await store.finish(run, "cancelled", CANCELLED)
        else:
            await store.enqueue(run)

    async def _on_signal(self) -> None:
        cx, store, draft = self._cx, self._store, self._draft
        json = self._checked_payload()
        signal = Signal(cx.topic, cx.offset, cx.event_id, cx.event_type, json, self._event_ms())
        signal.run, signal.ticket = cx.header(RUN_HEADER) or None, draft.ticket
        draft.keep_caller_waiting()
        run = await store.find(signal.run) if signal.run else store.open
        if run is None:
            if signal.run or not await store.has_had_runs():
                return await store.buffer(signal, None)
            return self._skip("the signal arrived too late: the key's last run has finished")
        if run.is_finished:
            return self._skip(f"the signal arrived too late: {run} has finished")
        if run.workflow not in store.workflows:
            if not self._is_terminated(run):
                raise ServiceError(f"this version has no workflow function for {run}")
        elif not store.receives(run, signal.type):
            if signal.run or await store.has_had_runs():
                raise Fatal(f"{run} does not receive {signal.type}; add it to `receives`")
            return await store.buffer(signal, None)
        if not (signal.run or run.has_begun) and self._event_ms() <= (run.dequeued_ms or 0):
            return self._skip("the signal arrived too late: it was sent to the key's previous run")
        await self._deliver(signal, run)

    async def _deliver(self, signal: Signal, run: Run) -> None:
        trigger, wait = Trigger(signal=signal), run.wait
        if wait and wait.kind == "receive" and signal.type in wait.types:
            await self._activate(run, trigger)
        if trigger.signal and run.is_finished:
            reason = f"the signal arrived too late: {run} has finished"
            self._draft.answer(signal.ticket, ReplyFailure("failed", reason))
        elif trigger.signal:
            await self._store.buffer(signal, run)

    async def _on_answers(self) -> None:
        cx, run = self._cx, self._store.open
        ended = parse_ended_ask(payload_of(cx._delivery))
        if ended.late or run is None or run.wait is None or run.wait.token is None:
            return
        if self._is_terminated(run):
            return await self._activate(run, Trigger())
        with cx._reading():
            read, timeout = cx.client._read_answers, cx._read_timeout()
            page = cx._delivery.answers or await read(cx.service, ended, 0, timeout)
            if bytes(page.context) != encode(run.wait.token):
                return
            items = list(page.items)
            while page.next is not None:
                page = await read(cx.service, ended, page.next, timeout)
                items += page.items
        answers = [
            AskResult(it.outcome, ABSENT if bytes(it.reply) == b"null" else it.reply, it.error)
            for it in items
        ]
        await self._activate(run, Trigger(answers=answers))

    async def _on_timer(self, timer: Timer) -> None:
        store, run = self._store, self._store.open
        now_ms = max(self._draft.now_ms(), timer.due_ms)
        if timer.name == WAKE_TIMER:
            if run:
                await self._activate(run, Trigger(due_ms=timer.due_ms))
        elif timer.name == SIGNALS_TIMER:
            await store.expire_signals(now_ms)
        elif timer.name == EXPIRY_TIMER:
            await store.expire(now_ms)
        elif timer.name.startswith(_CANCELLATION_PREFIXES):
            self._cancellations = (*self._cancellations, timer.name)
            await self._on_cancellation(timer.name.partition(":")[2])
        else:
            raise ServiceError(f"this version does not know the workflow timer {timer.name!r}")

    async def _on_cancellation(self, token: str) -> None:
        store, run = self._store, self._store.open
        if run is None:
            return
        if token != run.token:
            await store.cancel_queued(token)
        if self._draft.is_checkpoint or token not in (run.token, run.parent):
            return
        if self._is_terminated(run) or (run.wait and run.cancellation != "raised"):
            await self._activate(run, Trigger())
        elif run.cancellation is None:
            # The run has no wait, so its wake timer is due.
            run.cancellation = "requested"
            store.save(run)

    async def _activate(self, run: Run, trigger: Trigger) -> None:
        self._runner = Runner(self._plan, self._store, run, self._start)
        await self._runner.activate(trigger, self._cancellations)

    def _is_terminated(self, run: Run) -> bool:
        return is_affected(run, TERMINATE_TIMER_PREFIX, self._cancellations)

    def _checked_payload(self) -> str:
        """An event with steps has had effects, so its activation pauses the key instead."""
        event = self._cx._delivery
        try:
            if not event.has_steps:
                self._handler.decode(event)
            return payload_of(event).decode()
        except UnconfirmedKey as error:
            raise Fatal(str(error)) from None
        except Exception as error:
            raise Fatal(f"cannot decode {event.type}") from error

    def _skip(self, reason: str) -> None:
        if self._draft.ticket is None:
            raise Skip(reason)
        self._draft.answer(self._draft.ticket, ReplyFailure("failed", reason))

    def _event_ms(self) -> int:
        return (self._cx.time - _EPOCH) // timedelta(milliseconds=1)
