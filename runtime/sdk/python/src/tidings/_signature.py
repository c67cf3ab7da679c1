"""Reads from the signature of a function which event and which arguments it takes."""

import inspect
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, get_args, get_origin, get_type_hints

from .cx import Batch
from .errors import PlanError
from .plan import Function


def event_of(function: Callable[..., Any]) -> tuple[Any, bool]:
    """The event's class in the first annotation, and whether the function takes a batch of it."""
    first = next(iter(inspect.signature(function).parameters.values()), None)
    if first is None or first.annotation is first.empty:
        return None, False
    # The other annotations may name types that are imported only for type checkers.
    only_first = SimpleNamespace(__annotations__={"event": first.annotation})
    try:
        names = getattr(inspect.unwrap(function), "__globals__", {})
        annotation = get_type_hints(only_first, names)["event"]
    except NameError as error:
        raise PlanError(
            f"the module of {name_of(function)} must define its event: {error}"
        ) from None
    if get_origin(annotation) is Batch:
        return get_args(annotation)[0], True
    return annotation, False


def bind(function: Callable[..., Any], forms: dict[str, slice]) -> Function:
    """Chooses the first form that the function accepts. A form is a slice of the offered values."""
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise PlanError(f"{name_of(function)} must not yield; publish events with cx.emit")
    signature = inspect.signature(function)
    for taken in forms.values():
        try:
            signature.bind(*range(taken.start, taken.stop))
        except TypeError:
            continue
        return Function(function, taken, inspect.iscoroutinefunction(function))
    raise PlanError(f"{name_of(function)} must take {' or '.join(forms)}")


def name_of(function: Callable[..., Any]) -> str:
    return getattr(function, "__name__", repr(function))
