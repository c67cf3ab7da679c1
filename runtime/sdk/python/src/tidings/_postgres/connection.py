"""The operations that the inbox and the outbox need from a driver."""

import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Protocol, TypeAlias

# Awaits an asynchronous method, or runs its blocking twin in a thread.
Call: TypeAlias = Callable[..., Awaitable[Any]]
Rows: TypeAlias = Sequence[Sequence[Any]]

ENDED = (
    "the transaction in cx.db has ended; a handler must not commit, roll back or close it, "
    "but can use a savepoint to undo part of its work"
)


class Connection(Protocol):
    """A connection from a pool, for one transaction that begins with the first query."""

    @property
    def is_in_transaction(self) -> bool: ...

    async def query(self, sql: str, parameter: str | None = None) -> Rows:
        """Runs a statement, which calls its only parameter `$1`."""

    def lend(self) -> object:
        """The value of `cx.db`, which refuses statements outside this transaction."""

    async def flush(self) -> None:
        """Writes the changes that the handler has left in memory."""

    async def commit(self) -> None: ...

    async def run_commit_hooks(self) -> None:
        """Runs the code that the handler has left for after the commit, and logs its errors."""

    def cut(self) -> None:
        """Breaks the connection at once, also while a task or a thread uses it."""

    async def release(self, is_suspect: bool) -> bool:
        """Rolls back, and returns whether that has worked. The pool drops a suspect connection."""


class Driver(Protocol):
    """The module for one library."""

    def is_source(self, value: object) -> bool: ...

    def is_transaction(self, value: object) -> bool: ...

    def is_async(self, value: object) -> bool: ...

    async def connect(self, source: Any, call: Call) -> Connection: ...

    def execute(self, within: Any, sql: str, parameter: str | None) -> Any:
        """Runs a statement. If `within` is asynchronous, the result must be awaited."""


def packages_of(value: object) -> set[str]:
    """The packages that define the class of a value, and its bases."""
    return {base.__module__.partition(".")[0] for base in type(value).__mro__}


def driver_of(value: object) -> Driver | None:
    packages = packages_of(value)
    if "sqlalchemy" in packages:
        from . import with_sqlalchemy

        return with_sqlalchemy
    if packages & {"psycopg", "psycopg_pool"}:
        from . import with_psycopg

        return with_psycopg
    return None


class Socket:
    """A second handle for the socket of libpq, whose own handle another thread may close."""

    def __init__(self, descriptor: int) -> None:
        self._socket = socket.socket(fileno=socket.dup(descriptor))

    def cut(self) -> None:
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._socket.close()
