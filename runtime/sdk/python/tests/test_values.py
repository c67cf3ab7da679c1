"""A value is stored as its author had it, or an error names its field."""

import re
import time
from collections import defaultdict
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from functools import cached_property
from typing import Annotated, Any, NotRequired
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest
from pydantic import (
    AfterValidator,
    AliasChoices,
    BaseModel,
    ConfigDict,
    Field,
    PlainSerializer,
    SecretStr,
    TypeAdapter,
    create_model,
)
from support import Add
from typing_extensions import TypedDict

import tidings
from tidings import Cx, RawEvent, Service
from tidings._values import dump_as
from tidings.event import encode, reply_type_of
from tidings.failure import Unstorable, describe
from tidings.state import Loaded, StateType
from tidings.testing import StartNode


class Animal(BaseModel):
    name: str = ""


class Dog(Animal):
    tricks: int = 0


class Cached(BaseModel):
    cents: int = 0
    _scratch: int = 0

    @cached_property
    def euros(self) -> float:
        return self.cents / 100


class Colour(Enum):
    RED = "red"
    BLUE = "blue"


@dataclass
class Tag:
    text: Any = field(default=None, compare=False)


def used(model: Cached) -> Cached:
    model._scratch = int(model.euros) + 1
    return model


REVEALED = Annotated[SecretStr, PlainSerializer(SecretStr.get_secret_value)]
REPEATED_HOUR = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))

# The definition of a field, a value, and the start of the error.
CHANGED: list[tuple[Any, object, str]] = [
    (dict, {7: 1}, "value.7 would be lost"),
    ((int, Field(0, serialization_alias="totalCents")), 500, "value would be read back"),
    ((int, Field(0, exclude=True)), 500, "value would be read back"),
    ((Colour, Field(Colour.RED, exclude=True)), Colour.BLUE, "value would be read back"),
    (SecretStr, SecretStr("k7f3"), "value: a secret"),
    (Annotated[int, AfterValidator(lambda euros: euros * 100)], 5, "value would be read back"),
    (list[Animal], [Dog(tricks=2)], "value.0: a value of the type Dog"),
    (float | None, float("nan"), "value: a value of the type float"),
    (Any, {"a": [float("inf")]}, "value.a.0: a value of the type float"),
    (Any, {"a": (1, 2)}, "value.a: a value of the type tuple"),
    (Any, {1}, "value: a value of the type set"),
    (Any, Decimal("1.10"), "value: a value of the type Decimal"),
    (Any, datetime(2026, 1, 1), "value: a value of the type datetime"),
    (float, 2**53 + 1, "value: a value of the type int"),
    (bytes, b"\xff", "value: JSON cannot hold"),
    (str, "\udc80", "value: JSON cannot hold"),
    (Any, [object()], "value.0: JSON cannot hold"),
]

KEPT: list[tuple[Any, object]] = [
    (dict[int, int], defaultdict(int, {7: 1})),
    ((int, Field(0, alias="totalCents")), 500),
    (REVEALED, SecretStr("k7f3")),
    (int, 2**70),
    (tuple[set[int], Decimal], ({3, 1}, Decimal("1.10"))),
    (list[datetime], [datetime(2026, 1, 1), datetime.now(UTC), REPEATED_HOUR]),
    (list[Cached], [used(Cached(cents=5))]),
    (Animal | Dog, Dog(tricks=2)),
]


class Holder(tidings.Event, topic="values", type="value.v1", key=None):
    model_config = ConfigDict(allow_inf_nan=True)


def state_type_of(model: Any, version: int = 1) -> StateType:
    state_type = Service("values", state=model, version=version).state_type
    assert state_type
    return state_type


def errors_of(definition: Any, value: object) -> list[str]:
    """The errors of a value as a state, an event and a reply."""
    model = create_model("Held", __base__=Holder, value=definition)
    held = model.model_construct()
    held.__dict__["value"] = value
    request = tidings.Request[model]  # type: ignore[valid-type]
    state_type = StateType(TypeAdapter(model), 1, None, "state", model)
    errors = []
    for write in [
        lambda: state_type.encode_change(held, Loaded(held, None)),
        lambda: encode(held, None, None),
        lambda: dump_as(reply_type_of(request), held, "reply"),
    ]:
        try:
            write()  # type: ignore[no-untyped-call]
        except (Unstorable, ValueError) as error:
            errors.append(describe(error))
    return errors


@pytest.mark.parametrize(("definition", "value", "start"), CHANGED)
def test_a_value_that_would_change_is_refused(definition: Any, value: object, start: str) -> None:
    errors = errors_of(definition, value)
    for root, error in zip(["state", "data", "reply"], errors, strict=True):
        assert f"{root}.{start}" in error
        assert "k7f3" not in error


@pytest.mark.parametrize(("definition", "value"), KEPT)
def test_a_value_that_reads_back_is_accepted(definition: Any, value: object) -> None:
    assert errors_of(definition, value) == []


def test_a_change_that_the_json_hides_is_refused() -> None:
    class Login(BaseModel):
        n_failures: int = Field(default=0, exclude=True)

    logins = state_type_of(Login)
    with pytest.raises(Unstorable):
        logins.encode_change(Login(n_failures=1), logins.load_initial())
    tags = state_type_of(Tag)
    with pytest.raises(Unstorable):
        tags.encode_change(Tag((1, 2)), tags.load_initial())


def test_infinity_is_refused_also_if_pydantic_would_write_it() -> None:
    class Gauge(BaseModel, ser_json_inf_nan="constants"):
        level: float = 0

    gauges = state_type_of(Gauge)
    with pytest.raises(Unstorable) as refused:
        gauges.encode_change(Gauge(level=float("inf")), gauges.load_initial())
    assert "state.level: JSON has no inf" in describe(refused.value)


def test_raw_data_is_written_as_json_but_loses_nothing() -> None:
    def sent(data: object) -> bytes:
        new = encode(RawEvent("values", "raw.v1", data), None, None)
        return new.data_base64 or bytes(new.data)

    assert sent({7: (Decimal("1.10"), 2**70)}) == b'{"7":["1.10",1180591620717411303424]}'
    assert sent(bytearray(b"\xff")) == sent(memoryview(b"\xff")) == b"\xff"
    for data, error in [
        ({"a": [float("nan")]}, "data.a.0: JSON has no nan"),
        ({"a": SecretStr("k7f3")}, "data.a: a secret"),
        ({"a": {7: 1, "7": 2}}, "data.a: two of its keys"),
    ]:
        with pytest.raises(ValueError, match=re.escape(error)):
            sent(data)


def test_a_renamed_field_needs_an_alias_or_an_upgrade() -> None:
    class Aliased(BaseModel):
        cents: int = Field(default=0, validation_alias=AliasChoices("cents", "total"))

    class Labelled(BaseModel):
        label: UUID = Field(default_factory=uuid4)

    for version in (1, 2):
        assert state_type_of(Aliased, version).decode(1, b'{"total":0}').cents == 0
        assert state_type_of(Aliased, version).decode(1, b'{"total":500}').cents == 500
        for model in (Cached, Labelled):
            with pytest.raises(tidings.UnreadableState, match=r"state\.total would be lost"):
                state_type_of(model, version).decode(1, b'{"total":500}')


def test_a_renamed_field_that_is_omitted_when_empty_is_noticed() -> None:
    class Excluding(BaseModel):
        amount: int = Field(default=0, alias="cents", exclude_if=lambda value: not value)

    class Sparse(TypedDict):
        cents: NotRequired[int]

    for model in (dict[str, Excluding], dict[str, Sparse]):
        with pytest.raises(tidings.UnreadableState, match=r"a\.total would .*a\.cents is missing"):
            state_type_of(model, 1).load(1, b'{"a":{"total":500}}')
        assert state_type_of(model, 1).load(1, b'{"a":{"total":null}}').unknown
        assert state_type_of(model, 1).load(1, b'{"a":{},"b":{"cents":1,"tier":2}}').unknown


def test_an_unknown_field_is_kept_unless_another_field_is_missing() -> None:
    class Sparse(TypedDict):
        cents: NotRequired[int]

    state_type = state_type_of(Sparse, 1)
    loaded = state_type.load(1, b'{"cents":0,"tier":2}')
    assert state_type.encode_change({"cents": 1}, loaded).stored == b'{"cents":1,"tier":2}'
    with pytest.raises(tidings.UnreadableState, match=r"state\.tier would be lost"):
        state_type_of(Sparse, 2).decode(1, b'{"tier":2}')
    with pytest.raises(tidings.UnreadableState, match=r"state\.tier would be lost"):
        state_type_of(Cached, 1).decode(1, b'{"tier":null}')


def test_a_state_that_was_only_read_is_stored_only_if_a_value_was_made_up() -> None:
    class Labelled(Cached):
        label: UUID = Field(default_factory=uuid4)

    class Noted(Cached):
        note: str | None = None

    for model, is_stored in [(Noted, False), (Labelled, True)]:
        for version in (1, 2):
            state_type = state_type_of(model, version)
            loaded = state_type.load(1, b'{"cents":5}')
            assert (state_type.encode_change(loaded.state, loaded).stored is not None) == is_stored


def test_an_unknown_field_ends_with_its_object() -> None:
    animals = state_type_of(dict[str, Animal])
    loaded = animals.load(1, b'{"a":{"name":"","age":1},"b":{"name":"","age":2}}')
    change = animals.encode_change({"b": Animal(name="Bo")}, loaded)
    assert change.stored == b'{"b":{"name":"Bo","age":2}}'
    assert state_type_of(list[Animal]).decode(1, b'[{"name":"","age":null}]') == [Animal()]


def test_a_state_is_loaded_again_without_an_encoding() -> None:
    encoded: list[int] = []

    def encode_number(number: int) -> int:
        encoded.append(number)
        return number

    sums = state_type_of(list[Annotated[int, PlainSerializer(encode_number)]], 2)
    assert sums.load(2, b"[7]") == sums.load(2, b"[7]") == Loaded([7], b"[7]")
    assert encoded == [7]
    sums.load(1, b"[7]")
    sums.load(2, b"[8]")
    assert encoded == [7, 7, 8]


def test_an_unchanged_set_is_not_stored_although_each_load_reorders_it() -> None:
    numbers = state_type_of(set[int])
    loaded = numbers.load(1, numbers.encode({7, 15}, None))
    assert numbers.encode_change(loaded.state, loaded).stored is None


def test_a_written_text_with_an_unknown_field_keeps_it_at_the_next_load() -> None:
    animal = state_type_of(Animal)
    stored = animal.encode(Animal(name="Bo"), animal.load(1, b'{"name":"","age":1}').unknown)
    assert animal.load(1, stored).unknown == {("age",): 1}


async def test_keys_of_an_untyped_dict_do_not_lose_a_sum(tidings_node: StartNode) -> None:
    service = Service("stock", state=dict)

    @service.on(on_max_attempts="dead_letter")
    async def add(add: Add, cx: Cx[dict[int, int]]) -> None:
        cx.state[7] = cx.state.get(7, 0) + 1

    node = await tidings_node(service)
    with pytest.raises(tidings.DeadLettered, match=r"state\.7 would be lost"):
        await node.ask(service, Add())
    for n_bytes in (2_000_000, 20_000_000):
        with pytest.raises(tidings.Refused, match="1048576 bytes"):
            await node.publish(RawEvent("jobs", "large.v1", "x" * n_bytes))


def test_an_id_is_a_uuid_with_the_time() -> None:
    texts = {tidings.event.new_id() for _ in range(100)}
    assert len(texts) == 100
    for text in texts:
        id = UUID(text)
        assert (str(id), id.version) == (text, 7)
        assert (id.int >> 80) / 1000 == pytest.approx(time.time(), abs=60)
