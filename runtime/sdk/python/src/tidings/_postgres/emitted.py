"""Builds the argument of the SQL function `tidings.emit`, which derives IDs and headers."""

from collections.abc import Iterable
from datetime import datetime
from typing import NamedTuple, Self

import msgspec

from .._wire import Delivery, NewEvent
from .outbox import Row, to_json, to_rows


class InboxKey(NamedTuple):
    """The primary key of the inbox, from which the ids of emitted events derive."""

    consumer_group: str
    topic: str
    source: str
    id: str


class InboxEvent(NamedTuple):
    """What tells a repeat from a new event: the arguments of `tidings.claim`."""

    consumer_group: str
    topic: str
    source: str
    id: str
    type: str
    key: str
    is_emitted: bool

    @classmethod
    def of(cls, service: str, event: Delivery) -> Self:
        """A reaction to a dead letter has its own row, so that a redrive is still handled."""
        consumer = f"{service}/dead-letter" if event.given_up else service
        source = next((value for name, value in event.headers if name == "source"), "")
        names = {name for name, _ in event.headers}
        is_emitted = "causationid" in names and "chosenid" not in names
        # A bridge's hash of the content. Unlike the key, the type is always a part of the digest.
        record = next((value for name, value in event.headers if name == "tidings-record"), "")
        kind = event.type + record
        return cls(consumer, event.topic, source, event.id, kind, event.key, is_emitted)


class Emitter:
    def __init__(self, service: str, propagated: Iterable[str]) -> None:
        self._service = service
        self._propagated = list(propagated)

    def argument(
        self, emitted: list[msgspec.Raw], cause: Delivery, row_key: InboxKey, now: datetime
    ) -> Row:
        """Raises `ValueError` for invalid events."""
        events = [msgspec.json.decode(event, type=NewEvent) for event in emitted]
        rows = to_rows(events)
        for event, row in zip(events, rows, strict=True):
            row["headers"] = _quoted(event.headers or ())
            if event.deliver_at:
                row["delay_ms"] = int(event.deliver_at.removesuffix("ms"))
        # Any publisher can put a NUL in a header name, which PostgreSQL cannot decode.
        headers = [(name, value) for name, value in cause.headers if "\0" not in name]
        return {
            "service": self._service,
            "propagate": self._propagated,
            "now_ms": round(now.timestamp() * 1000),
            "cause": {**row_key._asdict(), "key": cause.key, "headers": _quoted(headers)},
            "events": rows,
        }


def _quoted(headers: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
    return [(name, to_json(value)) for name, value in headers]
