"""Reads from the signature of a function which event and which arguments it takes."""

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from types import NoneType, SimpleNamespace, UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

from ._answer_reader import AnswersType
from .answers import AnswerPages, Answers
from .cx import Batch
from .errors import PlanError
from .plan import Function


@dataclass(frozen=True, slots=True)
class Annotation:
    """The first parameter of a handler: `Row`, `Row | None`, a `Batch` of either, or answers."""

    model: Any
    is_batch: bool = False
    takes_tombstones: bool = False


def event_of(function: Callable[..., Any]) -> Annotation:
    """Reads the first annotation. Without one, the model is `None`."""
    first = next(iter(inspect.signature(function).parameters.values()), None)
    if first is None or first.annotation is first.empty:
        return Annotation(None)
    # The other annotations may name types that are imported only for type checkers.
    only_first = SimpleNamespace(__annotations__={"event": first.annotation})
    try:
        names = getattr(inspect.unwrap(function), "__globals__", {})
        annotation = get_type_hints(only_first, names)["event"]
    except NameError as error:
        raise PlanError(
            f"the module of {name_of(function)} must define its event: {error}"
        ) from None
    if (origin := get_origin(annotation) or annotation) in (Answers, AnswerPages):
        return Annotation(_answers_of(function, annotation, is_paged=origin is AnswerPages))
    is_batch = get_origin(annotation) is Batch
    if is_batch:
        annotation = get_args(annotation)[0]
    if get_origin(annotation) in (Union, UnionType):
        models = [model for model in get_args(annotation) if model is not NoneType]
        if len(models) == 1:
            return Annotation(models[0], is_batch, takes_tombstones=True)
    return Annotation(annotation, is_batch)


def _answers_of(function: Callable[..., Any], annotation: Any, is_paged: bool) -> AnswersType:
    if not get_args(annotation):
        raise PlanError(f"{name_of(function)} must name its requests, as in Answers[Reserve]")
    [requests] = get_args(annotation)
    is_union = get_origin(requests) in (Union, UnionType)
    return AnswersType(frozenset(get_args(requests) if is_union else [requests]), is_paged)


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
