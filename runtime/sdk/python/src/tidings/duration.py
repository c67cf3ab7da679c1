"""Durations are seconds, as in `asyncio`, or a `timedelta`."""

from datetime import UTC, datetime, timedelta
from typing import TypeAlias

Duration: TypeAlias = float | timedelta


def seconds(duration: Duration) -> float:
    """The duration in seconds."""
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if not isinstance(duration, int | float):
        raise TypeError(f"a duration is a number of seconds or a timedelta, not {duration!r}")
    return duration


def millis(duration: Duration) -> int:
    """The duration in milliseconds. A negative duration has passed already, so it is 0."""
    return max(0, round(seconds(duration) * 1000))


def due_time(when: datetime | Duration) -> datetime:
    """A time, or a delay from now, in UTC. Raises `ValueError` for a time without a zone."""
    if not isinstance(when, datetime):
        return datetime.now(UTC) + timedelta(milliseconds=millis(when))
    if not when.tzinfo:
        raise ValueError(f"the time {when} needs a time zone")
    return when.astimezone(UTC)
