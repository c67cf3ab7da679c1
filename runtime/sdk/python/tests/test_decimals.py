"""A `Decimal` receives every digit of a JSON number, or an error names its field."""

from decimal import Decimal
from typing import Any

import pytest

import tidings
from tidings._decimals import parser_of
from tidings.event import decode_reply

LONG = "1.123456789012345678"


class Quote(tidings.Request[Decimal], topic="quotes", type="quote.v1", key=None):
    prices: list[Decimal]
    weight: float = 0
    extra: Any = None


@pytest.mark.parametrize("number", [LONG, f"-{LONG}E+3", "1e-400", "9007199254740993e0", "0.5"])
def test_events_and_replies_keep_every_digit(number: str) -> None:
    payload = f'{{"extra":"\\" {LONG}","prices":[{number}],"weight":{LONG}}}'
    expected = Quote(prices=[Decimal(number)], weight=float(LONG), extra=f'" {LONG}')
    assert parser_of(Quote)(payload.encode()) == expected
    assert decode_reply(Quote, number.encode()) == Decimal(number)


def test_an_untyped_number_never_becomes_a_string() -> None:
    parse = parser_of(Quote)
    assert parse(f'{{"prices":[1.5],"extra":{LONG}}}'.encode()).extra == float(LONG)
    with pytest.raises(ValueError, match=r"data\.prices\.0: the number would be rounded"):
        parse(f'{{"prices":[{LONG}],"extra":{LONG}}}'.encode())
