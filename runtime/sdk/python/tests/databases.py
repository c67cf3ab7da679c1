"""A real PostgreSQL, and a service for each driver with one handler for all of them."""

import asyncio
import inspect
import os
import signal
import socket
import subprocess
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, TypeAlias

import psycopg
from psycopg.rows import dict_row
from psycopg_pool import AsyncConnectionPool, ConnectionPool
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker
from support import ONCE, Done, Job

import tidings

ROOT = Path(__file__).parents[4]

IS_QUICK = bool(os.getenv("QUICK_TESTS"))
QUICK_SOURCES = ["asyncpg-session", "async-pool", "blocking-session"]

# By service name.
Sources: TypeAlias = dict[str, Any]
Body: TypeAlias = Callable[[Job, tidings.Cx], Coroutine[Any, Any, object]]


class Server:
    """PostgreSQL or PgBouncer."""

    def __init__(self, program: str, folder: str, *arguments: str) -> None:
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port = str(free.getsockname()[1])
        self.url = f"postgresql://postgres@127.0.0.1:{self.port}/postgres"
        self._command = [f"{ROOT}/tests/postgres/serve", program, folder, self.port, *arguments]

    def start(self) -> None:
        self._process, deadline = subprocess.Popen(self._command), time.monotonic() + 120
        while True:
            try:
                self._session = psycopg.connect(self.url, autocommit=True, prepare_threshold=None)
                return
            except psycopg.OperationalError:
                assert self._process.poll() is None and time.monotonic() < deadline
                time.sleep(0.05)

    def crash(self) -> None:
        self._session.close()
        self._process.send_signal(signal.SIGQUIT)
        self._signal_all(signal.SIGCONT)
        self._process.wait()

    def fail_over_to(self, standby: "Server") -> None:
        """Suspends all processes of this server once the standby has its commits."""
        [(end,)] = self.run("select pg_current_wal_lsn()::text")
        while standby.run(f"select pg_last_wal_replay_lsn() >= '{end}'") != [(True,)]:
            time.sleep(0.05)
        self._signal_all(signal.SIGSTOP)
        standby.run("select pg_promote()")

    def _signal_all(self, number: int) -> None:
        pid = self._process.pid
        self._process.send_signal(number)
        with suppress(FileNotFoundError):
            for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
                with suppress(ProcessLookupError):
                    os.kill(int(child), number)

    def run(self, sql: str) -> list[tuple[Any, ...]]:
        cursor = self._session.execute(sql)
        return cursor.fetchall() if cursor.description else []

    def effects(self) -> dict[str, list[str]]:
        return dict(
            self.run("select service, array_agg(note order by note) from effects group by 1")
        )

    def n_open_transactions(self) -> int:
        return len(self.run("select 1 from pg_locks where relation = 'effects'::regclass"))

    def n_waiting(self) -> int:
        """The number of statements that wait for a lock."""
        return len(self.run("select 1 from pg_locks where not granted"))

    @contextmanager
    def locking(self, table: str) -> Iterator[None]:
        """Holds the lock of a migration."""
        with psycopg.connect(self.url) as migration:
            migration.execute(f"lock table {table}")
            yield


@contextmanager
def serving(program: str, *arguments: str) -> Iterator[Server]:
    with TemporaryDirectory(dir="/tmp") as folder:
        server = Server(program, folder, *arguments)
        server.start()
        try:
            yield server
        finally:
            server.crash()


@asynccontextmanager
async def open_sources(url: str) -> AsyncIterator[Sources]:
    """Each pool has one connection for eight workers, so a leaked connection stops its service."""
    unprepared = {"prepare_threshold": None}
    unnamed = {
        "prepared_statement_name_func": lambda: "",
        "prepared_statement_cache_size": 0,
        "statement_cache_size": 0,
    }
    async with AsyncExitStack() as stack:

        def engine(create: Callable[..., Any], driver: str) -> Any:
            made = create(
                url.replace("://", f"+{driver}://"),
                pool_size=1,
                max_overflow=0,
                connect_args=unprepared if driver == "psycopg" else unnamed,
            )
            stack.push_async_callback(lambda: finish(made.dispose()))
            return made

        unusual = {**unprepared, "autocommit": True, "row_factory": dict_row}
        async_pool = AsyncConnectionPool(url, min_size=1, open=False, kwargs=unusual)
        pool = ConnectionPool(url, min_size=1, open=False, kwargs=unprepared)
        sources = {
            "asyncpg-session": async_sessionmaker(engine(create_async_engine, "asyncpg")),
            "asyncpg-engine": engine(create_async_engine, "asyncpg"),
            "async-session": async_sessionmaker(engine(create_async_engine, "psycopg")),
            "async-pool": await stack.enter_async_context(async_pool),
            "blocking-session": sessionmaker(engine(create_engine, "psycopg")),
            "blocking-engine": engine(create_engine, "psycopg"),
            "blocking-pool": stack.enter_context(pool),
        }
        yield {service: sources[service] for service in QUICK_SOURCES} if IS_QUICK else sources


def services_of(sources: Sources, body: Body, **options: Any) -> list[tidings.Service]:
    """With one attempt, each failure shows as a dead letter."""

    def blocking(job: Job, cx: tidings.Cx) -> object:
        try:
            body(job, cx).send(None)
        except StopIteration as end:
            return end.value
        raise AssertionError("with a blocking driver, the body never waits for the event loop")

    services = []
    for service, source in sources.items():
        database = tidings.Postgres(source)
        services.append(tidings.Service(service, database=database, retry=ONCE, **options))
        services[-1].on(body if database.is_async else blocking)
    return services


async def finish(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


@asynccontextmanager
async def entering(manager: Any) -> AsyncIterator[Any]:
    if hasattr(manager, "__aenter__"):
        async with manager as value:
            yield value
    else:
        with manager as value:
            yield value


async def execute(db: Any, sql: str) -> None:
    await finish(db.execute(sql if hasattr(db, "pgconn") else text(sql)))


async def pause(cx: tidings.Cx) -> None:
    await finish((time.sleep if cx.service.startswith("blocking") else asyncio.sleep)(0.05))


async def note(cx: tidings.Cx, text: str) -> None:
    await execute(cx.db, f"insert into effects values ('{cx.service}', '{text}')")


async def note_and_emit(job: Job, cx: tidings.Cx) -> int:
    await note(cx, job.action)
    cx.emit(Done(text=cx.service))
    return cx.attempt
