"""Writes values as JSON, or raises a `ValueError` that names the field which JSON would change.

The messages never quote a value, because it may be personal data.
"""

import dataclasses
import math
from collections import deque
from collections.abc import Iterable, Mapping
from datetime import datetime
from enum import Enum
from functools import lru_cache
from typing import Any

from pydantic import BaseModel, Secret, SecretBytes, SecretStr, TypeAdapter
from pydantic_core import SchemaSerializer, from_json, to_json

# The nodes refuse deeper values.
_DEPTH_MAX = 127
_SECRETS = (Secret, SecretStr, SecretBytes)


def adapter_of(annotation: Any) -> TypeAdapter[Any]:
    """Making an adapter is slow, so each one is kept unless its annotation has no hash."""
    try:
        hash(annotation)
    except TypeError:
        return TypeAdapter(annotation)
    return _kept_adapter(annotation)


@lru_cache(maxsize=1024)
def _kept_adapter(annotation: Any) -> TypeAdapter[Any]:
    return TypeAdapter(annotation)


def dump_as(annotation: Any, value: object, path: str) -> bytes:
    """The JSON of a value whose reader expects this type, or plain JSON for `Any`."""
    if annotation is Any:
        return dump_untyped(value, path)
    adapter = adapter_of(annotation)
    value = adapter.validate_python(value)
    encoded = dump_typed(adapter.serializer, value, path)
    check_same(value, adapter.validate_json(encoded), path)
    return encoded


def dump_any(value: object, path: str) -> bytes:
    """The JSON of a value whose reader names its type later. A model must read itself back."""
    return dump_as(Any if fields_of(value) is None else type(value), value, path)


def dump_typed(
    serializer: SchemaSerializer, value: object, path: str, *, round_trip: bool = False
) -> bytes:
    """The JSON of a value with a type. The caller reads it back, and calls `check_same`."""
    try:
        encoded = serializer.to_json(value, by_alias=True, round_trip=round_trip, warnings=False)
        # For short bytes, `in` takes several times as long.
        if encoded.find(b"NaN") >= 0 or encoded.find(b"Infinity") >= 0:
            from_json(encoded, allow_inf_nan=False)
    except ValueError:
        # Pydantic's error does not name the field.
        _check_writable(value, path)
        raise
    return encoded


def dump_untyped(value: object, path: str) -> bytes:
    """The JSON of a value whose reader expects plain JSON, such as a text for a date."""
    try:
        encoded = to_json(value)
        is_plain = from_json(encoded, allow_inf_nan=False) == value
    except ValueError:
        _check_writable(value, path)
        raise
    if not is_plain:
        _check_writable(value, path)
    return encoded


def check_same(written: Any, read: Any, path: str) -> None:
    """Compares a value with the copy that its type has read from its JSON."""
    fields = fields_of(written)
    if fields is not None and (
        type(written) is type(read) or _class_of(written) is _class_of(read)
    ):
        # `==` would also compare private attributes, and a class may redefine it.
        written, read = fields, fields_of(read)
    if written == read:
        return
    if isinstance(written, Mapping) and isinstance(read, Mapping):
        for key, value in written.items():
            if key not in read:
                raise ValueError(
                    f"{path}.{key} would be lost, or its key of the type {type(key).__name__} "
                    "would be read back as a str"
                )
            check_same(value, read[key], f"{path}.{key}")
        if len(written) == len(read):
            return
    elif _class_of(written) is not _class_of(read):
        raise ValueError(
            f"{path}: a value of the type {type(written).__name__} "
            f"would be read back as {type(read).__name__}"
        )
    elif isinstance(written, list | tuple | deque) and len(written) == len(read):
        for index, item in enumerate(written):
            check_same(item, read[index], f"{path}.{index}")
        return
    elif _is_same_although_unequal(written, read):
        return
    _refuse_secret(written, path)
    raise ValueError(
        f"{path} would be read back as another value; check its alias, its validators, "
        "and whether it is excluded"
    )


def _is_same_although_unequal(written: Any, read: Any) -> bool:
    if isinstance(written, float):
        return math.isnan(written) and math.isnan(read)
    if isinstance(written, datetime) and written.tzinfo and read.tzinfo:
        # In the hour that a change of the clocks repeats, a time equals no time of another zone.
        return written.timestamp() == float(read.timestamp())
    # Such a class has its own serializer, and gives no way to compare its values.
    has_equality = any("__eq__" in vars(base) for base in type(written).__mro__[:-1])
    return not has_equality and not isinstance(written, Enum)


def _class_of(value: object) -> type:
    """`Box[int]` and `Box` count as one class."""
    if isinstance(value, BaseModel):
        return value.__pydantic_generic_metadata__["origin"] or type(value)
    return type(value)


def fields_of(value: object) -> Mapping[str, object] | None:
    """The fields of a model or a dataclass."""
    if isinstance(value, BaseModel):
        fields, names = value.__dict__, value.__pydantic_fields__
        if len(fields) > len(names):
            # The others are the values of cached properties.
            fields = {name: fields[name] for name in names if name in fields}
        return fields | value.__pydantic_extra__ if value.__pydantic_extra__ else fields
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    return None


def _check_writable(value: object, path: str, depth: int = 0) -> None:
    if depth > _DEPTH_MAX:
        raise ValueError(f"{path}: the value has a cycle, or more than {_DEPTH_MAX} levels")
    children: Iterable[tuple[object, object]]
    if (fields := fields_of(value)) is not None:
        children = fields.items()
    elif isinstance(value, dict):
        children = value.items()
        if len(from_json(_dump_leaf(dict.fromkeys(value), path))) < len(value):
            raise ValueError(f"{path}: two of its keys would become the same string")
    elif isinstance(value, list | tuple | set | frozenset | deque):
        children = enumerate(value)
    else:
        _dump_leaf(value, path)
        return
    for name, child in children:
        _check_writable(child, f"{path}.{name}", depth + 1)


def _dump_leaf(value: object, path: str) -> bytes:
    _refuse_secret(value, path)
    if isinstance(value, float) and not math.isfinite(value):
        raise ValueError(f"{path}: JSON has no {value}")
    try:
        return to_json(value)
    except ValueError:
        raise ValueError(f"{path}: JSON cannot hold this {type(value).__name__}") from None


def _refuse_secret(value: object, path: str) -> None:
    if isinstance(value, _SECRETS):
        raise ValueError(
            f"{path}: a secret would be written as asterisks; to store it in plain text, "
            "give the field a serializer"
        )
