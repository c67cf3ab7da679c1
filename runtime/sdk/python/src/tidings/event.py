"""Event types are Pydantic models with a topic, a name and a key."""

import json
import os
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache
from types import EllipsisType
from typing import Any, ClassVar, Generic, TypeAlias, TypeVar

from msgspec import Raw
from pydantic import BaseModel, ConfigDict

from ._decimals import parser_of
from ._values import check_same, dump_typed, dump_untyped
from ._wire import NewEvent
from .errors import PlanError
from .key import KEY_FIELDS_MAX, join_key, text_of_field

Reply = TypeVar("Reply", covariant=True)

_KeySource: TypeAlias = str | tuple[str, ...] | Callable[[Any], object] | None


@dataclass(frozen=True, slots=True)
class Declaration:
    """The arguments of an event's class."""

    topic: str
    type: str
    key: _KeySource
    has_schema: bool

    @property
    def key_fields(self) -> tuple[str, ...]:
        """The names of the fields that make up the key. A function has none."""
        if isinstance(self.key, str):
            return (self.key,)
        return self.key if isinstance(self.key, tuple) else ()


class Event(BaseModel):
    """The base class for event types.

    Example:
        class OrderPaid(tidings.Event, topic="orders", type="order.paid.v1", key="order_id"):
            order_id: str
            cents: int

    Events with the same key are handled in order. `key` is a field name, a tuple of field names, a
    function of the event, or `None` for unordered events. Multiple values are joined with
    `join_key`. A class without these arguments only provides fields for its subclasses.

    The model's JSON Schema is registered, so nodes reject invalid events. Pass `schema=False` to
    accept anything, such as `"5"` for an `int`.

    An event must round-trip through JSON. Publishing raises a `ValueError` that names any field
    that does not, such as a `SecretStr`, an excluded field or a subclass.
    """

    # JSON has no NaN, so Pydantic would write it as null.
    model_config = ConfigDict(allow_inf_nan=False)

    __declaration__: ClassVar[Declaration | None] = None

    def __init_subclass__(
        cls,
        *,
        topic: str | None = None,
        type: str | None = None,
        key: _KeySource | EllipsisType = ...,
        schema: bool = True,
        **config: Any,
    ) -> None:
        super().__init_subclass__(**config)
        if topic and type and not isinstance(key, EllipsisType):
            cls.__declaration__ = Declaration(topic, type, key, schema)
        elif topic or type or key is not ...:
            raise PlanError(
                f"{cls.__name__} needs topic, type and key; use key=None for unordered events"
            )

    @classmethod
    def __pydantic_init_subclass__(cls, **arguments: Any) -> None:
        key = arguments.get("key")
        if isinstance(key, list) or (
            isinstance(key, tuple) and not 2 <= len(key) <= KEY_FIELDS_MAX
        ):
            raise PlanError(
                f"the key of {cls.__name__} must be one name, or a tuple of 2 to {KEY_FIELDS_MAX}"
            )
        for name in key if isinstance(key, tuple) else [key]:
            if isinstance(name, str) and name not in cls.model_fields:
                raise PlanError(f"the key {name!r} is not a field of {cls.__name__}")


class Request(Event, Generic[Reply]):
    """An event whose handler returns a reply, or a `Ticket` for a later reply.

    Example:
        class Cancel(tidings.Request[Verdict], topic="orders", type="order.cancel.v1", key="id"):
            id: str
    """


@dataclass(frozen=True, slots=True)
class RawEvent:
    """An event to publish without a class. `data` is written as JSON, unless it is `bytes`."""

    topic: str
    type: str
    data: object
    key: str | None = None


@dataclass(frozen=True, slots=True)
class AnyEvent:
    """The event that a catch-all handler receives. The context provides its topic, type and key.

    Attributes:
        payload: The bytes as published. Empty for a tombstone.
    """

    payload: bytes

    def json(self) -> Any:
        """The decoded payload. Raises `ValueError` if the payload is not JSON."""
        return json.loads(self.payload)


class Timer(BaseModel):
    """A timer that fired, with its key and name."""

    key: str
    name: str
    due_ms: int

    @property
    def due(self) -> datetime:
        """When the timer was due. Its handler never starts earlier."""
        return datetime.fromtimestamp(self.due_ms / 1000, UTC)


class Tick(BaseModel):
    """One occurrence of a cron schedule.

    Attributes:
        name: The schedule's name, without the service name.
        due: When it was due, with the UTC offset of the schedule's time zone. It is stable across
            attempts, and its handler never starts earlier.
    """

    name: str
    due: datetime


def declaration_of(model: type[object]) -> Declaration:
    """The declaration of an event type. Raises `PlanError` for any other class."""
    declaration = getattr(model, "__declaration__", None)
    if not isinstance(declaration, Declaration):
        raise PlanError(f"{model!r} is not a tidings.Event with a topic, a type and a key")
    return declaration


@cache
def reply_type_of(model: type) -> Any:
    """The type of the replies to a `Request`. Other events have `Any`."""
    for base in model.__mro__:
        generic = getattr(base, "__pydantic_generic_metadata__", None)
        if generic and generic["origin"] is Request:
            return generic["args"][0]
    return Any


def encode(event: Event | RawEvent, id: str | None, headers: Mapping[str, str] | None) -> NewEvent:
    """The event as a node takes it. Raises `ValueError` if JSON would change it."""
    if isinstance(event, RawEvent):
        new = NewEvent(event.topic, event.type, event.key, id)
        if isinstance(event.data, bytes | bytearray | memoryview):
            new.data_base64 = bytes(event.data)
        else:
            new.data = Raw(dump_untyped(event.data, "data"))
    else:
        declared = declaration_of(type(event))
        data = dump_typed(event.__pydantic_serializer__, event, "data")
        check_same(event, event.__pydantic_validator__.validate_json(data), "data")
        new = NewEvent(declared.topic, declared.type, _key_of(event, declared), id, Raw(data))
    if headers:
        new.headers = list(headers.items())
    return new


def decode_reply(request: type, encoded: bytes) -> Any:
    """The reply to a type of events. Raises `ValueError` if it does not fit."""
    return parser_of(reply_type_of(request))(encoded)


def key_of(event: Event) -> str | None:
    """The key under which the event is published."""
    return _key_of(event, declaration_of(type(event)))


def new_id() -> str:
    """A UUIDv7, whose time lets `tidings event show` find old events. Python has one from 3.14."""
    ms, noise = time.time_ns() // 1_000_000, os.urandom(10)
    head, tail, variant = f"{ms:012x}", noise.hex(), "89ab"[noise[0] >> 6]
    return f"{head[:8]}-{head[8:]}-7{tail[1:4]}-{variant}{tail[4:7]}-{tail[7:19]}"


def _key_of(event: Event, declared: Declaration) -> str | None:
    if fields := declared.key_fields:
        # A node compares the key with the JSON of its field, which for an enum is not its `str`.
        dumped = event.__pydantic_serializer__.to_python(
            event, mode="json", include=set(fields), by_alias=False
        )
        values = [dumped.get(name, getattr(event, name)) for name in fields]
        key: object = tuple(values) if len(values) > 1 else values[0]
    else:
        key = declared.key(event) if callable(declared.key) else None
    if not isinstance(key, tuple):
        return None if key is None else text_of_field(key)
    if None in key:
        raise ValueError(f"a part of the key of {type(event).__name__} is None")
    return join_key(*key)
