"""The driver for the engines and the sessions of SQLAlchemy 2, on psycopg or asyncpg."""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Any

from sqlalchemy import event, text
from sqlalchemy.orm import Session, SessionTransaction

from .._step_guard import check_transaction_use
from ..errors import TransactionError
from .connection import ENDED, Call, Connection, Rows, Socket

# The status of libpq outside a transaction.
_IDLE = 0
# A connection is not thread-safe, so the thread of a handler gets these seconds to notice a cut.
_THREAD_GRACE = 0.5


def is_source(value: object) -> bool:
    engine = _engine_of(value)
    return hasattr(engine, "connect") and engine.driver in ("psycopg", "asyncpg")


def is_transaction(value: object) -> bool:
    return hasattr(value, "execute")


def is_async(value: object) -> bool:
    # An import of these classes needs greenlet, which a blocking program may lack.
    return any(base.__module__.startswith("sqlalchemy.ext.asyncio") for base in type(value).__mro__)


async def connect(source: Any, call: Call) -> Connection:
    engine = _engine_of(source)
    return _Connection(await call(engine.connect), None if source is engine else source, call)


def execute(within: Any, sql: str, parameter: str | None) -> Any:
    return within.execute(text(sql.replace("$1", ":parameter")), {"parameter": parameter})


def _engine_of(source: Any) -> Any:
    """With `binds`, a session would use further connections outside the transaction."""
    if not hasattr(source, "kw"):
        return source
    return None if source.kw.get("binds") else source.kw.get("bind")


class _Connection:
    def __init__(self, connection: Any, sessionmaker: Any, call: Call) -> None:
        self._connection = connection
        self._sessionmaker = sessionmaker
        self._call = call
        self._core = getattr(connection, "sync_connection", connection)
        self._raw = self._core.connection.driver_connection
        self._socket = Socket(self._raw.fileno()) if self._core.engine.driver == "psycopg" else None
        self._session: Any = None
        self._has_ended = False
        self._is_cut = False
        self._is_returned = False

    @property
    def is_in_transaction(self) -> bool:
        if self._is_closed:
            return False
        if self._socket:
            return bool(self._raw.info.transaction_status != _IDLE)
        return bool(self._raw.is_in_transaction())

    @property
    def _is_closed(self) -> bool:
        return bool(self._raw.closed if self._socket else self._raw.is_closed())

    async def query(self, sql: str, parameter: str | None = None) -> Rows:
        result = await self._call(execute, self._connection, sql, parameter)
        return result.all() if result.returns_rows else []

    def lend(self) -> object:
        # Otherwise SQLAlchemy would begin another transaction, if need be on a new connection.
        event.listen(self._core, "before_cursor_execute", self._check_open)
        if self._sessionmaker is None:
            return self._connection
        # In this mode, the `commit` of a session only flushes.
        session = self._sessionmaker(bind=self._connection, join_transaction_mode="rollback_only")
        core_session = getattr(session, "sync_session", session)
        event.listen(core_session, "after_soft_rollback", self._note_rollback)
        core_session.close = partial(self._close_session, core_session)
        self._session = session
        return session

    async def flush(self) -> None:
        self._check_open()
        if self._session:
            await self._call(self._session.commit)

    async def commit(self) -> None:
        await self._call(self._connection.commit)

    async def run_commit_hooks(self) -> None:
        pass

    def cut(self) -> None:
        if self._is_returned or self._core.closed:
            return
        self._has_ended = self._is_cut = True
        if self._socket:
            self._socket.cut()
        else:
            self._raw.terminate()

    async def release(self, is_suspect: bool) -> bool:
        self._has_ended = True
        if not self._is_cut:
            is_suspect |= not await self._roll_back()
        elif not is_async(self._connection):
            await asyncio.sleep(_THREAD_GRACE)
        is_alive = not self._is_closed
        self._is_returned = True
        if self._socket:
            self._socket.close()
        if (is_suspect or self._is_cut or not is_alive) and not self._core.closed:
            await self._call(self._connection.invalidate)
        await self._call(self._connection.close)
        return is_alive

    async def _roll_back(self) -> bool:
        """Returns whether the connection is fit for the pool."""
        with suppress(Exception):
            await self._call(self._connection.rollback)
            if self._session:
                await self._call(self._session.close)
            return not self.is_in_transaction
        return False

    def _check_open(self, *_: object) -> None:
        check_transaction_use()
        if self._has_ended or not self.is_in_transaction:
            raise TransactionError(ENDED)

    def _close_session(self, session: Session) -> None:
        """Closing drops the changes that are not flushed, and no event announces that."""
        if session.new or session.dirty or session.deleted:
            self._has_ended = True
        type(session).close(session)

    def _note_rollback(self, _session: object, transaction: SessionTransaction) -> None:
        """A session that has not flushed yet drops its objects without telling its connection."""
        if transaction.parent is None:
            self._has_ended = True
