"""A bank that pays for the card `good`, and writes down each call: fake_bank.py PORT DIRECTORY.

A call is one line, and its answer is `yes` or `no`. The line `statement` gets all earlier calls.
"""

import asyncio
import contextlib
import sys
from pathlib import Path

CALL_SECONDS = 0.02


async def serve(port: int, calls: Path) -> None:
    """Answers calls for ever."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, EOFError), contextlib.closing(writer):
            line = await reader.readuntil(b"\n")
            if line == b"statement\n":
                writer.write(calls.read_bytes())
            else:
                journal.write(line)
                await asyncio.sleep(CALL_SECONDS)
                writer.write(b"yes\n" if line.endswith(b" good\n") else b"no\n")

    with calls.open("ab", buffering=0) as journal:
        server = await asyncio.start_server(answer, "127.0.0.1", port)
        await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(serve(int(sys.argv[1]), Path(sys.argv[2]) / "calls.txt"))
