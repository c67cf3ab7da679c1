"""Checks the types of the examples in the book's concepts and recipes, and runs them."""

import re
from pathlib import Path

import pytest
from support import python

DOCS = Path(__file__).parents[4] / "docs"

# test_postgres.py runs the examples of these pages, with the tables that they need.
NEED_POSTGRES = {"inbox"}


def files_of(page: Path) -> dict[str, str]:
    """Joins the blocks of a page. Each line keeps its number, so errors point into the page."""
    text = page.read_text()
    files: dict[str, str] = {}
    name = f"{page.parent.name}_{page.stem.replace('-', '_')}.py"
    for block in re.finditer(r"^```python\n((?:# (\w+\.py)\n)?.*?)^```", text, re.S | re.M):
        name = block[2] or name
        code = files.get(name, "")
        files[name] = code + "\n" * (text.count("\n", 0, block.start(1)) - code.count("\n"))
        files[name] += block[1]
    return files


@pytest.fixture
def runnable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Writes all examples into the working directory, and returns those that need no database."""
    monkeypatch.chdir(tmp_path)
    names = []
    pages = [*DOCS.glob("concepts/*.md"), *DOCS.glob("recipes/*.md"), DOCS / "start/kafka.md"]
    for page in sorted(pages):
        for name, code in files_of(page).items():
            assert not Path(name).exists(), f"{page} and another page both have a file {name}"
            Path(name).write_text(code)
            if page.stem not in NEED_POSTGRES:
                names.append(name)
    assert names
    return names


async def succeeds(*command: str) -> None:
    async with python("-m", *command) as program:
        output, _ = await program.communicate()
    assert program.returncode == 0, output.decode()


async def test_the_examples_have_correct_types(runnable: list[str]) -> None:
    # The check of the library has filled this cache with the same dependencies.
    cache = Path(__file__).parents[1] / ".mypy_cache"
    await succeeds("mypy", "--strict", f"--cache-dir={cache}", ".")


async def test_the_examples_run_and_their_tests_pass(runnable: list[str]) -> None:
    await succeeds("pytest", "--quiet", "--asyncio-mode=auto", *runnable)
