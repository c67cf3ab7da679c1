"""The app `tidings.django`. Django has global state, so each test starts it in another process."""

import asyncio
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from databases import ROOT, Server, serving
from support import python, until_ready

import tidings
from tidings.testing import StartNode

TESTS = Path(__file__).parent
TEMPLATE = ROOT / "runtime/tools/cli/templates/django"
HELD = tidings.RawEvent("holds", "held.v1", {})


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with serving("postgres") as server:
        server.run("create role app login createdb")
        server.run("create database app owner app")
        yield server


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.copytree(TESTS / "django_project", tmp_path / "django_project")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(TESTS), prepend=os.pathsep)


def run(*arguments: str, code: int = 0, **variables: str) -> str:
    ended = subprocess.run(
        [sys.executable, *arguments],
        env=os.environ | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=300,
    )
    assert ended.returncode == code, ended.stdout
    return ended.stdout


def manage(line: str, code: int = 0, **variables: str) -> str:
    return run("-m", "django_project", *line.split(), code=code, **variables)


async def read_until(process: asyncio.subprocess.Process, text: str) -> None:
    assert process.stdout
    while text not in (line := (await process.stdout.readline()).decode()):
        assert line, f"the process has ended before it printed {text!r}"


@pytest.mark.parametrize(
    "driver",
    ["psycopg", *(pytest.param(it, marks=pytest.mark.slow) for it in ("psycopg2", "pool"))],
)
def test_the_outbox_the_inbox_and_the_help_for_tests(driver: str, server: Server) -> None:
    output = manage("test django_project.cases --noinput", DRIVER=driver, DATABASE_PORT=server.port)
    assert "Ran 14 tests" in output


@pytest.mark.slow
def test_the_inbox_works_through_pgbouncer(server: Server) -> None:
    line = "test django_project.cases -k a_repeat -k intact --noinput --keepdb"
    with serving("pgbouncer", server.port) as bouncer:
        assert "Ran 2 tests" in manage(line, DRIVER="pgbouncer", DATABASE_PORT=bouncer.port)


def test_the_checks_name_the_mistakes_in_the_setting() -> None:
    wrong = "TIDINGS = {'server': '', 'TIMEOUT': '5s', 'TOKEN': None, 'IMPORTS': 'a', 'X': 1}"
    output = manage("check", 1, OVERRIDES=wrong)
    assert re.findall(r"\(tidings.E001\) TIDINGS(.{24})", output) == [
        " has no key 'X'; it has ",
        " has no key 'server'; di",
        "['IMPORTS'] must be a li",
        "['TIMEOUT'] must be a nu",
    ]
    assert "did you mean 'SERVER'?" in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "overrides", "expected"),
    [
        ("check", "TIDINGS = {'IMPORTS': ['a.b']}", "No module named 'a'"),
        ("check", "TIDINGS = {'IMPORTS': ['twin']}", "two services are named ledger"),
        ("check", "TIDINGS = {'IMPORTS': ['astray']}", "'missing', which is not in DATABASES"),
        ("check", "TIDINGS = {'IMPORTS': ['astray']}", "astray has no event handler"),
        ("check --fail-level WARNING", "DATABASE_ROUTERS = ['router.Router']", "a router forbids"),
        ("runservices", "TIDINGS = {'SERVER': 'localhost'}", "must be URLs such as"),
        ("runservices", "DATABASES['default'] = DATABASES['lite']", "'default' is SQLite"),
        ("runservices", "INSTALLED_APPS.pop(); del ROOT_URLCONF", "no service was found"),
        ("runservices leger", "", "choose from: holder, ledger, receipts"),
        ("outboxurl --database lite", "", "'lite' is SQLite"),
    ],
)
def test_a_mistake_ends_a_command_with_1(line: str, overrides: str, expected: str) -> None:
    imports = "from tidings import Service, django\n"
    Path("twin.py").write_text(imports + "it = Service('ledger')")
    Path("astray.py").write_text(
        imports + "it = Service('astray', database=django.Database('missing'))"
    )
    Path("router.py").write_text("class Router:\n def allow_migrate(*_, **__): return False")
    output = manage(line, 1, OVERRIDES=overrides)
    assert expected in output and "Traceback" not in output


@pytest.mark.slow
async def test_a_reload_and_a_stop_finish_the_running_handler(tidings_node: StartNode) -> None:
    node, hold, models = await tidings_node(), Path("hold"), Path("django_project/models.py")
    code = models.read_text()
    logs = "LOGGING_CONFIG = None; import logging; logging.basicConfig(stream=sys.stdout, level=1)"
    arguments = ["-m", "django_project", "runservices", "holder"]
    async with python(*arguments, OVERRIDES=f"DEBUG = True; {logs}") as process:
        await read_until(process, "django_project/models.py first seen")
        await until_ready(node)
        models.write_text("broken(")
        await read_until(process, "the old code keeps running")

        hold.touch()
        await node.publish(HELD)
        await read_until(process, "holding")
        models.write_text(code + "print('the new code', flush=True)")
        await read_until(process, "restarting once")
        hold.unlink()
        await read_until(process, "finished")
        await read_until(process, "the new code")

        hold.touch()
        await node.publish(HELD)
        await read_until(process, "holding")
        process.send_signal(signal.SIGTERM)
        await read_until(process, "stopping once")
        hold.unlink()
        rest, _ = await process.communicate()
        assert b"finished" in rest and b"holding" not in rest
        assert process.returncode == 0
    await node.wait_until_settled()


@pytest.mark.slow
def test_the_code_of_the_start_page_works_in_a_new_project(server: Server, tmp_path: Path) -> None:
    shutil.copytree(TEMPLATE, tmp_path, dirs_exist_ok=True)
    page = (ROOT / "docs/start/django.md").read_text()
    blocks = re.findall(r"```python\n# (.*?)\n(.*?)```", page, re.DOTALL)
    assert len(blocks) == page.count("```python")
    for name, code in blocks:
        if Path(name).exists():
            assert Path(name).read_text().replace("my-service", "shop") == code, name
        Path(name).write_text(code)
    database = {"DATABASE_HOST": "127.0.0.1", "DATABASE_PORT": server.port}
    run("manage.py", "makemigrations", "--check", code=0, **database)
    url = run("manage.py", "outboxurl", code=0, **database)
    assert url == f"postgresql://app@127.0.0.1:{server.port}/app\n"
    output = run("manage.py", "test", "--settings", "config.settings", code=0, **database)
    assert "Ran 3 tests" in output
    assert "3 passed" in run("-m", "pytest", "--ds", "config.settings", code=0, **database)
