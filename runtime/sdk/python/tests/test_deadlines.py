"""Timers that are set for a time."""

from datetime import UTC, datetime, timedelta

import pytest

from tidings.testing import TestCx


def test_a_deadline_replaces_a_timer():
    cx = TestCx(state=1, key="7")
    cx.set_timer("close", 1)
    cx.set_timer_at("close", datetime.max.replace(tzinfo=UTC))
    assert (cx.timers, cx.timers_at["close"].year) == ({}, 9999)


def test_a_number_is_not_taken_for_a_time():
    with pytest.raises(TypeError, match="needs a datetime"):
        TestCx(state=1, key="7").set_timer_at("close", 1_800_000_000.0)


def test_an_invalid_delay_leaves_the_earlier_timer():
    cx = TestCx(state=1, key="7")
    cx.set_timer("close", 1)
    with pytest.raises(TypeError):
        cx.set_timer("close", "1s")
    assert cx.timers == {"close": timedelta(seconds=1)}
