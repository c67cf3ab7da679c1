"""The keys, inputs and results of steps. Keys and hashes are the same in all languages."""

import inspect
import json
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from functools import partial
from types import NoneType, SimpleNamespace
from typing import Any, get_args, get_origin, get_type_hints

from pydantic import TypeAdapter

from . import _unknown_fields
from ._protocol import token_of
from ._values import adapter_of, check_same, dump_typed, dump_untyped

ResultType = TypeAdapter[Any] | None

_RESULT_BYTES_MAX = 1024 * 1024


class RenamedField(ValueError):
    """A recorded result has a value that its type ignores, and lacks one of the type's fields."""


def step_key(prefix: str, name: str) -> str:
    return token_of(f"{prefix}\n{name}")


def input_hash(value: object) -> str:
    """Raises `ValueError` if JSON cannot hold the value."""
    plain, original = json.loads(dump_untyped(value, "input")), None
    if isinstance(plain, list | dict):
        # A set of models has no such form.
        with suppress(TypeError):
            original = adapter_of(Any).dump_python(value)
    return token_of(_canonical(plain, original))[:16]


def _canonical(value: object, original: object) -> str:
    """The `original` shows which lists were sets, whose order differs between processes."""
    if isinstance(value, list):
        items = list(map(_canonical, value, _children(original, len(value))))
        return f"[{','.join(sorted(items) if isinstance(original, set | frozenset) else items)}]"
    if isinstance(value, dict):
        texts = map(_canonical, value.values(), _children(original, len(value)))
        fields = sorted(zip(value, texts, strict=True))
        return "{" + ",".join(f"{_canonical(key, None)}:{text}" for key, text in fields) + "}"
    if isinstance(value, float):
        return _as_in_javascript(value)
    return json.dumps(value, ensure_ascii=False)


def _children(original: object, length: int) -> list[object]:
    if isinstance(original, dict | list | tuple) and len(original) == length:
        return list(original.values() if isinstance(original, dict) else original)
    return [None] * length


def _as_in_javascript(number: float) -> str:
    if number == 0:
        return "0"
    if 1e-6 <= abs(number) < 1e21:
        return format(Decimal(repr(number)), "f").removesuffix(".0")
    return repr(number).replace("e-0", "e-")


def result_type(call: Callable[..., object], returns: object) -> ResultType:
    """`None` stands for plain JSON. Raises an exception if Pydantic does not know the type."""
    annotation = _return_annotation(call) if returns is ... else returns
    return None if annotation is Any else adapter_of(annotation)


def _return_annotation(call: Callable[..., object]) -> object:
    while isinstance(call, partial):
        call = call.func
    annotations = getattr(call, "__annotations__", {})
    if "return" not in annotations:
        return Any
    # The other annotations may name types that are imported only for type checkers.
    only_result = SimpleNamespace(__annotations__={"return": annotations["return"]})
    names = getattr(inspect.unwrap(call), "__globals__", {})
    annotation = get_type_hints(only_result, names, include_extras=True)["return"]
    is_wrapped = get_origin(annotation) in (Awaitable, Coroutine)
    return get_args(annotation)[-1] if is_wrapped else annotation


def encode_result(adapter: ResultType, value: object) -> bytes:
    """Raises `ValueError` unless the value round-trips through JSON."""
    if adapter is None and type(value) in (str, int, bool, NoneType):
        encoded = dump_untyped(value, "result")
    elif adapter is None:
        encoded = dump_untyped(value, "result")
        try:
            check_same(value, json.loads(encoded), "result")
            _reject_enums(value)
        except ValueError as error:
            raise ValueError(f"{error}; pass the result's type as `returns=`") from None
    else:
        value = adapter.validate_python(value)
        encoded = dump_typed(adapter.serializer, value, "result", round_trip=True)
        check_same(value, adapter.validate_json(encoded), "result")
    if len(encoded) > _RESULT_BYTES_MAX:
        raise ValueError(f"it has {len(encoded)} bytes; the limit is {_RESULT_BYTES_MAX}")
    return encoded


def _reject_enums(value: object) -> None:
    """A `StrEnum` or `IntEnum` member equals its JSON value, but `is` would tell them apart."""
    if isinstance(value, Enum):
        raise ValueError(f"a member of {type(value).__name__} would be read back as its value")
    if isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            _reject_enums(item)


def decode_result(adapter: ResultType, encoded: bytes) -> Any:
    """Raises `ValueError` if the result does not fit its type, as after a field was renamed."""
    if adapter is None:
        return json.loads(encoded)
    value = adapter.validate_json(encoded)
    known = dump_typed(adapter.serializer, value, "result", round_trip=True)
    unknown = None if known == encoded else _unknown_fields.find(adapter, encoded, known)
    if unknown and (rename := _unknown_fields.find_rename(adapter, encoded, unknown, "result")):
        raise RenamedField(f"{rename}; give a renamed field an alias")
    return value
