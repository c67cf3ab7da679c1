"""Prints a case for each type of a field in pydantic, with the schemas of a consumer and of a publisher."""

import json
import re
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from ipaddress import IPv4Address, IPv6Network
from typing import Annotated, Generic, Literal, TypeVar
from uuid import UUID

import pydantic
from pydantic import BaseModel, Field

T = TypeVar("T")


class Tree(BaseModel):
    kids: list["Tree"] = []
    parent: "Tree | None" = None


class Page(BaseModel, Generic[T]):
    items: list[T]


class Card(BaseModel):
    by: Literal["card"]


class Split(BaseModel):
    by: Literal["split"]
    parts: list[Annotated["Card | Split", Field(discriminator="by")]]


def matching(pattern):
    return Annotated[str, Field(pattern=pattern)]


# Each type has a value that it accepts, and a value that it refuses.
FIELDS = {
    "int": (pydantic.PositiveInt, 2**70, 0),
    "cents": (Annotated[float, Field(multiple_of=0.01)], 19.99, 0.001),
    "decimal": (Annotated[Decimal, Field(max_digits=5, decimal_places=2)], "1.50", []),
    "aware": (pydantic.AwareDatetime, "2026-01-02T03:04:05+01:00", "1.2.3"),
    "naive": (datetime, "2026-01-02 03:04", "soon"),
    "date": (date, "2026-01-02", "2026-13-02"),
    "time": (time, "03:04", []),
    "duration": (timedelta, "-PT1.5S", []),
    "uuid": (UUID, "7D4448409DC011D1B2455FFDCE74FAD2", "7"),
    "address": (IPv4Address, "192.0.2.1", "192.0.2"),
    "network": (IPv6Network, "2001:db8::/32", []),
    "url": (pydantic.HttpUrl, "https://example.org/ä", ""),
    "base64": (pydantic.Base64UrlBytes, "YWI=", 1),
    "size": (pydantic.ByteSize, "1 KiB", "much"),
    "json": (pydantic.Json[list[int]], "[1]", 1),
    "word": (matching(r"^\w+$"), "Zoë", "Zoë!"),
    "letters": (matching(r"^\p{L}{1,40}( \p{L}{1,40})?$"), "Zoë Ng", 1),
    "any_case": (matching(r"(?i)^[a-z]+$"), "Ab", "1"),
    "lines": (matching(r"(?s)^a.b$"), "a\nb", 1),
    "lookahead": (matching(re.compile(r"^(?!-)[a-z-]+$")), "a-b", 1),
    "keys": (dict[matching(r"^\w+$"), int], {"é": 1}, {"é": "x"}),
    "tuple": (tuple[int, str], [1, "a"], [1, 2]),
    "set": (set[int], [1, 2], ["x"]),
    "enum": (Enum("Größe", {"S": "s", "M": "m"}), "s", "l"),
    "generic": (Page[Page[int]], {"items": [{"items": [1]}]}, {"items": [1]}),
    "recursive": (Tree, {"kids": [{}] * 100}, {"kids": [{}] * 100 + [1]}),
    "tagged": (Split, {"by": "split", "parts": [{"by": "card"}]}, {"by": "split", "parts": [{"by": "cash"}]}),
}

for name, (kind, right, wrong) in FIELDS.items():
    model = pydantic.create_model("Event", field=kind)
    read = {"field": right}
    written = json.loads(model.model_validate_json(json.dumps(read)).model_dump_json())
    for mode, payload in [("validation", read), ("serialization", written)]:
        case = {
            "name": f"{name}.{mode}",
            "schema": model.model_json_schema(mode=mode),
            "valid": [payload],
            "wrong": [[{"field": wrong}, "#/data/field"]],
        }
        print(json.dumps(case))
