"""The driver for the connections of Django, on psycopg 3 or psycopg2.

A connection of Django belongs to a thread, and the ORM finds it there. So a transaction of the
inbox borrows one thread, which runs its own statements and all blocking code of its handler.
"""

import asyncio
import logging
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any, NoReturn

from asgiref.sync import sync_to_async
from django.db import Error, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils.connection import ConnectionProxy

from .._django import CallThread, PinnedThread
from .._step_guard import check_transaction_use
from .._threads import HandlerThreads
from ..errors import TransactionError
from ..supervision import is_cancelling
from .connection import ENDED, Connection, Rows, Socket

log = logging.getLogger("tidings")

# The status of libpq outside a transaction.
_IDLE = 0
# Without them, a standby would be accepted, and a host that hangs would hide the next for minutes.
_FAILOVER_OPTIONS = {"connect_timeout": 5, "target_session_attrs": "read-write"}


def alias_of(within: Any) -> str:
    """The name of the database of `connection`, or of `connections[alias]`."""
    if not isinstance(within, BaseDatabaseWrapper | ConnectionProxy):
        raise TransactionError(
            f'`within` takes django.db.connection or connections["alias"], not a {type(within)}'
        )
    return str(within.alias)


def require_postgres(db: Any) -> None:
    if db.vendor != "postgresql":
        raise TransactionError(
            f"the outbox and the inbox need PostgreSQL, but the database {db.alias!r} is "
            f"{db.display_name}; tidings.django.publish_on_commit works with any database"
        )


def require_transaction(db: Any) -> None:
    """The transaction around a `TestCase` does not count, because production lacks it."""
    if db.in_atomic_block:
        is_open = not all(block._from_testcase for block in db.atomic_blocks)
    else:
        is_open = not db.get_autocommit()
    if not is_open:
        raise TransactionError(
            f"`within` needs a transaction, but the database {db.alias!r} is outside "
            "`transaction.atomic()`; an async view needs that block in a function for sync_to_async"
        )


def write(within: Any, sql: str, parameter: str) -> None:
    """Runs a statement in the transaction of the caller."""
    alias = alias_of(within)
    require_postgres(within)
    require_transaction(within)
    # Otherwise a caller that catches the error would take a rollback for a commit.
    with transaction.mark_for_rollback_on_error(alias):
        _query(within, sql, parameter)


async def write_async(within: Any, sql: str, parameter: str) -> None:
    """Uses the connection that the asynchronous methods of the ORM use."""
    alias = alias_of(within)
    await sync_to_async(lambda: write(connections[alias], sql, parameter))()


async def connect(alias: str, threads: HandlerThreads) -> Connection:
    """Makes the thread of the connection the thread of the current task."""
    connection = _Connection(alias, _TransactionThread(threads))
    await connection.open()
    return connection


@contextmanager
def closed_to_steps(db: Any) -> Iterator[None]:
    """Rejects statements and `on_commit` hooks that come from inside a step."""

    def checked(function: Callable[..., object], *arguments: object, **options: object) -> object:
        check_transaction_use()
        return function(*arguments, **options)

    on_commit, db.on_commit = db.on_commit, partial(checked, db.on_commit)
    db.execute_wrappers.insert(0, checked)
    try:
        yield
    finally:
        db.on_commit = on_commit
        with suppress(ValueError):
            db.execute_wrappers.remove(checked)


def _query(db: Any, sql: str, parameter: str | None) -> Rows:
    with db.cursor() as cursor:
        if parameter is None:
            cursor.execute(sql)
        else:
            cursor.execute(sql.replace("%", "%%").replace("$1", "%s"), [parameter])
        return cursor.fetchall() if cursor.description else []


class _TransactionThread(CallThread, PinnedThread):
    """Refuses the jobs that a `CallThread` gives to other threads, which would commit at once."""

    is_lent = False

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        if not self.is_lent:
            raise TransactionError("the transaction has ended; a handler must await its tasks")
        if threading.get_ident() != self._loop_thread:
            raise TransactionError(
                "another event loop cannot reach this handler's transaction; "
                "use async_to_sync instead of asyncio.run"
            )
        return self.enqueue(partial(function, *args, **kwargs))


class _Connection:
    """Turns autocommit off and then enters `atomic`, which therefore leaves the end to us.

    An outermost `atomic` would connect again after a failed rollback, and would raise the errors
    of hooks as if the commit had failed.
    """

    def __init__(self, alias: str, thread: _TransactionThread) -> None:
        self._alias = alias
        self._thread = thread
        self._db: Any = None
        self._raw: Any = None
        self._socket: Socket | None = None
        self._is_cut = False
        self._has_begun = False
        self._has_committed = False
        self._step_guard = ExitStack()

    async def open(self) -> None:
        self._thread.make_current()
        try:
            await self._call(self._begin)
        except BaseException:
            await self.release(is_suspect=True)
            raise

    @property
    def is_in_transaction(self) -> bool:
        return bool(self._raw.info.transaction_status != _IDLE)

    async def query(self, sql: str, parameter: str | None = None) -> Rows:
        rows: Rows = await self._call(_query, self._db, sql, parameter)
        return rows

    def lend(self) -> object:
        self._thread.is_lent = True
        return self._db

    async def flush(self) -> None:
        self._thread.is_lent = False
        if self._db.needs_rollback:
            raise TransactionError(
                "the handler caught an SQL error or called set_rollback, so its transaction "
                "cannot commit; run such a statement in its own `transaction.atomic()`"
            )

    async def commit(self) -> None:
        await self._call(self._commit)
        # A hook may give the connection back to a pool, where no cut must reach it.
        self._close_socket()

    async def run_commit_hooks(self) -> None:
        await self._call(self._run_commit_hooks)

    def cut(self) -> None:
        self._thread.is_lent, self._is_cut = False, True
        if self._has_committed:
            log.warning("the event is acknowledged, although its on_commit hooks are still running")
        elif self._socket:
            self._socket.cut()

    async def release(self, is_suspect: bool) -> bool:
        self._thread.is_lent = False
        try:
            if self._has_committed:
                return True
            # A handler that hangs delays this job, which must run even if the task is cancelled.
            return bool(await asyncio.shield(self._call(self._roll_back, is_suspect)))
        finally:
            self._close_socket()
            self._thread.end()
            # Without this wait, the next call would start another thread with another connection.
            if self._thread.loan and not is_cancelling():
                await asyncio.wait([asyncio.wrap_future(self._thread.loan)])

    def _call(self, function: Callable[..., object], *arguments: object) -> asyncio.Future[Any]:
        return asyncio.wrap_future(self._thread.enqueue(partial(function, *arguments)))

    def _close_socket(self) -> None:
        socket, self._socket = self._socket, None
        if socket:
            socket.close()

    def _begin(self) -> None:
        require_postgres(connections[self._alias])
        db = self._db = connections[self._alias]
        if db.connection is None and "," in str(db.settings_dict["HOST"]):
            # The settings are shared with other threads, but this connection is not.
            options = _FAILOVER_OPTIONS | db.settings_dict["OPTIONS"]
            db.settings_dict = db.settings_dict | {"OPTIONS": options}
        db.set_autocommit(False)
        self._raw = db.connection
        self._socket = Socket(self._raw.fileno())
        transaction.atomic(self._alias, savepoint=False).__enter__()
        db.execute_wrappers.insert(0, self._execute_if_open)
        db.close = _refuse_to_close
        self._step_guard.enter_context(closed_to_steps(db))

    def _execute_if_open(self, execute: Callable[..., object], *arguments: object) -> object:
        """After a `rollback` in raw SQL, the driver would begin another transaction."""
        if self._has_begun and not self.is_in_transaction:
            raise TransactionError(ENDED)
        self._has_begun = True
        return execute(*arguments)

    def _leave_atomic(self, error: type[Exception] | None) -> None:
        db = self._db
        vars(db).pop("close", None)
        self._step_guard.close()
        with suppress(ValueError):
            db.execute_wrappers.remove(self._execute_if_open)
        while db.in_atomic_block:
            db.atomic_blocks[-1].__exit__(error, None, None)

    def _commit(self) -> None:
        self._leave_atomic(None)
        self._db.commit()
        self._has_committed = True

    def _run_commit_hooks(self) -> None:
        try:
            self._db.set_autocommit(True)
        except Exception:
            log.exception("an on_commit hook has failed after the commit of its handler")

    def _roll_back(self, is_suspect: bool) -> bool:
        db, is_alive = self._db, True
        if db is None or db.connection is None:
            return False
        try:
            self._leave_atomic(Exception)
            db.rollback()
            db.set_autocommit(db.settings_dict["AUTOCOMMIT"])
        except Error:
            is_alive = False
        if is_suspect or self._is_cut or not is_alive:
            # A pool would keep a connection that is still open.
            db.connection.close()
            db.close()
        return is_alive


def _refuse_to_close() -> NoReturn:
    raise TransactionError("a handler must not close its transaction's connection")
