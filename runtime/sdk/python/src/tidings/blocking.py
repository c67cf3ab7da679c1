"""The blocking client, for scripts, Django and `def` handlers."""

import os
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterator, Mapping
from datetime import datetime
from functools import partial, wraps
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, Unpack, overload

from ._blocking_io import BlockingTransport, complete, iterate
from ._postgres.outbox import Publication
from ._schemas import BlockingSchemas
from ._wire import EntryPage, EntryQuery
from .client import AsyncClient, Published, Scheduled, ServiceRef, name_of_service
from .duration import Duration
from .event import Event, RawEvent, Reply, Request
from .history import BlockingHistoryReader, History, HistoryReader
from .key import Key, text_of_key
from .maps import BlockingMapReader, Map, MapReader, Name, Range, StateWithEntries, Value
from .postgres import BlockingTransaction
from .run_handle import BlockingRunHandle, RunRef
from .settings import Settings
from .state import State
from .updates import StateUpdate

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")


class _Requests(AsyncClient):
    """The logic of `AsyncClient`, with parts that block instead of suspending."""

    _transport_type = BlockingTransport
    _schemas_type = BlockingSchemas


def _blocking(
    method: Callable[Concatenate[AsyncClient, _Arguments], Coroutine[Any, Any, _Result]],
) -> Callable[Concatenate["Client", _Arguments], _Result]:
    """Keeps the method's types and docstring. Type checkers cannot do that for overloads."""

    @wraps(method)
    def call(self: "Client", /, *args: _Arguments.args, **kwargs: _Arguments.kwargs) -> _Result:
        return complete(method(self._of_process(), *args, **kwargs))

    return call


class Client:
    """An `AsyncClient` whose methods block, with the same arguments and errors.

    Example:
        client = tidings.Client()
        client.publish(OrderPaid(order_id="7", cents=1200))

    Each call runs in the caller's thread, without an event loop. Threads and gevent greenlets can
    share one client, and it keeps working after a fork.
    """

    _serves_handlers = False

    def __init__(self, *, timeout: Duration = 15, **settings: Unpack[Settings]) -> None:
        self._connect = partial(_Requests, timeout=timeout, **settings)
        # A forked process must use neither the connections nor the locks of its parent.
        self._clients: dict[int, _Requests] = {}
        weakref.finalize(self, _close, self._clients)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections, as the program's exit does. Watches end within 5 s."""
        _close(self._clients)

    publish_all = _blocking(AsyncClient.publish_all)
    cancel = _blocking(AsyncClient.cancel)
    cancel_event = _blocking(AsyncClient.cancel_event)
    cancel_key = _blocking(AsyncClient.cancel_key)
    wait_for = _blocking(AsyncClient.wait_for)
    ask = _blocking(AsyncClient.ask)
    wait_for_reply = _blocking(AsyncClient.wait_for_reply)
    _cancel = _blocking(AsyncClient._cancel)
    _read_run = _blocking(AsyncClient._read_run)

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
            return self._write(Publication(event, id, headers), type(event), within)
        return complete(self._of_process().publish(event, id=id, headers=headers))

    @overload
    def schedule(
        self,
        event: Event | RawEvent,
        when: datetime | Duration,
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Scheduled: ...

    @overload
    def schedule(
        self,
        event: Event | RawEvent,
        when: datetime | Duration,
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        within: BlockingTransaction,
    ) -> str: ...

    def schedule(
        self,
        event: Event | RawEvent,
        when: datetime | Duration,
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        within: Any = ...,
    ) -> Scheduled | str:
        """Schedules an event to be published later; see `AsyncClient.schedule`."""
        if within is not ...:
            return self._write(Publication(event, id, headers, when), type(event), within)
        return complete(self._of_process().schedule(event, when, id=id, headers=headers))

    def _write(self, publication: Publication, model: type, within: object) -> str:
        complete(self._of_process()._schemas.offer(model))
        publication.write_blocking(within)
        return publication.id

    @overload
    def start_workflow(
        self,
        service: str | ServiceRef,
        event: Request[Reply],
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        within: BlockingTransaction = ...,
    ) -> BlockingRunHandle[Reply]: ...

    @overload
    def start_workflow(
        self,
        service: str | ServiceRef,
        event: Event,
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        within: BlockingTransaction = ...,
    ) -> BlockingRunHandle[Any]: ...

    def start_workflow(
        self,
        service: str | ServiceRef,
        event: Event,
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        within: Any = ...,
    ) -> BlockingRunHandle[Any]:
        """Starts a run and returns its handle; see `AsyncClient.start_workflow`."""
        run = RunRef.of_start(name_of_service(service), event, id)
        if within is not ...:
            headers = self._of_process()._with_caller(headers)
        self.publish(event, id=run.id, headers=headers, within=within)
        return BlockingRunHandle(self, run)

    @overload
    def workflow_run(
        self, service: str | ServiceRef, start_type: type[Request[Reply]], key: Key, id: str
    ) -> BlockingRunHandle[Reply]: ...

    @overload
    def workflow_run(
        self, service: str | ServiceRef, start_type: type[Event], key: Key, id: str
    ) -> BlockingRunHandle[Any]: ...

    def workflow_run(
        self, service: str | ServiceRef, start_type: type[Event], key: Key, id: str
    ) -> BlockingRunHandle[Any]:
        """Returns a handle to an existing run, without sending a request."""
        return BlockingRunHandle(
            self, RunRef(name_of_service(service), start_type, text_of_key(key), id)
        )

    @overload
    def state(
        self, service: ServiceRef[State], key: Key, *, after: Published | None = None
    ) -> State | None: ...

    @overload
    def state(self, service: str, key: Key, *, after: Published | None = None) -> Any: ...

    def state(self, service: str | ServiceRef, key: Key, *, after: Published | None = None) -> Any:
        """Returns a key's committed state; see `AsyncClient.state`."""
        return complete(self._of_process().state(service, key, after=after))

    @overload
    def states(
        self, service: ServiceRef[State], prefix: Key = "", *, limit: int | None = None
    ) -> Iterator[tuple[str, State | None]]: ...

    @overload
    def states(
        self, service: str, prefix: Key = "", *, limit: int | None = None
    ) -> Iterator[tuple[str, Any]]: ...

    def states(
        self, service: str | ServiceRef, prefix: Key = "", *, limit: int | None = None
    ) -> Iterator[tuple[str, Any]]:
        """Yields the keys that start with `prefix` and their states; see `AsyncClient.states`."""
        yield from iterate(self._of_process()._states(service, prefix, limit))

    def map(
        self, service: str | ServiceRef, key: Key, map: Map[Name, Value]
    ) -> BlockingMapReader[Name, Value]:
        """Reads the committed entries of a key; see `AsyncClient.map`."""

        def fetch(query: EntryQuery) -> Awaitable[EntryPage]:
            return self._of_process().map(service, key, map)._fetch(query)

        return BlockingMapReader(MapReader(map, fetch))

    @overload
    def state_with_entries(
        self,
        service: ServiceRef[State],
        key: Key,
        map: Map[Name, Value],
        **selection: Unpack[Range[Name]],
    ) -> StateWithEntries[Name, Value, State]: ...

    @overload
    def state_with_entries(
        self, service: str, key: Key, map: Map[Name, Value], **selection: Unpack[Range[Name]]
    ) -> StateWithEntries[Name, Value, Any]: ...

    def state_with_entries(
        self,
        service: str | ServiceRef,
        key: Key,
        map: Map[Name, Value],
        **selection: Unpack[Range[Name]],
    ) -> StateWithEntries[Name, Value, Any]:
        """Reads state and a page of entries atomically; see `AsyncClient.state_with_entries`."""
        return complete(self._of_process().state_with_entries(service, key, map, **selection))

    @overload
    def history(
        self, service: ServiceRef[State], key: Key, history: History[Value]
    ) -> BlockingHistoryReader[Value, State]: ...

    @overload
    def history(
        self, service: str, key: Key, history: History[Value]
    ) -> BlockingHistoryReader[Value, Any]: ...

    def history(
        self, service: str | ServiceRef, key: Key, history: History[Value]
    ) -> BlockingHistoryReader[Value, Any]:
        """Reads or watches a key's changes; see `AsyncClient.history`."""
        return BlockingHistoryReader(
            HistoryReader(history, lambda: self._of_process()._open_key(service, key))
        )

    @overload
    def watch(
        self, service: ServiceRef[State], key: Key, *, after: str | int | None = None
    ) -> Generator[StateUpdate[State]]: ...

    @overload
    def watch(
        self, service: str, key: Key, *, after: str | int | None = None
    ) -> Generator[StateUpdate[Any]]: ...

    def watch(
        self, service: str | ServiceRef, key: Key, *, after: str | int | None = None
    ) -> Generator[StateUpdate[Any]]:
        """Yields a key's state whenever it changes; see `AsyncClient.watch`."""
        yield from iterate(self._of_process().watch(service, key, after=after))

    def _of_process(self) -> AsyncClient:
        pid = os.getpid()
        client = self._clients.get(pid) or self._clients.setdefault(pid, self._connect())
        client._serves_handlers = self._serves_handlers
        return client


def _close(clients: dict[int, _Requests]) -> None:
    if own := clients.pop(os.getpid(), None):
        complete(own.close())
