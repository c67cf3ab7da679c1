"""The library inside a real Django on a real PostgreSQL, and under gunicorn."""

import asyncio
import os
import signal
import socket
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import aiohttp
import pytest
from databases import Server, serving
from support import Add, Done, Job, operate, python, until, until_ready

import tidings
from tidings.testing import StartNode, TestNode

TESTS = Path(__file__).parent
# Those of the workers, and that of the task.
CONNECTIONS_MAX = 4 + 1


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with serving("postgres") as server:
        server.run("create table notes (id serial primary key, text text)")
        yield server


@pytest.fixture
async def node(
    server: Server, tidings_node: StartNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> TestNode:
    server.run("delete from notes")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(TESTS), prepend=os.pathsep)
    monkeypatch.setenv("DATABASE_PORT", server.port)
    # The process is the child of the reloader, which runs the service in a daemon thread.
    monkeypatch.setenv("RUN_MAIN", "true")
    return await tidings_node()


def n_notes(server: Server) -> int:
    return len(server.run("select 1 from notes"))


def backends(server: Server, name: str) -> list[str]:
    rows = server.run(f"select pid::text from pg_stat_activity where application_name = '{name}'")
    return [pid for (pid,) in rows]


async def test_handlers_hooks_and_tasks_survive_a_restart_of_the_database(
    server: Server, node: TestNode
) -> None:
    async def handle_twenty() -> None:
        n_expected = n_notes(server) + 20
        await node.publish_all([kind(key=f"{kind}{n}") for n in range(10) for kind in (Job, Add)])
        await node.wait_until_settled()
        assert [dead.error for dead in await node.dead_letters("notes")] == []
        assert n_notes(server) == n_expected

    async with python("-m", "django_site"):
        await until_ready(node)
        await handle_twenty()
        assert 2 <= len(backends(server, "lasting")) <= CONNECTIONS_MAX
        await until(lambda: backends(server, "brief") == [], pause=0.05)

        server.crash()
        server.start()
        await handle_twenty()
        await until(lambda: Path("postgres").read_text() in backends(server, "lasting"), pause=0.05)

        await node.publish(Job(action="own loop"))
        await node.wait_until_settled()
        assert await node.dead_letters("notes") == []


async def test_timeouts_behind_a_lock_leave_no_statement_and_a_stop_finishes_its_handler(
    server: Server, node: TestNode
) -> None:
    async with python("-m", "django_site") as worker:
        await until_ready(node)
        assert await node.ask("notes", Add(), timeout=50) == 1
        with server.locking("notes"):
            await node.publish_all(tidings.RawEvent("hurried", "a.v1", {}) for _ in range(4))
            await node.wait_until_settled()
            assert len(await node.dead_letters("notes")) == 4
            await until(lambda: server.n_waiting() == 0, pause=0.05)

        Path("hold").touch()
        await node.publish(Job(action="hold"))
        await until(lambda: n_notes(server) == 2, pause=0.05)
        # The reloader answers this signal as it answers a changed file: its main thread exits.
        worker.send_signal(signal.SIGTERM)
        while "draining" not in str(await operate(node, "GET", "/v1/instances")):
            assert worker.returncode is None
            await asyncio.sleep(0.02)
        Path("hold").unlink()
        assert await worker.wait() == 0
    await node.wait_until_settled()
    assert len(await node.dead_letters("notes")) == 4


@pytest.mark.parametrize(
    ("options", "view"),
    [
        ("--worker-class gevent", "sync"),
        pytest.param("--worker-class gevent --preload", "sync", marks=pytest.mark.slow),
        ("--worker-class gthread --threads 4 --preload", "async"),
    ],
)
async def test_views_publish_and_query_under_gunicorn(
    options: str, view: str, server: Server, node: TestNode
) -> None:
    async def get(view: str, text: str) -> str:
        async with aiohttp.request("GET", f"http://127.0.0.1:{port}/{view}/{text}") as response:
            return await response.text()

    texts = [f"note-{n}" for n in range(10)]
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port, fd = listener.getsockname()[1], listener.fileno()
        arguments = [*options.split(), "--bind", f"fd://{fd}", "django_site:site()"]
        gunicorn = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "gunicorn", "--no-control-socket", *arguments, pass_fds=[fd]
        )
    try:
        async with asyncio.timeout(60):
            # With gevent and `--preload`, Django's ORM fails in concurrent views, also without us.
            assert [await get(view, text) for text in texts] == texts
            assert await asyncio.gather(*(get("only", text) for text in texts)) == texts
    finally:
        gunicorn.terminate()
        assert await gunicorn.wait() == 0
    published = Counter(done.text for done in await node.published(Done))
    assert published == Counter(["start", *texts, *texts])
    assert n_notes(server) == 10
