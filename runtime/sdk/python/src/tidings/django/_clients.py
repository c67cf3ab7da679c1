"""The clients that a project shares, and that tests can replace."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from typing import Any, cast

from asgiref.sync import iscoroutinefunction, markcoroutinefunction
from django.core.signals import setting_changed
from django.db import transaction

from ..blocking import Client
from ..client import AsyncClient
from ..event import Event, RawEvent, encode, new_id
from . import _settings


class _Shared:
    """Stands for a client, so that modules can import it before the settings are ready."""

    def __init__(self, make: Callable[..., object]) -> None:
        self._make = make
        self._made: object = None
        self._replacement: object = None
        setting_changed.connect(self._forget)

    def __getattr__(self, name: str) -> Any:
        """A method finds its client at each call, because a module may keep it from its import."""
        if name.startswith("_"):
            raise AttributeError(name)

        def method(*arguments: object, **options: object) -> object:
            return getattr(self._current(), name)(*arguments, **options)

        if iscoroutinefunction(getattr(self._make, name)):
            markcoroutinefunction(method)
        setattr(self, name, method)
        return method

    def _current(self) -> object:
        if self._replacement is None and self._made is None:
            self._made = self._make(**_settings.of_client())
        return self._replacement or self._made

    def _forget(self, setting: str, **_: object) -> None:
        if setting == "TIDINGS":
            self._made = None


_blocking, _async = _Shared(Client), _Shared(AsyncClient)
client = cast(Client, _blocking)
async_client = cast(AsyncClient, _async)


@contextmanager
def replaced(blocking: object, asynchronous: object) -> Iterator[None]:
    """Within the block, all threads use these clients."""
    before = _blocking._replacement, _async._replacement
    _blocking._replacement, _async._replacement = blocking, asynchronous
    try:
        yield
    finally:
        _blocking._replacement, _async._replacement = before


def publish_on_commit(
    event: Event | RawEvent,
    *,
    using: str | None = None,
    id: str | None = None,
    headers: Mapping[str, str] | None = None,
    robust: bool = False,
) -> str:
    """Publishes an event once the current transaction commits, or immediately if there is none.

    This works with any database and without an outbox, but the event is lost if the process dies
    right after the commit, or if no node responds in time. In the second case, leaving the `atomic`
    block raises `Unavailable`, or logs it if `robust` is set.
    `client.publish(event, within=connection)` never loses events.

    Returns the event ID. Raises `ValueError` immediately if a value does not round-trip through
    JSON.
    """
    id = id or new_id()
    encoded = encode(event, id, headers)
    copied, own_headers = deepcopy(event), dict(headers or {})

    def publish() -> None:
        client.publish(copied, id=id, headers=own_headers)

    # The transaction of a `TestCase` never commits, so `capture_events` needs to be told.
    if record := getattr(_blocking._replacement, "record_on_commit", None):
        record(encoded, using)
    else:
        transaction.on_commit(publish, using, robust)
    return id
