"""The fields of a stored state that its type does not read, and that the next change would lose.

Such a field has either been renamed, or a later release has added it. If a field of the type has
got its default, that may be the new name, and no handler must see the default in place of the
value. Otherwise the field is written back as it was, which lets an older release run beside a newer
one, or after it. A field that is omitted when empty counts as a default only in the same object.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import Any, TypeAlias

from pydantic import TypeAdapter
from pydantic_core import from_json, to_json

# The names and indexes that lead to a field.
Path: TypeAlias = tuple[str | int, ...]
UnknownFields: TypeAlias = dict[Path, object]

# A text that no state has.
_PROBE = "tidings probes this field"
_RENAME_ADVICE = (
    "to rename a field, raise `version` and convert it in `upgrade`; "
    "after a rollback, deploy the later release again"
)


def find(adapter: TypeAdapter[Any], stored: bytes, known: bytes) -> UnknownFields:
    """The ignored fields of `stored`. `known` is the JSON that the type writes for that state."""
    old, by_name = from_json(stored), defaultdict[object, list[Path]](list)
    for path in _fields_not_in(old, from_json(known)):
        by_name[path[-1]].append(path)
    ignored = (paths for paths in by_name.values() if not _are_read(adapter, stored, paths))
    return {path: _at(old, path) for paths in ignored for path in paths}


def find_keepable(
    adapter: TypeAdapter[Any], stored: bytes, known: bytes, root: str
) -> UnknownFields:
    """As `find`. Raises `ValueError` unless a handler may run and the fields can be kept."""
    unknown = find(adapter, stored, known)
    if not unknown:
        return unknown
    new = from_json(known)
    defaulted = list(_fields_not_in(new, from_json(stored)))
    if rename := find_rename(adapter, stored, unknown, root):
        raise ValueError(f"{rename}; {_RENAME_ADVICE}")
    keepable = {}
    for path, value in unknown.items():
        # If both fields are `None`, no value is missing.
        candidates = (it for it in defaulted if value is not None or _at(new, it) is not None)
        if missing := next(candidates, None):
            raise ValueError(f"{_describe_rename(root, path, missing)}; {_RENAME_ADVICE}")
        # A handler may move, replace or remove items, so nothing shows which item had the field.
        if not any(isinstance(step, int) for step in path):
            keepable[path] = value
        elif value is not None:
            raise ValueError(
                f"{text_of(root, path)} would be lost, "
                "because this version does not know it and it is in a list"
            )
    return keepable


def find_rename(
    adapter: TypeAdapter[Any], stored: bytes, unknown: UnknownFields, root: str
) -> str | None:
    """Describes an unknown value whose object lacks a field that the type reads."""
    old = from_json(stored)
    lost = [path for path, value in unknown.items() if value is not None]
    for name in dict.fromkeys(_field_names(adapter.core_schema)):
        pairs = {(*path[:-1], name): path for path in lost if name not in _at(old, path[:-1])}
        if pairs and _are_read(adapter, stored, list(pairs)):
            for missing, path in pairs.items():
                if _are_read(adapter, stored, [missing]):
                    return _describe_rename(root, path, missing)
    return None


def add_to(encoded: bytes, unknown: UnknownFields) -> bytes:
    """Adds the fields to the JSON of a new state. A field ends with its object."""
    state = from_json(encoded)
    for path, value in unknown.items():
        parent = state
        for name in path[:-1]:
            parent = parent.get(name) if isinstance(parent, dict) else None
        if isinstance(parent, dict):
            parent.setdefault(path[-1], value)
    return to_json(state)


def text_of(root: str, path: Path) -> str:
    return ".".join(map(str, (root, *path)))


def _describe_rename(root: str, old: Path, new: Path) -> str:
    return f"{text_of(root, old)} would be lost, and {text_of(root, new)} is missing"


def _field_names(schema: object, key: str = "") -> Iterator[str]:
    """The JSON names of all fields that a core schema can write, at any depth."""
    if isinstance(schema, list | tuple):
        for item in schema:
            yield from _field_names(item)
    elif isinstance(schema, dict):
        is_field = schema.get("type") in ("model-field", "dataclass-field", "typed-dict-field")
        if is_field and not schema.get("serialization_exclude"):
            yield schema.get("serialization_alias") or schema.get("name", key)
        for name, child in schema.items():
            yield from _field_names(child, name)


def _fields_not_in(own: object, other: object, path: Path = ()) -> Iterator[Path]:
    """The outermost fields of one value of JSON that another value lacks."""
    if own == other:
        return
    if isinstance(own, dict) and isinstance(other, dict):
        for name, value in own.items():
            if name in other:
                yield from _fields_not_in(value, other[name], (*path, name))
            else:
                yield (*path, name)
    elif isinstance(own, list) and isinstance(other, list):
        for index, (item, counterpart) in enumerate(zip(own, other, strict=False)):
            if isinstance(item, dict | list):
                yield from _fields_not_in(item, counterpart, (*path, index))


def _are_read(adapter: TypeAdapter[Any], stored: bytes, paths: list[Path]) -> bool:
    """Whether the type reads fields that it does not write, as with an alias or a validator.

    It then refuses or repeats a strange value in them.
    """
    probing = from_json(stored)
    for path in paths:
        _at(probing, path[:-1])[path[-1]] = [[_PROBE]]
    try:
        state = adapter.validate_json(to_json(probing))
        return _PROBE.encode() in adapter.dump_json(state, warnings=False)
    except Exception:
        return True


def _at(json: Any, path: Path) -> Any:
    for step in path:
        json = json[step]
    return json
