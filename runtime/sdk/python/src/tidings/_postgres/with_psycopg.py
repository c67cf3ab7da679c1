"""The driver for the pools and the connections of psycopg 3."""

from copy import copy
from typing import Any

import psycopg
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

from .._step_guard import check_transaction_use
from ..errors import TransactionError
from .connection import ENDED, Call, Connection, Rows, Socket


def is_source(value: object) -> bool:
    # The pools are a package of their own, which a program that only publishes does not need.
    return hasattr(value, "getconn")


def is_transaction(value: object) -> bool:
    return isinstance(value, psycopg.Connection | psycopg.AsyncConnection)


def is_async(value: object) -> bool:
    return hasattr(value, "__aenter__")


async def connect(source: Any, call: Call) -> Connection:
    return _Connection(source, await call(source.getconn), call)


def execute(within: Any, sql: str, parameter: str | None) -> Any:
    # The connection may have factories for other rows and other placeholders.
    cursor = psycopg.AsyncRawCursor if is_async(within) else psycopg.RawCursor
    parameters = None if parameter is None else [parameter]
    # A prepared statement is session state, which PgBouncer may not keep.
    return cursor(within, row_factory=tuple_row).execute(sql, parameters, prepare=False)


class _Connection:
    def __init__(self, pool: Any, connection: Any, call: Call) -> None:
        self._pool = pool
        self._connection = connection
        self._call = call
        self._socket = Socket(connection.fileno())
        self._had_autocommit = connection.autocommit
        self._is_lent = False
        self._is_cut = False

    @property
    def is_in_transaction(self) -> bool:
        return self._connection.info.transaction_status is not TransactionStatus.IDLE

    async def query(self, sql: str, parameter: str | None = None) -> Rows:
        if self._connection.autocommit:
            await self._call(self._connection.set_autocommit, False)
        cursor = await self._call(execute, self._connection, sql, parameter)
        return await self._call(cursor.fetchall) if cursor.description else []

    def lend(self) -> object:
        """The copy shares the socket and the lock. It and its cursors do all I/O through `wait`."""

        def wait(*arguments: object, **options: object) -> object:
            check_transaction_use()
            if not (self._is_lent and self.is_in_transaction):
                raise TransactionError(ENDED)
            return self._connection.wait(*arguments, **options)

        def close() -> None:
            raise TransactionError("a handler must not close cx.db")

        loan = copy(self._connection)
        loan.wait, loan.close = wait, close
        self._is_lent = True
        return loan

    async def flush(self) -> None:
        self._is_lent = False
        if not self.is_in_transaction:
            raise TransactionError(ENDED)

    async def commit(self) -> None:
        await self._call(self._connection.commit)

    async def run_commit_hooks(self) -> None:
        pass

    def cut(self) -> None:
        self._is_lent, self._is_cut = False, True
        self._socket.cut()

    async def release(self, is_suspect: bool) -> bool:
        connection, self._is_lent = self._connection, False
        try:
            await self._call(connection.rollback)
            if self._had_autocommit:
                await self._call(connection.set_autocommit, True)
        except psycopg.Error:
            is_suspect = True
        has_rolled_back = not self.is_in_transaction
        self._socket.close()
        if is_suspect or self._is_cut:
            # With the pool's `close_returns`, `close` would give the connection back alive.
            connection.pgconn.finish()
        await self._call(self._pool.putconn, connection)
        return has_rolled_back
