"""A composite key is a single string, which all languages build in the same way."""

from enum import Enum
from typing import TypeAlias
from uuid import UUID

KEY_FIELDS_MAX = 8

# A key as a text, as the value of its only field, or as the values of its fields.
Key: TypeAlias = str | int | UUID | tuple[str | int | UUID, ...]


def join_key(*parts: object) -> str:
    """Joins fields into a composite key: `join_key("acme", 7)` is `acme/7`.

    In each part, `%` becomes `%25` and `/` becomes `%2F`.
    """
    return "/".join(text_of_field(part).replace("%", "%25").replace("/", "%2F") for part in parts)


def text_of_field(value: object) -> str:
    """The text that other languages make of a field. That of an enum is the text of its value."""
    if isinstance(value, Enum):
        value = value.value
    return str(value).lower() if isinstance(value, bool) else str(value)


def split_key(key: str) -> list[str]:
    """Splits a composite key, such as `cx.key`, into strings. The inverse of `join_key`."""
    return [part.replace("%2F", "/").replace("%25", "%") for part in key.split("/")]


def text_of_key(key: Key) -> str:
    """The key as a node takes it."""
    return join_key(*key) if isinstance(key, tuple) else text_of_field(key)


def text_of_prefix(prefix: Key) -> str:
    """The start of all keys with these first fields. A text stays as it is."""
    if isinstance(prefix, str):
        return prefix
    return join_key(*prefix, "") if isinstance(prefix, tuple) else join_key(prefix, "")
