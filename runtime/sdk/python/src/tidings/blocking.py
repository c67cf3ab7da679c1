"""The blocking client, for scripts, Django and `def` handlers."""

import asyncio
import os
import weakref
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from concurrent.futures import wait
from datetime import datetime
from functools import partial
from typing import Any, Self, TypeAlias, TypeVar, Unpack, overload

from ._postgres.outbox import Publication
from ._threads import background_loop
from .client import AsyncClient, Group, Published, Scheduled
from .duration import Duration
from .event import Event, RawEvent, Reply, Request
from .postgres import BlockingTransaction
from .settings import Settings
from .state import State

_Result = TypeVar("_Result")
_ClientsByProcess: TypeAlias = dict[int, tuple[AsyncClient, asyncio.AbstractEventLoop]]


class Client:
    """An `AsyncClient` whose methods block, with the same arguments and errors.

    Example:
        client = tidings.Client()
        client.publish(OrderPaid(order_id="7", cents=1200))

    Threads can share one client, and it keeps working in a forked process.
    """

    def __init__(self, *, timeout: Duration = 15, **settings: Unpack[Settings]) -> None:
        self._connect = partial(AsyncClient, timeout=timeout, **settings)
        # A forked process must neither use nor close the connections of its parent.
        self._clients: _ClientsByProcess = {}
        weakref.finalize(self, _close, self._clients)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections. The end of the program also does that."""
        _close(self._clients)

    @overload
    def publish(
        self,
        event: Event | RawEvent,
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Published: ...

    @overload
    def publish(
        self,
        event: Event | RawEvent,
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        within: BlockingTransaction,
    ) -> str: ...

    def publish(
        self,
        event: Event | RawEvent,
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        within: Any = ...,
    ) -> Published | str:
        """Publishes an event; see `AsyncClient.publish`."""
        if within is not ...:
            publication = Publication(event, id, headers)
            self._call(lambda client: client._schemas.offer(type(event)))
            publication.write_blocking(within)
            return publication.id
        return self._call(lambda client: client.publish(event, id=id, headers=headers))

    def publish_all(
        self,
        events: Iterable[Event | RawEvent],
        *,
        ids: Sequence[str] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> list[Published]:
        """Publishes all events or none; see `AsyncClient.publish_all`."""
        # A lazy iterable, such as a query of Django, must run in the caller's thread.
        listed = list(events)
        return self._call(lambda client: client.publish_all(listed, ids=ids, headers=headers))

    def schedule(
        self,
        event: Event | RawEvent,
        when: datetime | Duration,
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Scheduled:
        """Stores an event that is published later; see `AsyncClient.schedule`."""
        return self._call(lambda client: client.schedule(event, when, id=id, headers=headers))

    def ask(
        self,
        group: str | Group,
        request: Request[Reply],
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: Duration | None = None,
    ) -> Reply:
        """Publishes a request and returns its reply; see `AsyncClient.ask`."""
        return self._call(
            lambda client: client.ask(group, request, id=id, headers=headers, timeout=timeout)
        )

    @overload
    def state(
        self, group: Group[State], key: str, *, after: Published | None = None
    ) -> State | None: ...

    @overload
    def state(self, group: str, key: str, *, after: Published | None = None) -> Any: ...

    def state(self, group: str | Group, key: str, *, after: Published | None = None) -> Any:
        """The committed state of a key; see `AsyncClient.state`."""
        return self._call(lambda client: client.state(group, key, after=after))

    def _call(self, method: Callable[[AsyncClient], Coroutine[Any, Any, _Result]]) -> _Result:
        pid = os.getpid()
        client, loop = self._clients.get(pid) or self._clients.setdefault(
            pid, (self._connect(), background_loop())
        )
        result = asyncio.run_coroutine_threadsafe(method(client), loop)
        try:
            return result.result()
        finally:
            result.cancel()


def _close(clients: _ClientsByProcess) -> None:
    if own := clients.pop(os.getpid(), None):
        client, loop = own
        # The garbage collector can call this in the thread of that loop, so the wait needs an end.
        wait([asyncio.run_coroutine_threadsafe(client.close(), loop)], timeout=0.25)
