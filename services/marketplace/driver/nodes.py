"""What the driver reads from the nodes, through the HTTP API of tidings."""

import asyncio
from collections.abc import Sequence
from typing import Any
from urllib.parse import quote

from connection import Connection

SETTLE_WITHIN_SECONDS = 180


class Nodes(Connection):
    """A connection to the nodes, with the rights of an operator."""

    # A baseline of measure.py may have another route.
    services_path = "/v1/services"

    async def services(self) -> list[Any]:
        """All services."""
        services: list[Any] = await self.get(self.services_path)
        return services

    async def n_events(self) -> int:
        """The events of all topics."""
        return sum(topic["end"] for topic in await self.get("/v1/topics"))

    async def states(self, service: str, *, this_cell: bool) -> dict[str, Any]:
        """The state of each key, in this cell or in all cells."""
        path = f"/v1/services/{service}/state/keys?limit=1000"
        if this_cell:
            path += "&this_cell=true"
        page = await self.get(path)
        rows = page["keys"]
        while page["cursor"]:
            page = await self.get(f"{path}&cursor={quote(page['cursor'], safe='')}")
            rows += page["keys"]
        return {row["key"]: row["state"] for row in rows}

    async def entries(self, service: str, key: str, map_name: str) -> dict[str, Any]:
        """The value of each name in one map."""
        entries: dict[str, Any] = {}
        query = {"key": key, "map": map_name, "limit": 1000}
        while True:
            page = await self.post(f"/v1/services/{service}/state/entries", query)
            entries.update((entry["name"], entry["value"]) for entry in page["entries"])
            if not page["more"]:
                return entries
            query["from"] = page["entries"][-1]["name"] + "\0"

    async def has_lag(self) -> bool:
        """Whether events wait for a service, or on their way to or from this cell."""
        cell = (await self.get("/v1/status")).get("cell")
        if cell and (cell["unsent"], cell["unread"]) != (0, 0):
            return True
        return any(service["lag"] for service in await self.services())


async def settle(cells: Sequence[Nodes]) -> None:
    """Waits until all events are handled, and no further event follows from them.

    A plain cluster counts as one cell.
    """
    # The event with the answers to an ask follows shortly after the last reply, and the lag at a
    # broker is some seconds old.
    quiet_seconds = 0.3 if len(cells) == 1 else 3
    async with asyncio.timeout(SETTLE_WITHIN_SECONDS):
        while True:
            n_events = [await it.n_events() for it in cells]
            lags = [await it.has_lag() for it in cells]
            await asyncio.sleep(quiet_seconds)
            if not any(lags) and n_events == [await it.n_events() for it in cells]:
                return
