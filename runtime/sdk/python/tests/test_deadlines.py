"""Timers that are set for a time."""

from datetime import UTC, datetime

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
