"""Writes events into the outbox. They are checked first, since the relay cannot tell the caller."""

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import datetime
from typing import Any, TypeAlias

import msgspec

from .. import _tracing
from .._protocol import EVENTS_BYTES_MAX
from .._wire import NewEvent
from ..duration import Duration, due_time
from ..errors import TransactionError
from ..event import Event, RawEvent, encode, new_id
from . import sqlstate
from .connection import driver_of, packages_of

Row: TypeAlias = dict[str, object]

# JSON travels as text, because each driver converts a parameter of the type json in its own way.
_INSERT = """
insert into tidings.outbox (id, topic, type, key, data, binary_data, headers, deliver_at)
select id, topic, type, key, data::json, decode(data_base64, 'base64'), headers::json, deliver_at
from json_to_recordset(cast($1 as text)::json) as event (
    id text, topic text, type text, key text, data text, data_base64 text, headers text,
    deliver_at timestamptz)"""
# The insert takes this lock anyway. But unlike the insert, this fails outside a transaction.
_REQUIRE_TRANSACTION = "lock table tidings.outbox in row exclusive mode"

_HEADERS_BYTES_MAX = 16 * 1024
_KEY_BYTES_MAX = 1024
_TOPIC_BYTES_MAX = 128
_EVENT_FIXED_BYTES = 28
_HEADER_FIXED_BYTES = 4


class Publication:
    """An event for a transaction of the caller."""

    def __init__(
        self,
        event: Event | RawEvent,
        id: str | None,
        headers: Mapping[str, str] | None,
        when: datetime | Duration | None = None,
    ) -> None:
        self.id = id or new_id()
        own = headers or {}
        has_trace = any(name.lower() == "traceparent" for name in own)
        trace = {} if has_trace else _tracing.headers_of_request()
        new = encode(event, self.id, {**trace, **own})
        if when is not None:
            new.deliver_at = due_time(when).isoformat()
        self._rows = to_json(to_rows([new]))

    async def write(self, within: object) -> None:
        with _explaining():
            for statement in self._execute(within, is_async=True):
                await statement

    def write_blocking(self, within: object) -> None:
        with _explaining():
            list(self._execute(within, is_async=False))

    def _execute(self, within: object, is_async: bool) -> Iterator[Any]:
        if "django" in packages_of(within):
            from . import with_django

            write = with_django.write_async if is_async else with_django.write
            yield write(within, _INSERT, self._rows)
            return
        driver = driver_of(within)
        if driver is None or not driver.is_transaction(within):
            raise TransactionError(
                "`within` takes a SQLAlchemy, psycopg or Django session or connection, "
                f"not a {type(within)}"
            )
        if driver.is_async(within) != is_async:
            client = "tidings.Client" if is_async else "tidings.AsyncClient"
            raise TransactionError(f"publish within a {type(within)} with a {client}")
        yield driver.execute(within, _REQUIRE_TRANSACTION, None)
        yield driver.execute(within, _INSERT, self._rows)


def to_rows(events: list[NewEvent]) -> list[Row]:
    """The rows for `_INSERT`. Raises `ValueError` for events that a node would refuse."""
    check_size("the events", sum(map(_check, events)), EVENTS_BYTES_MAX)
    return [
        {
            "id": event.id or None,
            "topic": event.topic,
            "type": event.type,
            "key": event.key,
            "data": bytes(event.data).decode() or None,
            "data_base64": event.data_base64,
            "headers": to_json(dict(event.headers)) if event.headers else None,
            "deliver_at": event.deliver_at,
        }
        for event in events
    ]


def to_json(value: object) -> str:
    return msgspec.json.encode(value).decode()


def check_size(subject: str, n_bytes: int, n_bytes_max: int) -> None:
    if n_bytes > n_bytes_max:
        raise ValueError(f"{n_bytes} bytes of {subject} exceed {n_bytes_max} bytes")


def _check(event: NewEvent) -> int:
    """Returns the size of the event in the log."""
    id, key = event.id or "", event.key or ""
    if not re.fullmatch(r"[a-z0-9_-]+(\.[a-z0-9_-]+)*", event.topic):
        raise ValueError(
            f"the topic {event.topic!r} may contain only a-z, 0-9, _, - and single dots"
        )
    words = {"id": id, "type": event.type} if id else {"type": event.type}
    for name, word in words.items():
        if not re.fullmatch(r"[!-~]{1,255}", word):
            raise ValueError(f"the {name} {word!r} must be 1 to 255 visible ASCII characters")
    if re.search(r"[\x00-\x1f\x7f]", key):
        raise ValueError(f"the key {key!r} contains a control character")
    n_header_bytes = sum(
        _HEADER_FIXED_BYTES + len((name + value).encode()) for name, value in event.headers or ()
    )
    check_size("the topic", len(event.topic), _TOPIC_BYTES_MAX)
    check_size("the key", len(key.encode()), _KEY_BYTES_MAX)
    check_size("the headers", n_header_bytes, _HEADERS_BYTES_MAX)
    n_text_bytes = len((id + event.type + key).encode()) + n_header_bytes
    return _EVENT_FIXED_BYTES + n_text_bytes + len(event.data_base64 or event.data)


@contextmanager
def _explaining() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if sqlstate.has(error, sqlstate.NO_TRANSACTION):
            raise TransactionError(
                "`within` needs a transaction, but this connection is in autocommit mode"
            ) from error
        if sqlstate.has(error, sqlstate.NOT_SET_UP):
            raise TransactionError(sqlstate.explain(error)) from error
        raise
