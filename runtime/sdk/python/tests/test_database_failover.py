"""A standby is promoted while the old primary hangs."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from databases import Server, note, services_of, serving
from psycopg_pool import AsyncConnectionPool
from sqlalchemy import create_engine
from support import Job, python, until, until_ready

import tidings
from tidings.testing import StartNode

TESTS = Path(__file__).parent
Servers = tuple[Server, Server]

DJANGO_SERVICE = """
import asyncio, django, tidings, tidings.django
django.setup()
from support import Job
notes = tidings.Service("django", database=tidings.django.Database(), timeout=12)
@notes.on
def noted(job: Job, cx: tidings.Cx) -> None:
    cx.db.cursor().execute("insert into effects values ('django', %s)", [job.action])
asyncio.run(tidings.serve(notes))
"""


@pytest.fixture
def servers(monkeypatch: pytest.MonkeyPatch) -> Iterator[Servers]:
    with serving("postgres") as old:
        command = [os.getenv("TIDINGS_BIN", "tidings"), "bridge", "outbox-sql"]
        old.run(subprocess.check_output(command, text=True))
        old.run("create table effects (service text, note text)")
        with serving("standby", old.port) as new:
            monkeypatch.setenv("PYTHONPATH", str(TESTS), prepend=os.pathsep)
            monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "django_project.settings")
            monkeypatch.setenv("DATABASE_HOST", "127.0.0.1,localhost")
            monkeypatch.setenv("DATABASE_PORT", f"{old.port},{new.port}")
            yield old, new


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_the_url_for_the_relay_keeps_all_hosts_and_options(driver: str, servers: Servers) -> None:
    options = {"target_session_attrs": "primary", "connect_timeout": 7, "isolation_level": 2}
    variables = {"DRIVER": driver, "OVERRIDES": f"DATABASES['default']['OPTIONS'] = {options}"}
    command = [sys.executable, "-m", "django_project", "outboxurl"]
    url = subprocess.check_output(command, env=os.environ | variables, text=True).strip()
    old, new = servers
    assert url.startswith(
        f"postgresql://postgres@127.0.0.1:{old.port},localhost:{new.port}/postgres?"
    )
    assert url.endswith("target_session_attrs=primary&connect_timeout=7")


@pytest.mark.slow
async def test_the_inboxes_move_to_the_new_primary(
    servers: Servers, tidings_node: StartNode
) -> None:
    async def body(job: Job, cx: tidings.Cx) -> None:
        await note(cx, job.action)

    old, new = servers
    url = f"postgresql://postgres@127.0.0.1:{old.port},127.0.0.1:{new.port}/postgres"
    url += "?target_session_attrs=read-write&connect_timeout=2"
    options = {"host": "127.0.0.1,127.0.0.1", "port": f"{old.port},{new.port}", "user": "postgres"}
    options |= {"target_session_attrs": "read-write", "connect_timeout": "2"}
    engine = create_engine("postgresql+psycopg://", connect_args=options)
    async with AsyncConnectionPool(url, min_size=2, open=False) as pool:
        sources = {"pool": pool, "blocking-engine": engine}
        node = await tidings_node(*services_of(sources, body, timeout=12))
        async with python("-c", DJANGO_SERVICE):
            await until_ready(node)
            names = [*sources, "django"]
            await node.publish(Job(action="before"))
            await until(lambda: old.effects() == {name: ["before"] for name in names}, pause=0.1)
            old.fail_over_to(new)
            await node.publish(Job(action="after"))
            expected = {name: ["after", "before"] for name in names}
            await until(lambda: new.effects() == expected, pause=0.1)
    engine.dispose()
