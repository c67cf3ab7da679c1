"""A key's runs outside their functions: the queue, buffered signals, results and expiry."""

from collections.abc import Mapping

from msgspec import Raw

from .._wire import AckedDeadLetter, EntryQuery, ReplyFailure
from ..failure import Fatal
from ..plan import WorkflowPlan
from .draft import SLICE_BYTES_MAX, Draft, encode
from .format import (
    EARLY_SIGNAL_KEPT_MS,
    EXPIRY_MAP,
    EXPIRY_TIMER,
    FAILED_MAP,
    JOURNAL_MAP,
    OPEN_RUN_ENTRY,
    OPEN_RUN_MAP,
    QUEUE_MAP,
    QUEUED_RUNS_MAX,
    RUN_HEADER,
    RUN_KEPT_MS,
    RUNS_MAP,
    SIGNAL_BYTES_MAX,
    SIGNALS_MAP,
    SIGNALS_MAX,
    SIGNALS_TIMER,
    TICKETS_MAX,
    TOMBSTONE_KEPT_MS,
    WAKE_TIMER,
    Expiry,
    FinalState,
    QueuedRun,
    Run,
    Signal,
    padded,
)

CANCELLED = "the run was cancelled"

# What one event handles at most.
_DELETIONS_MAX = 500
_DEAD_LETTERS_MAX = 100
_CANCELLED_RUNS_MAX = 12
# Only the expiries of journals, which are due immediately, can precede a tombstone.
_TOMBSTONE_SEARCH_LIMIT = 16

_NOT_RECEIVED = ReplyFailure("failed", "the run finished without receiving this signal")
_NOT_ANSWERED = ReplyFailure("failed", "the run received this signal, but did not reply")
_NO_RUN = "no run received this signal within an hour; start the run, then redrive the signal"


class RunStore:
    def __init__(self, draft: Draft, workflows: Mapping[str, WorkflowPlan]) -> None:
        self.draft = draft
        self.workflows = workflows
        self.open: Run | None = None
        self._signals: dict[str, Signal] | None = None

    async def load(self) -> None:
        self.open = await self.draft.get(OPEN_RUN_MAP, OPEN_RUN_ENTRY, Run)

    async def find(self, token: str) -> Run | None:
        if self.open and self.open.token == token:
            return self.open
        return await self.draft.get(RUNS_MAP, token, Run)

    async def has_had_runs(self) -> bool:
        return await self.draft.count(EXPIRY_MAP) > 0

    def receives(self, run: Run, event_type: str) -> bool:
        workflow = self.workflows.get(run.workflow)
        return workflow is not None and event_type in workflow.receives

    def save(self, run: Run) -> None:
        if run.state == "open":
            self.open = run
            self.draft.set(OPEN_RUN_MAP, OPEN_RUN_ENTRY, run)
        else:
            self.draft.set(RUNS_MAP, run.token, run)

    def add_caller(self, run: Run) -> None:
        """Gives the run's result to the handled event's caller, now or later."""
        draft, ticket = self.draft, self.draft.ticket
        if ticket is None:
            return
        others = [it for it in run.tickets if it != ticket and not draft.is_expired(it)]
        if run.is_finished:
            draft.answer(ticket, _answer_of(run))
        elif len(others) >= TICKETS_MAX:
            reason = f"{TICKETS_MAX} callers are already waiting for {run}; fetch its result by ID"
            draft.answer(ticket, ReplyFailure("failed", reason))
        else:
            run.tickets = [*others, ticket]
            draft.keep_caller_waiting()

    def add_signal_caller(self, run: Run, ticket: str) -> None:
        run.signal_tickets.append(ticket)
        if len(run.signal_tickets) > SIGNALS_MAX:
            self.draft.answer(run.signal_tickets.pop(0), _NOT_ANSWERED)

    async def enqueue(self, run: Run) -> None:
        if await self.draft.count(QUEUE_MAP) >= QUEUED_RUNS_MAX:
            raise Fatal(
                f"{QUEUED_RUNS_MAX} runs are already queued behind {self.open}; "
                "redrive this event once the queue is shorter"
            )
        name = await self._next_name(QUEUE_MAP)
        self.draft.set(QUEUE_MAP, name, QueuedRun(run.token, run.parent))
        self.save(run)

    async def cancel_queued(self, token: str) -> None:
        """If they are too many for one ack, a checkpoint marks some, which end at their turn."""
        queue = await self.draft.items(QUEUE_MAP, QueuedRun)
        names = [name for name, it in queue.items() if token in (it.run, it.parent)]
        self.draft.is_checkpoint = len(names) > _CANCELLED_RUNS_MAX
        for name in names[:_CANCELLED_RUNS_MAX]:
            self.draft.remove(QUEUE_MAP, name)
            run = await self.find(queue[name].run)
            if run and self.draft.is_checkpoint:
                run.cancellation = "requested"
                self.save(run)
                self.draft.set(QUEUE_MAP, name, QueuedRun(run.token))
            elif run:
                await self.finish(run, "cancelled", CANCELLED)

    async def finish(self, run: Run, state: FinalState, error: str | None = None) -> None:
        draft, token, was_open = self.draft, run.token, run.state == "open"
        for name, signal in list((await self.signals()).items()):
            # A signal without an expiry was accepted for this run, maybe by an earlier version.
            is_accepted = signal.expires_ms is None or self.receives(run, signal.type)
            if signal.run == token or (was_open and signal.run is None and is_accepted):
                await self.remove_signal(name)
                draft.answer(signal.ticket, _NOT_RECEIVED)
        run.state, run.error, run.finished_ms = state, error, draft.now_ms()
        draft.answer_all(run.tickets, _answer_of(run))
        draft.answer_all(run.signal_tickets, _NOT_ANSWERED)
        run.tickets, run.signal_tickets, run.wait = [], [], None
        self.save(run)
        if state == "failed":
            draft.set(FAILED_MAP, token, None)
        await self.add_expiry(run, "run", RUN_KEPT_MS)
        if was_open:
            await self._open_next()

    async def signals(self) -> dict[str, Signal]:
        """The buffered signals by entry name, oldest first."""
        if self._signals is None:
            self._signals = await self.draft.items(SIGNALS_MAP, Signal)
        return self._signals

    async def remove_signal(self, name: str) -> Signal:
        signal = (await self.signals()).pop(name)
        self.draft.remove(SIGNALS_MAP, name)
        return signal

    async def buffer(self, signal: Signal, run: Run | None) -> None:
        """Without a run, the signal is early. Raises `Fatal` if it does not fit."""
        if run is None:
            signal.expires_ms = self.draft.now_ms() + EARLY_SIGNAL_KEPT_MS
            if not await self._has_early_signal():
                self.draft.timers[SIGNALS_TIMER] = EARLY_SIGNAL_KEPT_MS
        problem = f"cannot buffer this signal for {run or 'a run that has not started'}"
        advice = "redrive it once the run is waiting for it"
        if (n_bytes := len(encode(signal))) > SIGNAL_BYTES_MAX:
            raise Fatal(f"{problem}: its {n_bytes} bytes exceed {SIGNAL_BYTES_MAX}; {advice}")
        if await self.draft.count(SIGNALS_MAP) >= SIGNALS_MAX:
            raise Fatal(f"{problem}: the signal buffer is full at {SIGNALS_MAX} signals; {advice}")
        self.draft.set(SIGNALS_MAP, await self._next_name(SIGNALS_MAP), signal)
        self._signals = None

    async def expire_signals(self, now_ms: int) -> None:
        """Dead-letters the early signals whose run has still not started."""
        draft, n_bytes = self.draft, 0
        dead: list[AckedDeadLetter] = []
        for name, signal in list((await self.signals()).items()):
            if signal.expires_ms is None:
                continue
            n_bytes += len(encode(signal)) + len(draft.cx.key.encode())
            is_full = n_bytes > SLICE_BYTES_MAX or len(dead) == _DEAD_LETTERS_MAX
            if is_full or signal.expires_ms > now_ms:
                draft.timers[SIGNALS_TIMER] = max(0, signal.expires_ms - now_ms)
                break
            if await self._has_run(signal):
                signal.expires_ms = None
                draft.set(SIGNALS_MAP, name, signal)
            else:
                await self.remove_signal(name)
                draft.answer(signal.ticket, ReplyFailure("failed", _NO_RUN))
                dead.append(_dead_letter_of(signal))
        draft.cx._ack.dead_letters = dead or None

    async def add_expiry(self, run: Run, expiry: Expiry, delay_ms: int) -> None:
        draft, now_ms = self.draft, self.draft.now_ms()
        earlier = await draft.items(EXPIRY_MAP, str, _TOMBSTONE_SEARCH_LIMIT)
        first = f"{padded(now_ms + delay_ms)}/{run.token}/{padded(run.generation)}"
        draft.set(EXPIRY_MAP, first, expiry)
        for name, other in earlier.items():
            if expiry == "run" and other == "tombstone":
                draft.remove(EXPIRY_MAP, name)
            else:
                first = min(first, name)
        # A tight loop would otherwise keep replacing a due timer before it is handled.
        if first != next(iter(earlier), None):
            draft.timers[EXPIRY_TIMER] = max(0, int(first.partition("/")[0]) - now_ms)

    async def expire(self, now_ms: int) -> None:
        """Deletes a slice of what is due, and sets the timer for the rest."""
        draft, budget, last_run = self.draft, _DELETIONS_MAX, None
        for name, expiry in (await draft.items(EXPIRY_MAP, str, budget + 1)).items():
            due_ms, token, generation = name.split("/")
            if int(due_ms) > now_ms:
                draft.timers[EXPIRY_TIMER] = int(due_ms) - now_ms
                return
            if expiry != "tombstone" and budget > 0:
                prefix = f"{token}/" if expiry == "run" else f"{token}/{generation}/"
                query = EntryQuery(prefix=prefix, limit=budget)
                for entry in await draft.range(JOURNAL_MAP, query):
                    draft.remove(JOURNAL_MAP, entry.name)
                    budget -= 1
            if budget <= 0:
                draft.timers[EXPIRY_TIMER] = 0
                return
            draft.remove(EXPIRY_MAP, name)
            budget, last_run = budget - 1, None
            if expiry == "run":
                draft.remove(RUNS_MAP, token)
                draft.remove(FAILED_MAP, token)
                budget, last_run = budget - 2, f"{token}/{generation}"
        if last_run and any(workflow.receives for workflow in self.workflows.values()):
            draft.set(EXPIRY_MAP, f"{padded(now_ms + TOMBSTONE_KEPT_MS)}/{last_run}", "tombstone")
            draft.timers[EXPIRY_TIMER] = TOMBSTONE_KEPT_MS

    async def _open_next(self) -> None:
        draft = self.draft
        self.open = draft.timers[WAKE_TIMER] = None
        draft.remove(OPEN_RUN_MAP, OPEN_RUN_ENTRY)
        while self.open is None and (first := await draft.items(QUEUE_MAP, QueuedRun, 1)):
            name, queued = first.popitem()
            draft.remove(QUEUE_MAP, name)
            if run := await self.find(queued.run):
                draft.remove(RUNS_MAP, queued.run)
                run.state, run.dequeued_ms = "open", draft.now_ms()
                self.save(run)
                draft.timers[WAKE_TIMER] = 0

    async def _has_early_signal(self) -> bool:
        """During a flood of early signals, the first entry is enough to tell."""
        first = await self.draft.items(SIGNALS_MAP, Signal, 1)
        if any(it.expires_ms for it in first.values()):
            return True
        return any(it.expires_ms for it in (await self.signals()).values())

    async def _has_run(self, signal: Signal) -> bool:
        run = await self.find(signal.run) if signal.run else self.open
        if run is None or run.is_finished:
            return False
        return run.workflow not in self.workflows or self.receives(run, signal.type)

    async def _next_name(self, map: str) -> str:
        last = await self.draft.range(map, EntryQuery(reverse=True, limit=1))
        return padded(int(last[0].name) + 1 if last else 0)


def _answer_of(run: Run) -> Raw | ReplyFailure:
    if run.state == "completed":
        return run.result or Raw(b"null")
    return ReplyFailure("cancelled" if run.state == "cancelled" else "failed", run.error or "")


def _dead_letter_of(signal: Signal) -> AckedDeadLetter:
    data, headers = Raw(signal.json), {RUN_HEADER: signal.run} if signal.run else None
    error = f"{_NO_RUN} (it arrived as {signal.topic}@{signal.offset})"
    return AckedDeadLetter(signal.id, signal.type, data, error, headers)
