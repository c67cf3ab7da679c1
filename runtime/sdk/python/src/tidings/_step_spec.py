"""Checks a step's arguments, and that a record fits them."""

import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from types import FunctionType
from typing import Any

from ._step_policy import StepPolicy
from ._step_values import RenamedField, ResultType, decode_result, input_hash, result_type
from ._wire import Step
from .errors import ServiceError
from .failure import Diverged, Unstorable

_NAME_BYTES_MAX = 128
_NO_POLICY = StepPolicy.of()


@dataclass(slots=True)
class Spec:
    """The checked arguments of `cx.step`."""

    name: str
    call: Callable[[str], object]
    adapter: ResultType
    input_hash: str | None
    policy: StepPolicy


def check_name(name: str, subject: str) -> None:
    try:
        is_valid = 1 <= len(name.encode()) <= _NAME_BYTES_MAX
    except (AttributeError, UnicodeError):
        is_valid = False
    if not is_valid:
        raise Unstorable(f"the name of {subject} must be a string of 1 to {_NAME_BYTES_MAX} bytes")


def spec_of(
    name: str,
    call: Callable[[str], object],
    returns: object,
    input: object,
    options: Mapping[str, Any],
) -> Spec:
    if not _takes_key(call):
        raise Unstorable(
            f"the step {name!r} needs a function of its idempotency key; write `lambda key: ...`"
        )
    try:
        adapter = result_type(call, returns)
    except Exception as error:
        reason = f"the step {name!r} needs `returns=` with a type that Pydantic supports"
        raise Unstorable(reason) from error
    try:
        hash = None if input is ... else input_hash(input)
    except ValueError as error:
        raise Unstorable(f"the input of the step {name!r} cannot be encoded") from error
    try:
        return Spec(name, call, adapter, hash, StepPolicy.of(**options) if options else _NO_POLICY)
    except (ValueError, TypeError, OverflowError) as error:
        raise Unstorable(f"the step {name!r} has an invalid option") from error


def _takes_key(call: object) -> bool:
    """Finds the common mistakes without the cost of `inspect.signature`."""
    if isinstance(call, FunctionType):
        return bool(call.__code__.co_argcount or call.__code__.co_flags & inspect.CO_VARARGS)
    return callable(call)


def check_input(spec: Spec, record: Step) -> None:
    # A deploy may add or remove the input of a step, so only two hashes can differ.
    if spec.input_hash and record.input_hash and spec.input_hash != record.input_hash:
        raise Diverged(
            f"the step {record.name!r} was recorded with a different input, "
            "so its result does not belong to this call"
        )


def result_of(spec: Spec, record: Step) -> Any:
    try:
        return decode_result(spec.adapter, bytes(record.result) or b"null")
    except Exception as error:
        reason = f"the recorded result of the step {record.name!r} does not match its type"
        # During a rolling deploy, another instance may know both fields.
        kind = ServiceError if isinstance(error, RenamedField) else Diverged
        raise kind(reason) from error


def unrecordable(name: str) -> Unstorable:
    return Unstorable(f"the step {name!r} ran and took effect, but its result cannot be recorded")
