"""Splits a handler with `key_by` into two: one chooses a key, and one receives the node's copy."""

import inspect
from collections.abc import Callable
from dataclasses import replace
from typing import Any, TypeAlias

from ._protocol import KEYED_TOPIC_PREFIX, KEYED_TYPE_PREFIX
from ._signature import name_of
from .cx import Cx
from .errors import PlanError
from .event import Request
from .failure import Fatal
from .key import Key, text_of_key
from .plan import Function, Handler, Plan

KeyBy: TypeAlias = Callable[[Any], Key | None]


def add_keyed_handler(plan: Plan, handler: Handler, key_by: KeyBy) -> None:
    """Raises `PlanError` if the handler or its service cannot use `key_by`."""
    _check(plan, handler, key_by)
    keyed_type = f"{KEYED_TYPE_PREFIX}{handler.event_type}"
    if keyed_type in plan.internal:
        raise PlanError(f"{plan.name} has two handlers with key_by for {handler.event_type}")

    async def choose_key(event: object, cx: Cx) -> None:
        if (key := key_by(event)) is not None:
            cx._ack.copy_to_key = _text_of(key, cx.event_type)

    chooser = Function(choose_key, slice(0, 2), is_async=True)
    plan.add_handler(replace(handler, function=chooser, key_by_role="original"))
    plan.internal[keyed_type] = replace(
        handler, topic=KEYED_TOPIC_PREFIX + plan.name, event_type=keyed_type, key_by_role="copy"
    )


def _check(plan: Plan, handler: Handler, key_by: KeyBy) -> None:
    name = name_of(handler.function.call)
    if not callable(key_by) or inspect.iscoroutinefunction(key_by):
        raise PlanError(f"key_by of {name} must be a plain function, as in `lambda sale: sale.id`")
    if plan.state_type is None:
        raise PlanError(f"{plan.name} needs `state=` to use key_by")
    if handler.is_batch:
        raise PlanError(f"{name} takes a batch, so it cannot use key_by")
    if isinstance(handler.model, type) and issubclass(handler.model, Request):
        raise PlanError(
            f"{name} takes a request, so it cannot use key_by: its reply would not reach the caller"
        )


def _text_of(key: Key, event_type: str) -> str:
    if isinstance(key, tuple) and None in key:
        raise Fatal(f"key_by returned a key for {event_type} of which a part is None")
    if not (text := text_of_key(key)):
        raise Fatal(f"key_by returned an empty key for {event_type}; return None to skip an event")
    return text
