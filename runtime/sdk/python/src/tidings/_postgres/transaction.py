"""The statements that come before and after a handler in its transaction."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from ..duration import millis
from ..errors import TransactionError, Unavailable
from . import outbox, sqlstate
from .connection import Connection, Rows
from .emitted import InboxEvent, InboxKey

# The timeouts free the locks of a process that hangs, and end a statement whose connection was cut.
# An acknowledged commit must survive a crash.
_CONFIGURE = """
select set_config('idle_in_transaction_session_timeout', ms, true),
    case when current_setting('statement_timeout')::interval
            not between interval '1ms' and ms::int * interval '1ms'
        then set_config('statement_timeout', ms, true) end,
    case when current_setting('synchronous_commit') = 'off'
        then set_config('synchronous_commit', 'on', true) end
from cast($1 as text) as ms"""
# A commit evaluates this cursor and fails, so nobody can commit the inbox row without the emitted
# events. Closing the cursor succeeds only in the same transaction, and only if that has not failed.
_GUARD = """
declare tidings_guard cursor with hold for
select ('a handler must not commit; tidings does that' || left(random()::text, 0))::int"""
_CLOSE_GUARD = "close tidings_guard"

_KEY = "consumer_group, topic, source, id"
_GIVEN = "json_populate_recordset(null::tidings.inbox, cast($1 as text)::json) as given"
_CLAIM = """
select is_new::text, row_source
from json_array_elements(cast($1 as text)::json) with ordinality as given (event, number),
    tidings.claim(event ->> 0, event ->> 1, event ->> 2, event ->> 3, event ->> 4, event ->> 5,
        (event ->> 6)::boolean)
order by number"""
_READ = f"select {_KEY}, inbox.reply::text from tidings.inbox join {_GIVEN} using ({_KEY})"
_REPLY = f"""
update tidings.inbox set reply = (given.reply #>> '{{}}')::json from {_GIVEN}
where (inbox.consumer_group, inbox.topic, inbox.source, inbox.id)
    = (given.consumer_group, given.topic, given.source, given.id)"""
_EMIT = """
select tidings.emit(argument), (select name from tidings.relay)
from json_array_elements(cast($1 as text)::json) as argument"""

_TIMEOUT_MS_MAX = 2**31 - 1


class Claim(NamedTuple):
    """An event's row in the inbox."""

    row: InboxKey
    is_new: bool


class Transaction:
    """Its methods raise `Unavailable` for each error that is not the fault of the event."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def begin(self, timeout: float) -> None:
        await self._query(_CONFIGURE, str(min(millis(timeout), _TIMEOUT_MS_MAX)))
        if not self._connection.is_in_transaction:
            raise Unavailable("the engine's isolation level is AUTOCOMMIT; choose another level")
        await self._query(_GUARD)

    async def claim(self, events: Iterable[InboxEvent]) -> dict[InboxEvent, Claim]:
        """Waits for other transactions that have claimed the same events."""
        # The order keeps two batches from waiting for each other.
        ordered = sorted(events)
        rows = await self._query(_CLAIM, outbox.to_json(ordered))
        return {
            event: Claim(
                InboxKey(event.consumer_group, event.topic, source, event.id), is_new == "true"
            )
            for event, (is_new, source) in zip(ordered, rows, strict=True)
        }

    async def find(self, event: InboxEvent) -> InboxKey | None:
        """The row of a handled event. Unlike a read, a claim waits for a commit in progress."""
        await self._query("savepoint probe")
        row, is_new = (await self.claim([event]))[event]
        await self._query("rollback to probe")
        return None if is_new else row

    async def read(self, keys: Iterable[InboxKey]) -> dict[InboxKey, str | None]:
        """The keys that the inbox has, with the JSON of their replies."""
        rows = await self._query(_READ, outbox.to_json([key._asdict() for key in keys]))
        return {InboxKey(*key): reply for *key, reply in rows}

    async def end_handler(self) -> None:
        """Proves that the handler has left the transaction alive. An error is its fault."""
        try:
            await self._connection.flush()
            await self._connection.query(_CLOSE_GUARD)
        except Exception as error:
            if sqlstate.has(error, sqlstate.ABORTED):
                raise TransactionError(
                    "the handler caught an SQL error, which aborted its transaction; "
                    "run such a statement in a savepoint"
                ) from None
            raise

    async def emit(self, arguments: Mapping[InboxEvent, outbox.Row]) -> dict[InboxEvent, str]:
        """Inserts each call's events. Returns the rejections, after which nothing may commit."""
        if not arguments:
            return {}
        rows = await self._query(_EMIT, outbox.to_json(list(arguments.values())))
        if any(relay is None for _, relay in rows):
            raise Unavailable(
                "no relay would publish the emitted events; add [outbox.NAME] for this database "
                "to the node settings, or pass `outbox` to a test node"
            )
        return {key: reason for key, (reason, _) in zip(arguments, rows, strict=True) if reason}

    async def reply(self, replies: Mapping[InboxKey, str]) -> None:
        if rows := [key._asdict() | {"reply": reply} for key, reply in replies.items()]:
            await self._query(_REPLY, outbox.to_json(rows))

    async def _query(self, sql: str, parameter: str | None = None) -> Rows:
        try:
            return await self._connection.query(sql, parameter)
        except Exception as error:
            if sqlstate.has(error, sqlstate.BAD_VALUE + sqlstate.CONFLICT):
                raise
            raise Unavailable(sqlstate.explain(error)) from None
