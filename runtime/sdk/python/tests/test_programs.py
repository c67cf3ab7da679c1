"""Whole programs, most of which are the code of the Python tutorials in docs/start."""

import asyncio
import re
import socket
from pathlib import Path
from runpy import run_path

import aiohttp
import pytest
import uvicorn
from support import python, until

from tidings.testing import StartNode

START = Path(__file__).parents[4] / "docs/start"

FORKS = """
import os, sys, tidings
assert not {"psycopg", "sqlalchemy"} & sys.modules.keys()
client, event = tidings.Client(), tidings.RawEvent("jobs", "job.v1", {})
client.publish(event)
if os.fork():
    os.wait()
print(client.publish(event).offset, flush=True)
"""


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes a folder with the files of the page the working directory."""
    pages = (START / "python.md").read_text() + (START / "python-advanced.md").read_text()
    blocks = re.findall(r"```python\n(.*?)\n(.*?)```", pages, re.DOTALL)
    files = {comment.removeprefix("# "): code for comment, code in blocks}
    tested = [
        "events",
        "mailer",
        "place",
        "ordering",
        "web",
        "test_ordering",
        "buying",
        "test_buying",
    ]
    assert list(files) == [f"{name}.py" for name in tested]
    for name, code in files.items():
        (tmp_path / name).write_text(code)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)


async def test_the_mailer_writes_its_journal_and_stops_at_sigterm(
    shop: None, tidings_node: StartNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await tidings_node()
    run_path("place.py")
    monkeypatch.setenv("TIDINGS_LOG__HANDLERS", "journal")
    with socket.create_server("journal", family=socket.AF_UNIX) as listener:
        async with python("mailer.py") as mailer:
            assert mailer.stdout
            assert await mailer.stdout.readline() == b"thank you for order 7\n"
            mailer.terminate()
            assert await mailer.wait() == 0
        listener.setblocking(False)
        with listener.accept()[0] as connection, connection.makefile() as journal:
            handler, start, end = journal.read().splitlines()
    assert handler == "handler mailer orders order.placed.v1"
    assert re.fullmatch(r"start \d+ mailer 0 orders 0 \S+ 1 \d+", start)
    assert re.fullmatch(r"end \d+ mailer 0 orders 0 done", end)


async def test_the_web_server_answers_a_double_click_alike(
    shop: None, tidings_node: StartNode
) -> None:
    await tidings_node()
    server = uvicorn.Server(uvicorn.Config("web:app", port=0, log_config=None))
    serving = asyncio.create_task(server.serve())
    await until(lambda: server.started)
    url = f"http://127.0.0.1:{server.servers[0].sockets[0].getsockname()[1]}"
    try:
        async with aiohttp.ClientSession(url, raise_for_status=True) as browser:
            await browser.get("/ready")
            await browser.post("/orders", json={"order_id": "7", "email": "ada@example.org"})
            for click, is_accepted in [("first", True), ("first", True), ("second", False)]:
                response = await browser.delete("/orders/7", headers={"idempotency-key": click})
                assert (await response.json())["accepted"] == is_accepted
    finally:
        server.should_exit = True
        await serving


async def test_the_tests_of_the_page_pass(shop: None) -> None:
    async with python("-m", "pytest", "--quiet") as tests:
        output, _ = await tests.communicate()
    assert tests.returncode == 0, output.decode()


async def test_a_blocking_client_works_on_both_sides_of_a_fork(tidings_node: StartNode) -> None:
    await tidings_node()
    async with python("-c", FORKS) as program:
        output, _ = await program.communicate()
    assert output.split() == [b"1", b"2"]
