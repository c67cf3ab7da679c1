"""The blocking client, for scripts, Django and `def` handlers."""

import os
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import Any, Self, TypeVar, Unpack, overload

from ._blocking_io import BlockingTransport, complete
from ._postgres.outbox import Publication
from ._schemas import BlockingSchemas
from ._wire import Cancellation, EntryPage, EntryQuery, RunResult
from .cancellation import Cancelled, EventRef
from .client import AsyncClient, Published, Scheduled, ServiceRef, _Listing, name_of_service
from .duration import Duration
from .event import Event, RawEvent, Reply, Request
from .key import Key, text_of_key
from .maps import BlockingMapReader, Map, MapReader, Name, Range, StateWithEntries, Value
from .postgres import BlockingTransaction
from .run_handle import BlockingRunHandle, RunRef
from .settings import Settings
from .state import State

_Result = TypeVar("_Result")


class _Requests(AsyncClient):
    """The logic of `AsyncClient`, with parts that block instead of suspending."""

    _transport_type = BlockingTransport
    _schemas_type = BlockingSchemas


class Client:
    """An `AsyncClient` whose methods block, with the same arguments and errors.

    Example:
        client = tidings.Client()
        client.publish(OrderPaid(order_id="7", cents=1200))

    Each call runs in the caller's thread, without an event loop. Threads and gevent greenlets can
    share one client, and it keeps working after a fork.
    """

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
        """Closes the connections. They also close when the program exits."""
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
            return self._write(Publication(event, id, headers), type(event), within)
        return self._call(lambda client: client.publish(event, id=id, headers=headers))

    def publish_all(
        self,
        events: Iterable[Event | RawEvent],
        *,
        ids: Sequence[str] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> list[Published]:
        """Publishes events atomically; see `AsyncClient.publish_all`."""
        return self._call(lambda client: client.publish_all(events, ids=ids, headers=headers))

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
        return self._call(lambda client: client.schedule(event, when, id=id, headers=headers))

    def _write(self, publication: Publication, model: type, within: object) -> str:
        self._call(lambda client: client._schemas.offer(model))
        publication.write_blocking(within)
        return publication.id

    def cancel(self, id: str, *, topic: str | None = None) -> Cancelled:
        """Deletes a scheduled event; see `AsyncClient.cancel`."""
        return self._call(lambda client: client.cancel(id, topic=topic))

    def cancel_event(
        self,
        service: str | ServiceRef,
        event: EventRef | str,
        *,
        topic: str | None = None,
        force: bool = False,
    ) -> Cancelled:
        """Cancels an event for one service; see `AsyncClient.cancel_event`."""
        return self._call(
            lambda client: client.cancel_event(service, event, topic=topic, force=force)
        )

    def cancel_key(
        self, service: str | ServiceRef, key: Key, *, topic: str | None = None, force: bool = False
    ) -> Cancelled:
        """Cancels the unsettled events of a key; see `AsyncClient.cancel_key`."""
        return self._call(lambda client: client.cancel_key(service, key, topic=topic, force=force))

    def _cancel(self, service: str | ServiceRef, request: Cancellation) -> Cancelled:
        return self._call(lambda client: client._cancel(service, request))

    def wait_for(
        self, service: str | ServiceRef, event: EventRef, *, timeout: Duration | None = None
    ) -> None:
        """Waits until a service has settled an event; see `AsyncClient.wait_for`."""
        self._call(lambda client: client.wait_for(service, event, timeout=timeout))

    def ask(
        self,
        service: str | ServiceRef,
        request: Request[Reply],
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: Duration | None = None,
    ) -> Reply:
        """Publishes a request and returns its reply; see `AsyncClient.ask`."""
        return self._call(
            lambda client: client.ask(service, request, id=id, headers=headers, timeout=timeout)
        )

    def wait_for_reply(
        self,
        service: str | ServiceRef,
        request_type: type[Request[Reply]],
        *,
        id: str,
        offset: int,
        timeout: Duration | None = None,
    ) -> Reply:
        """Waits for the reply to a stored request; see `AsyncClient.wait_for_reply`."""
        return self._call(
            lambda client: client.wait_for_reply(
                service, request_type, id=id, offset=offset, timeout=timeout
            )
        )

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

    def _read_run(self, run: RunRef, timeout: Duration | None) -> RunResult:
        return self._call(lambda client: client._read_run(run, timeout))

    @overload
    def state(
        self, service: ServiceRef[State], key: Key, *, after: Published | None = None
    ) -> State | None: ...

    @overload
    def state(self, service: str, key: Key, *, after: Published | None = None) -> Any: ...

    def state(self, service: str | ServiceRef, key: Key, *, after: Published | None = None) -> Any:
        """Returns a key's committed state; see `AsyncClient.state`."""
        return self._call(lambda client: client.state(service, key, after=after))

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
        listing = _Listing(self._of_process(), service, prefix, limit)
        while (page := complete(listing.read_page())) is not None:
            yield from page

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
        return self._call(lambda client: client.state_with_entries(service, key, map, **selection))

    def _call(self, method: Callable[[AsyncClient], Coroutine[Any, Any, _Result]]) -> _Result:
        return complete(method(self._of_process()))

    def _of_process(self) -> AsyncClient:
        pid = os.getpid()
        return self._clients.get(pid) or self._clients.setdefault(pid, self._connect())


def _close(clients: dict[int, _Requests]) -> None:
    if own := clients.pop(os.getpid(), None):
        complete(own.close())
