"""`.ci/lint` must find mistakes in new files. Each test plants some in a checkout without history."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
UI = "runtime/operate/gateway/ui"
COPIED = f""".ci/lint .ci/check-dashboard .gitignore .prettierrc.json .shellcheckrc
    eslint.config.mjs mypy.ini ruff.toml runtime/sdk/typescript/tsconfig.json
    runtime/sdk/typescript/tsconfig.build.json {UI}/tsconfig.json""".split()
OPENAPI = {"openapi": "3.1.0", "info": {"title": "Empty", "version": "1"}, "paths": {}}


@pytest.fixture
def lint(tmp_path):
    for name in COPIED:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "node_modules").symlink_to(ROOT / "node_modules")
    (tmp_path / UI / "../openapi.json").write_text(json.dumps(OPENAPI))
    subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, check=True)
    # The copies are not under test.
    (tmp_path / ".git/info").mkdir(exist_ok=True)
    (tmp_path / ".git/info/exclude").write_text("\n".join(f"/{name}" for name in COPIED))

    def run(language, files, exceptions=""):
        """Adds the files. Returns the checks that fail, and the output."""
        for name, text in {**files, ".ci/lint-exceptions.toml": exceptions}.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text + "\n")
        env = {**os.environ, "CARGO_TARGET_DIR": str(tmp_path / "target")}
        command = [tmp_path / ".ci/lint", language]
        result = subprocess.run(command, env=env, capture_output=True, text=True)
        output = result.stdout + result.stderr
        failed = result.stderr.partition("These checks failed: ")[2].replace(",", "").split()
        assert (result.returncode != 0) == bool(failed), output
        return failed, output

    return run


def test_python(lint):
    untyped = "def double(n):\n    return 2 * n"
    allowed = {
        "tests/new/helper.py": untyped,
        "new/test_double.py": untyped,
        "target/ignored.py": "import os",
        "old/legacy.py": untyped,
        "old/user.py": "import legacy\n\nprint(legacy)",
    }
    exceptions = 'mypy = ["old/legacy.py"]'
    assert lint("python", allowed, exceptions)[0] == []

    planted = {
        "new/unused.py": "import os",
        "new/layout.py": "n  = 1",
        "old/untyped.py": untyped,
        "new/script": '#!/usr/bin/env python3\nimport os\n\nn: int = "one"',
        "tests/new/test_unused.py": "import os",
    }
    exceptions += '\ntyped-tests = ["tests/new/helper.py"]'
    failed, output = lint("python", planted, exceptions)
    assert failed == ["ruff", "ruff-format", "mypy"]
    for place in [*planted, "new/script:2", "new/script:4", "tests/new/helper.py"]:
        assert place in output


def test_typescript(lint):
    untyped = "export const double = (n) => 2 * n;"
    allowed = {
        "tests/new/helper.mts": untyped,
        "new/double.test.mts": untyped,
        "old/legacy.mts": untyped,
        "old/user.mts": 'export { double } from "./legacy.mts";',
    }
    exceptions = 'tsc = ["old/legacy.mts"]'
    assert lint("typescript", allowed, exceptions)[0] == []

    planted = {
        "new/any.mts": "export const n: any = 1;",
        "new/layout.mts": "export const n  = 1;",
        "new/wrong.ts": 'export const n: number = "one";',
        "old/untyped.mjs": untyped,
        "tests/new/unused.test.mts": "const n = 1;",
    }
    exceptions += '\ntyped-tests = ["tests/new/helper.mts"]'
    failed, output = lint("typescript", planted, exceptions)
    assert failed == ["eslint", "prettier", "tsc"]
    for path in [*planted, "tests/new/helper.mts"]:
        assert path in output


def test_dashboard(lint):
    nullable = 'document.querySelector("main").remove();'
    exceptions = f'tsc = ["{UI}/legacy.js"]'
    assert lint("dashboard", {f"{UI}/legacy.js": nullable}, exceptions)[0] == []

    planted = {f"{UI}/new/null.js": nullable, f"{UI}/new/debug.js": "debugger;"}
    failed, output = lint("dashboard", planted, exceptions)
    assert failed == ["eslint", "tsc"]
    for path in planted:
        assert path in output

    # An excluded file still gets the looser check.
    failed, _ = lint("dashboard", {f"{UI}/legacy.js": "document.missing();"}, exceptions)
    assert "check-dashboard" in failed


def test_shell(lint):
    unquoted = "#!/bin/sh\nls $1"
    exceptions = 'shellcheck = ["old/legacy.sh"]'
    assert lint("shell", {"old/legacy.sh": unquoted}, exceptions)[0] == []

    planted = {"old/new.sh": unquoted, "new folder/script": "#!/usr/bin/env bash\nls $1"}
    failed, output = lint("shell", planted, exceptions)
    assert failed == ["shellcheck"]
    for path in planted:
        assert path in output


RUST_MISTAKES = {
    "lint": "pub fn is_blank(text: &str) -> bool {\n    text.len() == 0\n}",
    "type": 'pub const N: u8 = "one";',
    "no crate": "fn main() {}",
}


@pytest.mark.parametrize(
    ("path", "mistake"),
    [
        ("src/optional/mod.rs", "lint"),
        ("src/optional/mod.rs", "type"),
        ("src/fallback/mod.rs", "lint"),
        ("tests/new/main.rs", "lint"),
        ("tests/new/main.rs", "type"),
        ("outside/main.rs", "no crate"),
    ],
)
def test_rust(lint, path, mistake):
    manifest = '[package]\nname = "a"\nedition = "2024"\n[workspace]\n[features]\nextra = []'
    crate = {
        "Cargo.toml": manifest,
        "Cargo.lock": 'version = 4\n[[package]]\nname = "a"\nversion = "0.0.0"',
        "src/lib.rs": '#[cfg(not(feature = "extra"))]\npub mod fallback;\n'
        '#[cfg(feature = "extra")]\npub mod optional;',
        "src/fallback/mod.rs": "//! Empty.",
        "src/optional/mod.rs": "//! Empty.",
    }
    assert lint("rust", crate)[0] == []
    failed, output = lint("rust", {path: RUST_MISTAKES[mistake]})
    assert failed == ["clippy"]
    assert f"{path}:" in output


def test_an_exception_for_a_missing_file_fails(lint):
    failed, output = lint("shell", {}, 'ruff = ["gone.py"]')
    assert failed == ["exceptions"]
    assert "gone.py: no such file" in output
