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
    """The base of event types.

    Example:
        class OrderPaid(tidings.Event, topic="orders", type="order.paid.v1", key="order_id"):
            order_id: str
            cents: int

    Events with equal keys are handled in order. `key` is the name of a field, a tuple of several
    names, a function of the event, or `None` for events without an order. Several values are
    joined as by `join_key`. A class without arguments only shares its fields.

    The JSON Schema of the model is registered, so that nodes refuse wrong events. Pass
    `schema=False` to let them accept all events, such as `"5"` for an `int`.

    An event must read back from its JSON as it was written. Publishing raises a `ValueError` with
    the name of a field that would not, such as a `SecretStr`, an excluded field or a subclass.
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
                f"{cls.__name__} needs topic, type and key; write key=None if it needs no order"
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
                raise PlanError(f"the key {name!r} is no field of {cls.__name__}")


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
    """The event of a catch-all handler. The context has its topic, type and key.

    Attributes:
        payload: The bytes as they were published. They are empty for a tombstone.
    """

    payload: bytes

    def json(self) -> Any:
        """The decoded payload. Raises `ValueError` if the payload is not JSON."""
        return json.loads(self.payload)


class Timer(BaseModel):
    """A timer that is due, with the key and the name under which it was set."""

    key: str
    name: str
    due_ms: int

    @property
    def due(self) -> datetime:
        """The time for which it was set. Its handler never starts earlier."""
        return datetime.fromtimestamp(self.due_ms / 1000, UTC)


class Tick(BaseModel):
    """A due time of a cron schedule.

    Attributes:
        name: The name of the schedule, without its service.
        due: The time at which it was due, with the offset of the schedule's zone. It is the same
            in each attempt, and its handler never starts earlier.
    """

    name: str
    due: datetime


def declaration_of(model: type[object]) -> Declaration:
    """The declaration of an event type. Raises `PlanError` for any other class."""
    declaration = getattr(model, "__declaration__", None)
    if not isinstance(declaration, Declaration):
        raise PlanError(f"{model!r} is no tidings.Event with a topic, a type and a key")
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
