"""The library's modules form layers, and its wire types match the node's."""

import ast
import runpy
from collections.abc import Iterator
from graphlib import TopologicalSorter
from pathlib import Path

ROOT = Path(__file__).parents[1]


def imports_of(path: Path) -> Iterator[Path]:
    """Includes the imports inside functions and under `TYPE_CHECKING`."""
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.ImportFrom) and node.level:
            base = path.parents[node.level - 1].joinpath(*(node.module or "").split("."))
            for alias in node.names:
                files = (base.with_suffix(".py"), base / f"{alias.name}.py", base / "__init__.py")
                yield next(file for file in files if file.exists())


def test_modules_have_no_import_cycles() -> None:
    package = ROOT / "src/tidings"
    graph = {path: set(imports_of(path)) for path in package.rglob("*.py")}
    assert package / "_run.py" in graph[package / "_attempts.py"]
    # This module loads the optional drivers, which implement its interface, on demand.
    graph[package / "_postgres/connection.py"] -= set(package.glob("_postgres/with_*.py"))
    TopologicalSorter(graph).prepare()


def test_the_wire_types_are_current() -> None:
    script = runpy.run_path(str(ROOT / "generate_wire.py"))
    assert script["TARGET"].read_text() == script["generate"](), "run `python generate_wire.py`"
