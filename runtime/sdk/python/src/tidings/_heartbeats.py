"""Keeps leases alive from another thread, because a handler may block its event loop."""

import asyncio
from collections.abc import Sequence
from time import monotonic

from ._async_io import AsyncTransport
from ._lease import Lease
from ._process import REPORTS_MAX
from .settings import Nodes

_INTERVAL = 1.0
_TICK = 0.2


async def send_heartbeats(nodes: Nodes, leases_of_services: Sequence[set[Lease]]) -> None:
    """Runs in the background loop until it is cancelled. The services change their sets."""
    transport = AsyncTransport(nodes)
    slots = asyncio.Semaphore(REPORTS_MAX)
    beating: dict[Lease, asyncio.Task[None]] = {}

    async def beat(lease: Lease) -> None:
        try:
            async with slots:
                await lease.heartbeat(transport)
        finally:
            del beating[lease]

    try:
        while True:
            await asyncio.sleep(_TICK)
            due = monotonic() - _INTERVAL + _TICK
            for leases in leases_of_services:
                for lease in leases.copy():
                    if lease.reported_at < due and lease.is_open and lease not in beating:
                        beating[lease] = asyncio.create_task(beat(lease))
    finally:
        for task in beating.values():
            task.cancel()
        await transport.close()
