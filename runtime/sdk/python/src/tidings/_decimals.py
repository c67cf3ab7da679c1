"""Reads JSON numbers into `Decimal` fields without rounding.

Pydantic parses a fraction as a float first, even for a `Decimal`. It reads strings exactly, so a
payload with a number that no float can hold is read again with that number in quotes.
"""

import re
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from decimal import Decimal, InvalidOperation
from functools import lru_cache, partial
from typing import Any

from pydantic import TypeAdapter

from ._values import adapter_of, fields_of

# A float holds any number with up to 15 digits and a two-digit exponent.
_LONG_NUMBER = re.compile(rb"[\d.]{16}|\d[eE][-+]?\d{3}")
_STRING_OR_NUMBER = re.compile(rb'"(?:[^"\\]++|\\.)*+"|-?\d+(?P<fraction>[.eE][-+.eE\d]+)?')


def parser_of(annotation: Any) -> Callable[[bytes], Any]:
    """Parses JSON that another language may have written. The parser raises `ValueError`."""
    return _cached_parser(adapter_of(annotation))


@lru_cache(maxsize=1024)
def _cached_parser(adapter: TypeAdapter[Any]) -> Callable[[bytes], Any]:
    parse = adapter.validator.validate_json
    return partial(_parse_exactly, parse) if _has_decimal(adapter.core_schema) else parse


def _has_decimal(schema: object) -> bool:
    if isinstance(schema, Mapping):
        return schema.get("type") == "decimal" or any(map(_has_decimal, schema.values()))
    return isinstance(schema, list | tuple) and any(map(_has_decimal, schema))


def _parse_exactly(parse: Callable[[bytes], Any], encoded: bytes) -> Any:
    value = parse(encoded)
    if not _LONG_NUMBER.search(encoded):
        return value
    rounded: set[Decimal] = set()

    def quote_if_rounded(token: re.Match[bytes]) -> bytes:
        if not token["fraction"]:
            return token[0]
        nearest = Decimal(repr(float(token[0])))
        # An exponent can exceed even a Decimal's range.
        with suppress(InvalidOperation):
            if nearest == Decimal(token[0].decode()):
                return token[0]
        rounded.add(nearest)
        return b'"%b"' % token[0]

    quoted = _STRING_OR_NUMBER.sub(quote_if_rounded, encoded)
    if not rounded:
        return value
    leaves = list(_leaves(value, "data"))
    # A strict float rejects the quotes, and an untyped field would become a string.
    with suppress(ValueError):
        exact = parse(quoted)
        if [type(it) for _, it in _leaves(exact, "data")] == [type(it) for _, it in leaves]:
            return exact
    for path, leaf in leaves:
        if isinstance(leaf, Decimal) and leaf in rounded:
            raise ValueError(f"{path}: the number would be rounded; send it as a JSON string")
    return value


def _leaves(value: object, path: str) -> Iterator[tuple[str, object]]:
    fields = value if isinstance(value, Mapping) else fields_of(value)
    if fields is not None:
        for name, child in fields.items():
            yield from _leaves(child, f"{path}.{name}")
    elif isinstance(value, list | tuple | set | frozenset | deque):
        for index, child in enumerate(value):
            yield from _leaves(child, f"{path}.{index}")
    else:
        yield path, value
