"""Registers the JSON Schemas of event types."""

import asyncio
from contextlib import suppress
from functools import partial
from urllib.parse import quote

import msgspec
from pydantic.json_schema import JsonSchemaMode

from ._json_schema import schema_of
from ._transport import Transport, warn_once
from ._wire import Response
from .errors import Refused, Unavailable
from .event import Event, declaration_of


class Schemas:
    """A refused schema is only logged, because events flow without it. `Unavailable` is raised."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._published: dict[type[Event], asyncio.Task[None]] = {}

    async def register_publisher(self, model: type[Event], deadline: float) -> None:
        """Registers each type once. Concurrent callers share one request."""
        task = self._published.get(model)
        if task is None or (task.done() and (task.cancelled() or task.exception())):
            put = self._put(model, declaration_of(model).topic, "serialization", "", deadline)
            task = self._published[model] = asyncio.create_task(put)
        await asyncio.shield(task)

    async def register_consumer(
        self, model: type[Event], topic: str, group: str, deadline: float
    ) -> None:
        await self._put(model, topic, "validation", f"?group={group}", deadline)

    def cancel(self) -> None:
        for task in self._published.values():
            task.cancel()

    async def _put(
        self, model: type[Event], topic: str, mode: JsonSchemaMode, query: str, deadline: float
    ) -> None:
        declared = declaration_of(model)
        path = f"/v1/topics/{quote(topic, safe='')}/schemas/{quote(declared.type, safe='')}{query}"
        put = partial(self._transport.request, "PUT", path, expected=Response, deadline=deadline)
        try:
            if declared.has_schema:
                await put(msgspec.json.encode(schema_of(model, mode)))
                return
        except Unavailable:
            raise
        except Exception as error:
            # Besides a node, the model's own code for its schema can raise an error.
            warn_once(f"the schema of {declared.type} is not registered: {error}")
        # Otherwise the schemas of earlier versions would refuse the events of this version.
        with suppress(Refused):
            await put(b"true")
