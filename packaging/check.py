#!/usr/bin/env python3
"""Installs the packages as a new user would, without Rust on the PATH, and prints times and sizes.

It fails if a step fails, if the packed binary exceeds 35 MB, or if the demo needs over a minute.
"""

import argparse
import json
import math
import os
import shutil
import socket
import subprocess
import sys
import time
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

PACKED_BINARY_MB_MAX = 35
DEMO_SECONDS_MAX = 60

exceeded: list[str] = []


class User:
    """An empty folder, empty caches, and a PATH with the programs that are installed in `tools`."""

    def __init__(self, folder: Path, timeout: float = 300) -> None:
        self.folder = folder
        self.timeout = timeout
        (folder / "tools").mkdir(parents=True)
        paths = [it for it in os.get_exec_path() if not has_any(it, "cargo", "rustc", "tidings")]
        # The languages may share their folder with a program that must be hidden.
        for program in ["python3", "node", "npm"]:
            found = shutil.which(program) or sys.exit(f"{program} is not on the PATH")
            (folder / "tools" / program).symlink_to(Path(found).resolve())
        inherited = ("TIDINGS_", "NODE_PATH", "PYTHON")
        self.env = {name: it for name, it in os.environ.items() if not name.startswith(inherited)}
        self.env["PATH"] = os.pathsep.join([f"{folder}/tools/bin", f"{folder}/tools", *paths])
        self.env |= {"PIP_CACHE_DIR": f"{folder}/pip", "npm_config_cache": f"{folder}/npm"}

    def shell(self, line: str, *args: Path) -> str:
        command = ["sh", "-c", line, "sh", *map(str, args)]
        ended = subprocess.run(
            command,
            cwd=self.folder,
            env=self.env,
            capture_output=True,
            text=True,
            timeout=self.timeout,
        )
        if ended.returncode != 0:
            sys.exit(f"`{line}` has failed:\n{ended.stdout}{ended.stderr}")
        return ended.stdout

    def wait_for_event(self, topic: str, flags: str = "") -> None:
        deadline = time.monotonic() + 60
        while not self.shell(
            f"tidings tail {topic} --from start --no-follow -o jsonl {flags} || :"
        ):
            if time.monotonic() > deadline:
                sys.exit(f"the topic {topic} has no event after a minute")
            time.sleep(0.1)

    def run_demo(self) -> None:
        """Runs the demo until one of its services has handled a sign-up."""
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        command = ["tidings", "demo", "--nodes=1", "--quiet", "--output=none"]
        command += [f"--port={port}", "--data=demo"]
        with subprocess.Popen(command, cwd=self.folder, env=self.env) as demo:
            try:
                self.wait_for_event("mail", f"--server http://127.0.0.1:{port}")
            finally:
                demo.terminate()

    def follow_readme(self, language: str) -> None:
        """Tests and runs the new project `billing`."""
        with timed(f"from `tidings new --lang {language}` to a passing test"):
            lines = (self.folder / "billing/README.md").read_text().splitlines()
            commands = [line for line in lines if line.startswith("    ")]
            self.shell(f"cd billing && {commands[0]}")
        try:
            with timed("from `tidings up` to an event of that service"):
                self.shell("tidings up --port 0 --project billing/tidings.project.toml")
                orders = [line for line in commands if "cents" in line]
                self.shell(orders[0])
                self.wait_for_event("totals")
        finally:
            self.shell("tidings down --wipe")


def has_any(folder: str, *programs: str) -> bool:
    return any(shutil.which(program, path=folder) for program in programs)


def report(what: str, value: float, unit: str, limit: float = math.inf) -> None:
    print(f"{value:6.1f} {unit:2}  {what}", flush=True)
    if value > limit:
        exceeded.append(f"{what}: {value:.1f} {unit} exceeds {limit} {unit}")


@contextmanager
def timed(what: str, limit: float = math.inf) -> Iterator[None]:
    began = time.monotonic()
    yield
    report(what, time.monotonic() - began, "s", limit)


def check(packages: Path, folder: Path) -> None:
    # Older packages may lie in the same folder. The list ends with the three that have the binary.
    names = (packages / "SHA256SUMS").read_text().split()[1::2]
    wheel, archive, npm = (packages / name for name in names[-3:])
    for package in [wheel, archive, npm]:
        report(package.name, package.stat().st_size / 1e6, "MB")
    with zipfile.ZipFile(wheel) as files:
        binary = next(it for it in files.infolist() if it.filename.endswith("/scripts/tidings"))
    report("the packed binary", binary.compress_size / 1e6, "MB", PACKED_BINARY_MB_MAX)

    user = User(folder / "wheel")
    user.shell("python3 -m venv pipx && pipx/bin/pip install pipx")
    with timed("from the wheel to a running demo", DEMO_SECONDS_MAX):
        user.shell('PIPX_HOME=pipx/home PIPX_BIN_DIR=tools/bin pipx/bin/pipx install "$1"', wheel)
        user.run_demo()
    user.shell("tidings new billing --lang python && test -d billing/vendor")
    user.follow_readme("python")
    user.shell("ls billing/.venv/lib/*/site-packages/tidings-*/licenses/LICENSE-MIT")

    user = User(folder / "npm")
    with timed("from the npm package to a running demo", DEMO_SECONDS_MAX):
        user.shell('npm install --global --prefix tools "$1"', npm)
        user.run_demo()
    user.shell("tidings new billing --lang typescript && test -d billing/vendor")
    user.follow_readme("typescript")
    user.shell("ls billing/node_modules/tidings/LICENSE-MIT")

    user = User(folder / "archive")
    with timed("from the archive to a running demo", DEMO_SECONDS_MAX):
        user.shell('tar -xzf "$1" -C tools --strip-components=1', archive)
        user.run_demo()
    report("the unpacked binary", (user.folder / "tools/bin/tidings").stat().st_size / 1e6, "MB")
    bill = json.loads((user.folder / "tools/share/tidings/tidings.cdx.json").read_text())
    crates = {component["name"] for component in bill["components"]}
    if missing := {"ractor", "raft", "rdkafka", "object_store"} - crates:
        sys.exit(f"the bill of materials lacks {sorted(missing)}")
    user.shell("tidings new billing --lang rust && test -d billing/vendor")
    user.shell("ls billing/Cargo.lock billing/vendor/runtime/sdk/tidings/LICENSE-MIT")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("source", type=Path, help="the folder of the packages, or a binary to pack")
    parser.add_argument("--rust", action="store_true", help="also compile a new service in Rust")
    args = parser.parse_args()
    with TemporaryDirectory() as temporary:
        folder, packages = Path(temporary), args.source.resolve()
        if packages.is_file():
            script = str(Path(__file__).with_name("build.py"))
            build = [script, f"--binary={packages}", f"--out={folder}"]
            subprocess.run([sys.executable, *build], check=True, stdout=subprocess.DEVNULL)
            packages = folder
        check(packages, folder)
        if args.rust:
            with timed("from `tidings new --lang rust` to a passing test"):
                subprocess.run(["cargo", "test", "-q"], cwd=folder / "archive/billing", check=True)
    sys.exit("\n".join(exceeded) or None)


if __name__ == "__main__":
    main()
