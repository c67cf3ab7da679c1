"""Runs a handler call in a transaction, and acknowledges its events only after the commit."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from time import monotonic
from typing import TypeAlias

from .._call import failed, outcome_of, released, timed_out
from .._schemas import Schemas
from .._stragglers import CLEAN_UP, Stragglers
from .._wire import Delivery, Outcome
from ..cx import Scope
from ..errors import Unavailable
from ..failure import causes
from ..postgres import Postgres
from . import replies, sqlstate
from .connection import Connection
from .emitted import Emitter, InboxEvent
from .transaction import Claim, Transaction

Handle: TypeAlias = Callable[[list[Delivery], Scope], Awaitable[list[Outcome]]]

_CONFLICTS_MAX = 5
# After a restart of the server, each idle connection of the pool fails once.
_STALE_CONNECTIONS_MAX = 32
# The least seconds that the pool and the server get before the handler starts.
_PATIENCE_MIN = 1.0


@dataclass(frozen=True, slots=True)
class Inbox:
    """The things that all calls of one service share."""

    database: Postgres
    emitter: Emitter
    schemas: Schemas
    stragglers: Stragglers


class InboxCall:
    """A task makes the transactions, and `run` keeps the time.

    Only the handler is ever cancelled. All other waits end because the connection is cut, so the
    task always gives its connection back.
    """

    _deadline: float

    def __init__(
        self,
        inbox: Inbox,
        handle: Handle,
        deliveries: list[Delivery],
        scope: Scope,
        timeout: float,
        on_deadline: Callable[[float], None],
    ) -> None:
        self._inbox = inbox
        self._handle = handle
        self._deliveries = deliveries
        self._scope = scope
        self._timeout = timeout
        self._events: dict[InboxEvent, Delivery] = {}
        for delivery in deliveries:
            # The rest of a batch is released from the second copy of an event on.
            if (
                self._events.setdefault(InboxEvent.of(scope.service, delivery), delivery)
                is not delivery
            ):
                break
        self._outcomes: dict[InboxEvent, Outcome] = {}
        self._on_deadline = on_deadline
        self._begin_turn(of_handler=False)
        # The task, while it is in the handler.
        self._handler: asyncio.Task[object] | None = None
        self._has_called_handler = False
        self._is_abandoned = False
        self._has_own_timeout = False
        self._connection: Connection | None = None

    async def run(self) -> list[Outcome]:
        """Returns the outcomes in the order of the events."""
        task = asyncio.create_task(self._work())
        try:
            while not task.done() and (time_left := self._deadline - monotonic()) > 0:
                await asyncio.wait([task], timeout=min(time_left, self._timeout / 2))
        except asyncio.CancelledError:
            await self._abandon(task)
            raise
        if self._is_handlers_turn and monotonic() >= self._deadline:
            self._fail(lambda event: timed_out(event, self._scope, self._timeout))
        elif error := task.result() if task.done() else Unavailable(self._describe_silence()):
            self._fail(lambda event: outcome_of(error, event, self._scope))
        outcomes = [self._outcomes.get(key) or released(it) for key, it in self._events.items()]
        await self._abandon(task)
        return outcomes + [released(event) for event in self._deliveries[len(outcomes) :]]

    def extend(self, deadline: float) -> None:
        """PostgreSQL still ends the transaction in time, but the retry replays the slow step."""
        if self._is_handlers_turn and deadline > self._deadline:
            self._deadline = deadline
            self._on_deadline(deadline)

    def _begin_turn(self, *, of_handler: bool) -> None:
        """The handler and the database take turns, and neither uses up the time of the other."""
        limit = self._timeout if of_handler else max(self._timeout / 2, _PATIENCE_MIN)
        self._is_handlers_turn, self._deadline = of_handler, monotonic() + limit
        self._on_deadline(self._deadline)

    def _describe_silence(self) -> str:
        if self._connection:
            return "PostgreSQL is not responding, or another transaction holds a lock"
        return "timed out waiting for a connection; PostgreSQL is down, or the pool is too small"

    def _fail(self, outcome: Callable[[Delivery], Outcome]) -> None:
        self._outcomes |= {key: outcome(event) for key, event in self._open_events().items()}

    async def _abandon(self, task: asyncio.Task[Exception | None]) -> None:
        if task.done():
            return
        self._is_abandoned = True
        if self._connection:
            self._connection.cut()
            if self._handler:
                self._inbox.stragglers.add(self._deliveries, self._handler)
                self._handler.cancel()
            await asyncio.wait([task], timeout=CLEAN_UP)

    def _open_events(self) -> dict[InboxEvent, Delivery]:
        """The events that have no outcome, and follow no failed event of their key."""
        events, failed_keys = {}, set[str]()
        for key, event in self._events.items():
            outcome = self._outcomes.get(key)
            if outcome is None and event.key not in failed_keys:
                events[key] = event
            elif outcome and outcome.outcome not in ("ack", "skip") and event.key:
                failed_keys.add(event.key)
        return events

    async def _work(self) -> Exception | None:
        """Returns the error of the events that have no outcome."""
        n_conflicts = n_stale = 0
        while (events := self._open_events()) and not self._is_abandoned:
            self._begin_turn(of_handler=False)
            try:
                self._outcomes |= await self._use_connection(events)
            except _Lost as error:
                n_stale += 1
                if self._has_called_handler or n_stale == _STALE_CONNECTIONS_MAX:
                    return error
            except Exception as error:
                if sqlstate.has(error, sqlstate.OUTAGE):
                    return Unavailable(sqlstate.explain(error))
                n_conflicts += 1
                if not sqlstate.has(error, sqlstate.CONFLICT) or n_conflicts == _CONFLICTS_MAX:
                    return error
        return None

    async def _use_connection(
        self, events: dict[InboxEvent, Delivery]
    ) -> dict[InboxEvent, Outcome]:
        try:
            connection = self._connection = await self._inbox.database._connect()
        except Exception as error:
            raise Unavailable(f"cannot connect to PostgreSQL: {sqlstate.explain(error)}") from None
        outcomes, failure = {}, None
        try:
            if not self._is_abandoned:
                outcomes = await self._transact(connection, events)
        except Exception as error:
            failure = error
        finally:
            # After a failover, a connection may lead to a server that only reads.
            is_alive = await connection.release(is_suspect=isinstance(failure, Unavailable))
            self._connection = None
        # Even `Fatal` and `Skip` may be the handler's answer to a lost connection.
        if not is_alive and not self._has_own_timeout:
            cause = f": {sqlstate.explain(failure)}" if failure else ""
            raise _Lost(f"the connection to PostgreSQL was lost{cause}")
        if failure:
            raise failure
        return outcomes

    async def _transact(
        self, connection: Connection, events: dict[InboxEvent, Delivery]
    ) -> dict[InboxEvent, Outcome]:
        """If an event fails, nothing commits, and the other events of its batch stay open."""
        transaction = Transaction(connection)
        await transaction.begin(self._timeout + CLEAN_UP)
        claims = await transaction.claim(events)
        repeats = await self._replay(transaction, events, claims)
        new = {key: event for key, event in events.items() if key not in repeats}
        if not new or self._is_abandoned:
            return repeats
        scope = replace(self._scope, db=connection.lend(), on_error=self._note, emitted_types=set())
        outcomes = dict(zip(new, await self._call_handler(list(new.values()), scope), strict=True))
        emitted = {}
        for key, outcome in outcomes.items():
            try:
                replies.check_size(outcome, new[key])
                if outcome.emit:
                    emitted[key] = self._inbox.emitter.argument(
                        outcome.emit, new[key], claims[key].row, scope.now()
                    )
                    outcome.emit = None
            except ValueError as error:
                outcomes[key] = self._rejected(new[key], str(error))
        if failures := {key: it for key, it in outcomes.items() if it.outcome != "ack"}:
            return repeats | failures
        await transaction.end_handler()
        self._begin_turn(of_handler=False)
        if reasons := await transaction.emit(emitted):
            return repeats | {key: self._rejected(new[key], it) for key, it in reasons.items()}
        columns = {claims[key].row: replies.to_column(outcome) for key, outcome in outcomes.items()}
        await transaction.reply({row: column for row, column in columns.items() if column})
        await self._inbox.schemas.offer(*scope.emitted_types)
        await connection.commit()
        # The events have taken effect, so they are acknowledged even if a hook hangs.
        self._outcomes |= repeats | outcomes
        self._begin_turn(of_handler=True)
        await connection.run_commit_hooks()
        return repeats | outcomes

    async def _replay(
        self,
        transaction: Transaction,
        events: dict[InboxEvent, Delivery],
        claims: dict[InboxEvent, Claim],
    ) -> dict[InboxEvent, Outcome]:
        """Returns the acks of the events that have been handled before."""
        # The row that has the replies of each such event.
        known = {key: row for key, (row, is_new) in claims.items() if not is_new}
        for key, event in events.items():
            # The last attempt may have committed after all. Then there is nothing to undo, but its
            # replies to tickets are still due.
            handled = key._replace(consumer_group=self._scope.service)
            if event.given_up and (row := await transaction.find(handled)):
                known[key] = row
        columns = await transaction.read(known.values()) if known else {}
        return {key: replies.replay(columns.get(row), events[key]) for key, row in known.items()}

    async def _call_handler(self, events: list[Delivery], scope: Scope) -> list[Outcome]:
        self._begin_turn(of_handler=True)
        self._handler, self._has_called_handler = asyncio.current_task(), True
        try:
            outcomes = await self._handle(events, scope)
        finally:
            self._handler = None
        # The handler may have ignored its cancellation, or have blocked the event loop.
        if self._is_abandoned or monotonic() >= self._deadline:
            raise TimeoutError
        return outcomes

    def _note(self, error: BaseException) -> None:
        """Keeps a conflict or an outage from becoming the outcome of the handler."""
        # SQLAlchemy closes a healthy connection whose query is cancelled.
        self._has_own_timeout = any(isinstance(it, asyncio.CancelledError) for it in causes(error))
        if sqlstate.has(error, sqlstate.CONFLICT + sqlstate.OUTAGE):
            raise error

    def _rejected(self, event: Delivery, reason: str) -> Outcome:
        error = f"a node would refuse the result of the handler: {reason}"
        return failed(event, self._scope, "unstorable", error)


class _Lost(Unavailable):
    """The connection has broken."""
