"""What the driver reads from the nodes, through the HTTP API of tidings."""

import asyncio
from typing import Any
from urllib.parse import quote

from connection import Connection

SETTLE_WITHIN_SECONDS = 180


class Nodes(Connection):
    """A connection to the nodes, with the rights of an operator."""

    async def groups(self) -> list[Any]:
        """The groups of all services."""
        groups: list[Any] = await self.get("/v1/groups")
        return groups

    async def n_events(self) -> int:
        """The events of all topics."""
        return sum(topic["end"] for topic in await self.get("/v1/topics"))

    async def states(self, group: str) -> dict[str, Any]:
        """The state of each key."""
        path = f"/v1/groups/{group}/state/keys?limit=1000"
        page = await self.get(path)
        rows = page["keys"]
        while page["cursor"]:
            page = await self.get(f"{path}&cursor={quote(page['cursor'], safe='')}")
            rows += page["keys"]
        return {row["key"]: row["state"] for row in rows}

    async def entries(self, group: str, key: str, map_name: str) -> dict[str, Any]:
        """The value of each name in one map."""
        entries: dict[str, Any] = {}
        query = {"key": key, "map": map_name, "limit": 1000}
        while True:
            page = await self.post(f"/v1/groups/{group}/state/entries", query)
            entries.update((entry["name"], entry["value"]) for entry in page["entries"])
            if not page["more"]:
                return entries
            query["from"] = page["entries"][-1]["name"] + "\0"

    async def settle(self) -> None:
        """Waits until all events are handled, and no further event follows from them."""
        async with asyncio.timeout(SETTLE_WITHIN_SECONDS):
            while True:
                n_events = await self.n_events()
                has_lag = any(group["lag"] for group in await self.groups())
                # The event with the answers to an ask follows shortly after the last reply.
                await asyncio.sleep(0.3)
                if not has_lag and n_events == await self.n_events():
                    return
