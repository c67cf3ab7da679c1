"""A service's database, whose tables each event changes exactly once."""

from __future__ import annotations

import weakref
from asyncio import wrap_future
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

from ._postgres.connection import Connection, driver_of
from ._threads import HandlerThreads
from .errors import PlanError

if TYPE_CHECKING:
    import psycopg
    import psycopg_pool
    import sqlalchemy
    from sqlalchemy import orm
    from sqlalchemy.ext import asyncio as aio


class DjangoConnection(Protocol):
    """The type of `django.db.connection`, which has no hints of its own."""

    alias: str
    in_atomic_block: bool


Source: TypeAlias = """(
    aio.async_sessionmaker[Any] | aio.AsyncEngine | psycopg_pool.AsyncConnectionPool[Any]
    | orm.sessionmaker[Any] | sqlalchemy.Engine | psycopg_pool.ConnectionPool[Any]
)"""
AsyncTransaction: TypeAlias = """(
    aio.AsyncSession | aio.async_scoped_session[Any] | aio.AsyncConnection
    | psycopg.AsyncConnection[Any] | DjangoConnection
)"""
BlockingTransaction: TypeAlias = """(
    orm.Session | orm.scoped_session[Any] | sqlalchemy.Connection | psycopg.Connection[Any]
    | DjangoConnection
)"""

_WORKERS_MAX = 1024


class Postgres:
    """Gives each handler a transaction in `cx.db`, which commits once per event.

    Example:
        catalog = tidings.Service("catalog", database=tidings.Postgres(sessions))

        @catalog.on
        async def paid(event: OrderPaid, cx: tidings.DbCx[AsyncSession]) -> None:
            cx.db.add(Sale(order_id=event.order_id))
            cx.emit(StockTaken(order_id=event.order_id))

    With a SQLAlchemy sessionmaker, `cx.db` is a session. With an engine or a psycopg pool, it is a
    connection. An async source requires `async def` handlers, and a blocking source requires `def`
    handlers. Your program is responsible for opening and closing the source.

    The database needs the tables from `tidings bridge outbox-sql`. While it is down, events wait
    without using attempts. Raises `PlanError` for any other source.
    """

    def __init__(self, source: Source) -> None:
        driver = driver_of(source)
        if driver is None or not driver.is_source(source):
            raise PlanError(
                "Postgres takes a psycopg pool, a SQLAlchemy engine on psycopg or asyncpg, "
                f"or a sessionmaker that is bound to one such engine, not a {type(source)}"
            )
        self.is_async = driver.is_async(source)
        self._source = source
        self._driver = driver
        self._open_threads()

    def _serves(self, is_async: bool) -> bool:
        """Whether `async def` handlers, or else `def` handlers, can use this database."""
        return self.is_async == is_async

    def _open_threads(self) -> None:
        # In the few threads of the event loop, waits for the pool would hold up the commits.
        self._threads = HandlerThreads("postgres", _WORKERS_MAX)
        weakref.finalize(self, self._threads.close)

    async def _connect(self) -> Connection:
        return await self._driver.connect(self._source, self._call)

    async def _call(self, function: Callable[..., Any], *arguments: object) -> Any:
        if self.is_async:
            return await function(*arguments)
        return await wrap_future(self._threads.call(function, *arguments))
