"""Event types and services as users declare them, with their schemas and their mistakes."""

import re
from datetime import UTC, datetime
from enum import Enum
from typing import Annotated, Any
from uuid import UUID, uuid4

import pytest
from pydantic import (
    AliasChoices,
    BaseModel,
    BeforeValidator,
    Field,
    StringConstraints,
    model_validator,
)
from support import Done, Job

import tidings
from tidings import PlanError, RawEvent, Service
from tidings.testing import StartNode


class Region(Enum):
    EUROPE = "eu"


class Strict(tidings.Event, topic="forms", type="strict.v1", key="region", strict=True):
    region: Region = Field(alias="regionCode")
    id: UUID
    at: datetime
    pair: tuple[int, int]


class Address(BaseModel):
    city: str

    @model_validator(mode="wrap")
    @classmethod
    def from_text(cls, value: Any, validate: Any) -> Any:
        return validate({"city": value} if isinstance(value, str) else value)


class Lenient(tidings.Event, topic="forms", type="lenient.v1", key="id"):
    id: int
    name: str = Field(validation_alias=AliasChoices("name", "title"))
    country: Annotated[str, StringConstraints(strip_whitespace=True, max_length=2)]
    code: str = Field(pattern=re.compile("^[a-z]+$", re.IGNORECASE))
    words: Annotated[list[str], BeforeValidator(str.split)]
    tags: set[int]
    at: datetime
    home: Address
    work: Address


class Legacy(tidings.Event, topic="forms", type="legacy.v1", key=None):
    number: int

    @model_validator(mode="before")
    @classmethod
    def from_number(cls, value: Any) -> Any:
        return {"number": value} if isinstance(value, int) else value


async def test_schemas_refuse_wrong_events_but_no_valid_ones(
    tidings_node: StartNode, caplog: pytest.LogCaptureFixture
) -> None:
    service, seen = Service("forms"), dict[str, object]()

    @service.on
    async def take_strict(event: "Strict", cx: tidings.Cx) -> None:
        seen[cx.key] = event

    @service.on
    async def take_lenient(event: Lenient, cx: tidings.Cx) -> None:
        seen[cx.key] = event.home.city

    @service.on
    async def take_legacy(event: Legacy, cx: tidings.Cx) -> None:
        seen[cx.key] = event.number

    node = await tidings_node(service)
    strict = Strict(regionCode=Region.EUROPE, id=uuid4(), at=datetime.now(UTC), pair=(1, 2**70))
    lenient = {
        "id": 7,
        "title": "x",
        "country": " de ",
        "code": "AB",
        "words": "a b",
        "tags": [1, 1],
        "at": 1_700_000_000,
        "home": "Bonn",
        "work": "Köln",
    }
    await node.publish_all(
        [strict, RawEvent("forms", "lenient.v1", lenient), RawEvent("forms", "legacy.v1", 5)]
    )
    with pytest.raises(tidings.Refused) as refused:
        await node.publish(RawEvent("forms", "lenient.v1", lenient | {"tags": "none"}))
    assert list(refused.value.fields) == ["#/data/tags"]
    await node.wait_until_settled()
    assert seen == {"eu": strict, "7": "Bonn", "": 5}
    assert "not registered" not in caplog.text


def test_an_event_needs_a_key_that_exists() -> None:
    with pytest.raises(PlanError, match="key=None"):

        class Keyless(tidings.Event, topic="jobs", type="keyless.v1"):
            pass

    with pytest.raises(PlanError, match="'idd' is not a field of Misspelled"):

        class Misspelled(tidings.Event, topic="jobs", type="misspelled.v1", key="idd"):
            id: str


async def test_mistakes_in_a_service_are_named_before_it_starts() -> None:
    async def work(job: Job) -> None: ...
    async def react(done: Done, error: tidings.FinalError, cx: tidings.Cx) -> None: ...

    service = Service("worker")
    service.on(work)
    with pytest.raises(PlanError, match=r"two handlers for job\.v1 in jobs"):
        service.on(work)
    with pytest.raises(PlanError, match="annotate the first parameter"):
        service.on(lambda job: None)
    with pytest.raises(PlanError, match=r"react must take \(event, cx\)"):
        service.on(react)
    with pytest.raises(PlanError, match="needs `state=` to use timers"):
        service.timer("grace")(work)
    with pytest.raises(PlanError, match="city: Field required"):
        Service("addresses", state=Address)
    service.on_dead_letter(react)
    with pytest.raises(PlanError, match="dead letters of Done, but has no handler"):
        await tidings.serve(service)
