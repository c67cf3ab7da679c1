"""Continues the trace of each event, with spans if the program has set up OpenTelemetry."""

import os
import sys
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING

from ._wire import Delivery
from .settings import VERSION

if TYPE_CHECKING:
    from opentelemetry.propagators.textmap import TextMapPropagator

# A program that has not imported this module has no spans, and need not pay for them.
_API = "opentelemetry.trace"

if os.getenv("OTEL_PYTHON_TRACER_PROVIDER"):
    with suppress(ImportError):
        import_module(_API)

# The service and the event of the running handler.
handled: ContextVar[tuple[str, Delivery] | None] = ContextVar("tidings.handled", default=None)


def is_enabled() -> bool:
    if _API not in sys.modules:
        return False
    from opentelemetry import trace

    return not isinstance(
        trace.get_tracer_provider(), trace.ProxyTracerProvider | trace.NoOpTracerProvider
    )


def span(service: str, event: Delivery) -> AbstractContextManager[object]:
    from opentelemetry import trace

    return trace.get_tracer("tidings", VERSION).start_as_current_span(
        f"handle {event.type}",
        _propagator().extract(_context_of(event)),
        trace.SpanKind.CONSUMER,
        attributes={
            "messaging.system": "tidings",
            "messaging.operation.type": "process",
            "messaging.destination.name": event.topic,
            "messaging.consumer.group.name": service,
            "messaging.message.id": event.id,
            "messaging.tidings.attempt": event.attempt,
        },
    )


def headers_of_span() -> dict[str, str]:
    """The trace context of the current span, if there is one."""
    headers: dict[str, str] = {}
    if _API in sys.modules:
        _propagator().inject(headers)
    return headers


def headers_of_request() -> dict[str, str]:
    """The trace context of the current span, or else of the handled event."""
    current = handled.get()
    return headers_of_span() or (_context_of(current[1]) if current else {})


@cache
def _propagator() -> "TextMapPropagator":
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    return TraceContextTextMapPropagator()


def _context_of(event: Delivery) -> dict[str, str]:
    # The header of an event can hold any text, but the header of a request cannot.
    return {
        name.lower(): value
        for name, value in reversed(event.headers)
        if name.lower() in ("traceparent", "tracestate") and value.isascii() and value.isprintable()
    }
