"""Gives emitted events the ids, the headers and the times that a node gives them at an ack."""

import re
from collections import Counter
from collections.abc import Iterable
from datetime import datetime, timedelta
from hashlib import sha256
from typing import NamedTuple, Self
from uuid import UUID

import msgspec

from .._wire import Delivery, NewEvent

_ALWAYS_PROPAGATED = ("traceparent", "tracestate", "correlationid")
# These say which bytes the key has at Kafka, so they are inherited together with the key.
_OF_KEY = {"kafka-key-encoding", "kafka-key"}
_RESERVED = {"causationid", "source", "causationrounds"}
# An event with this delay repeats on purpose, so its rounds are not counted.
_INTENDED_DELAY = timedelta(milliseconds=50)
_STEPS_MAX = 32
_UUID_V7 = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}")


class InboxKey(NamedTuple):
    """The primary key of the inbox, from which the ids of emitted events derive."""

    consumer_group: str
    topic: str
    source: str
    id: str

    @classmethod
    def of(cls, service: str, event: Delivery) -> Self:
        """A reaction to a dead letter has its own row, so that a redrive is still handled."""
        consumer = f"{service}/dead-letter" if event.given_up else service
        return cls(consumer, event.topic, _header(event, "source"), event.id)


class Emitter:
    def __init__(self, service: str, propagated: Iterable[str]) -> None:
        self._service = service
        self._propagated = {name.lower() for name in (*_ALWAYS_PROPAGATED, *propagated)}

    def complete(
        self, emitted: list[msgspec.Raw], cause: Delivery, now: datetime
    ) -> list[NewEvent]:
        """Raises `ValueError` for a reserved header."""
        events = [msgspec.json.decode(event, type=NewEvent) for event in emitted]
        key, counts = InboxKey.of(self._service, cause), Counter[tuple[str, str]]()
        for event in events:
            counts[event.topic, event.type] += 1
            event.id = event.id or _derive_id(key, event, counts[event.topic, event.type])
            delay = timedelta()
            if event.deliver_at:
                delay = timedelta(milliseconds=int(event.deliver_at.removesuffix("ms")))
                event.deliver_at = (now + delay).isoformat()
            event.headers = self._headers(event, cause, delay)
        return events

    def _headers(self, event: NewEvent, cause: Delivery, delay: timedelta) -> list[tuple[str, str]]:
        own = event.headers or []
        taken = {name.lower() for name, _ in own}
        if reserved := taken & _RESERVED:
            raise ValueError(f"the header {min(reserved)} is set by tidings")
        headers = [("causationid", cause.id), ("source", self._service)]
        if delay < _INTENDED_DELAY and _header(cause, "causationid"):
            headers.append(("causationrounds", self._rounds(event, cause)))
        headers += own
        inherits_key = event.key and event.key == cause.key and not taken & _OF_KEY
        inherited = self._propagated | _OF_KEY if inherits_key else self._propagated
        for name, value in cause.headers:
            if name.lower() in inherited - taken:
                headers.append((name, value))
                taken.add(name.lower())
        return headers

    def _rounds(self, event: NewEvent, cause: Delivery) -> str:
        """Counts how often the chain of events has passed each step, which reveals a cycle."""
        steps = dict(re.findall(r"([0-9a-f]{8}):([0-9]{1,9})", _header(cause, "causationrounds")))
        own = _hash(self._service, event.type)[:4].hex()
        newest_first = [(own, int(steps.pop(own, 0)) + 1), *steps.items()]
        return ",".join(f"{step}:{count}" for step, count in newest_first[:_STEPS_MAX])


def _derive_id(cause: InboxKey, event: NewEvent, number: int) -> str:
    """Other systems remember these ids, so the derivation must never change."""
    id, version = bytearray(_hash(*cause, event.topic, event.type, number)[:16]), 8
    if _UUID_V7.fullmatch(cause.id):
        id[:6], version = UUID(cause.id).bytes[:6], 7
    id[6] = version << 4 | id[6] & 0x0F
    id[8] = 0x80 | id[8] & 0x3F
    return str(UUID(bytes=bytes(id)))


def _hash(*fields: str | int) -> bytes:
    return sha256(msgspec.json.encode(fields)).digest()


def _header(event: Delivery, name: str) -> str:
    return next((value for other, value in event.headers if other == name), "")
