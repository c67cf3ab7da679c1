#!/usr/bin/env python3
"""Measures the figures that the README and the book quote, and writes them into these pages.

It runs the benchmarks of this folder, keeps each round in figures.json, and skips what it has
measured at this commit. benches/README.md says what it needs.
"""

import argparse
import json
import os
import platform
import re
import subprocess
import sys
from collections import defaultdict
from importlib import metadata
from pathlib import Path
from typing import NamedTuple

from figure_pages import Measurement, Measurements, NotMeasured, render, render_blocks
from targets import find_misses

ROOT = Path(__file__).resolve().parents[1]
DATA = ROOT / "benches/figures.json"
RESTATE = "target/peers/node_modules"
PROGRAMS = ("tidings", "jetstream", "marketplace")
# A change of other files changes no figure.
CODE = ["Cargo.toml", "Cargo.lock", "runtime", "cluster-config", "services", "benches"]
CODE += [":!*.md", ":!benches/figure*", ":!benches/targets.py"]
BUILD = """cargo build --locked --release --message-format=json-render-diagnostics
    --package tidings-cli --package tidings-benches --package tidings-marketplace
    --features tidings-cli/nats,tidings-cli/kafka,tidings-benches/nats
    --bin tidings --bin marketplace --bench jetstream"""
# The share of the CPU time that the host of a virtual machine may give to other guests during a run.
STOLEN_SHARE_MAX = 0.1


class Benchmark(NamedTuple):
    """A command that prints `figure NAME = VALUE` for each figure of each round."""

    command: str
    # Further arguments for the smallest run.
    quick: str = ""
    peers: tuple[str, ...] = ()
    n_runs: int = 3


COSTS = "{python} benches/costs.py --build {tidings} {jetstream} --rounds 1 --only"
BENCHMARKS = {
    # These two have three rounds in each run.
    "jetstream": Benchmark("{jetstream} compare", peers=("NATS",), n_runs=1),
    "counter": Benchmark("{jetstream} counter", peers=("NATS",), n_runs=1),
    # The rounds of these three share one warm-up of the JVMs.
    "kafka": Benchmark(
        "{python} benches/peers/kafka.py {tidings} --only groups",
        quick="--seconds 1 --warm-up 0",
        peers=("Apache Kafka",),
        n_runs=1,
    ),
    "kafka_synced": Benchmark(
        "{python} benches/peers/kafka.py {tidings} --only groups --sync",
        quick="--seconds 1 --warm-up 0",
        peers=("Apache Kafka",),
        n_runs=1,
    ),
    # On two cores, Kafka Streams can still get faster after the usual 100 s.
    "streams": Benchmark(
        "{python} benches/peers/kafka.py {tidings} --only counter --warm-up 360",
        quick="--seconds 1 --warm-up 0",
        peers=("Apache Kafka",),
        n_runs=1,
    ),
    "python": Benchmark(
        "{python} benches/peers/compare.py {tidings} --rounds 1 --only consumer",
        quick="--backlog 1000",
        peers=("NATS", "nats-py"),
    ),
    "typescript": Benchmark(
        f"{{python}} benches/peers/compare.py {{tidings}} --rounds 1 --only counter --restate {RESTATE}",
        quick="--seconds 0.3",
        peers=("Restate",),
    ),
    "disk": Benchmark(f"{COSTS} disk"),
    "leader": Benchmark(f"{COSTS} leader"),
    "keys": Benchmark(f"{COSTS} keys"),
    "marketplace": Benchmark(
        "{python} services/marketplace/driver/measure.py --build {tidings} {marketplace} --rounds 1",
        quick="--checkouts 200",
    ),
    "cells": Benchmark(
        "{python} benches/cells.py {tidings} --keys 1000000"
        " --only cpu --only replicas --only kafka --only busiest",
        quick="--events 5000",
        peers=("NATS", "Apache Kafka"),
    ),
}


class CpuTicks(NamedTuple):
    """The time of all cores since the start of the machine."""

    total: int
    stolen: int


def read_cpu_ticks() -> CpuTicks:
    # The columns after the eighth, which is the stolen time, repeat parts of the first two.
    ticks = [int(it) for it in Path("/proc/stat").read_text().split()[1:9]]
    return CpuTicks(total=sum(ticks), stolen=ticks[-1])


def output_of(*command: str) -> str:
    return subprocess.check_output(command, cwd=ROOT, text=True).strip()


def version_of(peer: str) -> str:
    match peer:
        case "NATS":
            return output_of("nats-server", "--version").rpartition("v")[2]
        case "Apache Kafka":
            pom = (ROOT / "tests/kafka/kafka.xml").read_text()
            return str(re.findall(r"<kafka\.version>(.+?)<", pom)[0])
        case "Restate":
            package = ROOT / RESTATE / "@restatedev/restate-server/package.json"
            return str(json.loads(package.read_text())["version"])
        case _:
            return metadata.version(peer)


def describe_machine() -> str:
    memory_gib = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    n_cores = len(os.sched_getaffinity(0))
    # Two machines with as many cores can differ fivefold. Not every architecture names its model.
    model = re.search(r"^model name\s*: (.+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return f"{n_cores} cores ({model[1] if model else platform.machine()}) and {memory_gib:.0f} GiB"


def commit_of_code() -> str:
    """The last commit that has changed the code, so a commit of the pages starts no measurement."""
    if changed := output_of("git", "status", "--porcelain", "--", *CODE):
        sys.exit(f"a figure must belong to a commit; commit these changes first:\n{changed}")
    return output_of("git", "log", "-1", "--format=%h", "--abbrev=8", "--", *CODE)


def build() -> dict[str, str]:
    messages = map(json.loads, output_of(*BUILD.split()).splitlines())
    return {it["target"]["name"]: it["executable"] for it in messages if it.get("executable")}


def run(name: str, programs: dict[str, str], is_quick: bool) -> dict[str, list[float]]:
    """Runs a benchmark once, and returns its rounds if the pages have all that they need."""
    benchmark = BENCHMARKS[name]
    words = f"{benchmark.command} {benchmark.quick if is_quick else ''}".split()
    command = [word.format(python=sys.executable, **programs) for word in words]
    print(f"\n== {' '.join(command)}", flush=True)
    # The run must not pay for the writes that the last one has left to the kernel.
    os.sync()
    rounds = defaultdict(list)
    before = read_cpu_ticks()
    with subprocess.Popen(command, cwd=ROOT, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr
        for line in process.stderr:
            print(line, end="", file=sys.stderr, flush=True)
            if figure := re.fullmatch(r"figure (.+) = (\S+)\n", line):
                rounds[figure[1]].append(float(f"{float(figure[2]):.5g}"))
    # A missed target has its own exit code, and is a result like any other.
    if process.returncode not in (0, 3):
        raise NotMeasured(f"it has ended with the code {process.returncode}")
    after = read_cpu_ticks()
    stolen_share = (after.stolen - before.stolen) / (after.total - before.total)
    print(f"the host has taken {stolen_share:.0%} of the CPU time", flush=True)
    if stolen_share > STOLEN_SHARE_MAX and not is_quick:
        raise NotMeasured(f"the host has taken {stolen_share:.0%} of the CPU time; try again later")
    return rounds


def measure(
    name: str, measurements: Measurements, programs: dict[str, str], options: argparse.Namespace
) -> None:
    """Adds the runs that are missing at this commit on this machine, and drops all others."""
    benchmark = BENCHMARKS[name]
    peers = {peer: version_of(peer) for peer in benchmark.peers}
    new = Measurement(options.commit, describe_machine(), peers, runs=[])
    old = measurements[name]
    if old._replace(runs=[]) == new and not options.afresh:
        new = old
    while len(new.runs) < (1 if options.quick else benchmark.n_runs):
        new = new._replace(runs=[*new.runs, run(name, programs, options.quick)])
        render_blocks(measurements | {name: new}, must_have=name)
        measurements[name] = new
        if not options.quick:
            save(measurements)


def load() -> Measurements:
    return {name: Measurement(**it) for name, it in json.loads(DATA.read_text()).items()}


def save(measurements: Measurements) -> None:
    data = {name: it._asdict() for name, it in measurements.items()}
    text = json.dumps(data, indent=2, ensure_ascii=False)
    # The rounds of a figure stand in one line.
    text = re.sub(r"\[[-\d.e+,\s]+\]", lambda rounds: json.dumps(json.loads(rounds[0])), text)
    DATA.write_text(text + "\n")
    for path, page in render(ROOT, measurements).items():
        path.write_text(page)


def check(measurements: Measurements) -> None:
    pages = render(ROOT, measurements)
    if stale := [str(it.relative_to(ROOT)) for it, page in pages.items() if it.read_text() != page]:
        sys.exit(f"{', '.join(stale)}: not as in {DATA.name}; run benches/figures.py --write")
    commits = sorted({it.commit for it in measurements.values()})
    print(f"the pages have the figures of {', '.join(commits)}")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--check", action="store_true", help="fail unless pages and data agree")
    mode.add_argument("--write", action="store_true", help="write the pages from the data")
    mode.add_argument("--quick", action="store_true", help="try the benchmarks, and keep nothing")
    mode.add_argument(
        "--targets", nargs="?", const="", metavar="TEST", help="check the targets in targets.py"
    )
    parser.add_argument("--only", nargs="+", choices=BENCHMARKS, default=list(BENCHMARKS))
    parser.add_argument("--afresh", action="store_true", help="also repeat the runs of this commit")
    parser.add_argument(
        "--built", type=Path, help=f"a folder with release builds of this commit: {PROGRAMS}"
    )
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    measurements = load()
    if options.targets is not None:
        sys.exit("\n".join(find_misses(ROOT, options.targets)) or None)
    if options.check:
        return check(measurements)
    if options.write:
        return save(measurements)

    options.commit = "none" if options.quick else commit_of_code()
    if options.built:
        programs = {it: str(options.built.resolve() / it) for it in PROGRAMS}
    else:
        programs = build()
    failures = []
    for name in options.only:
        try:
            measure(name, measurements, programs, options)
        except (NotMeasured, OSError, metadata.PackageNotFoundError) as error:
            failures.append(f"{name} is not measured: {error}")
    if options.quick:
        print(*(it for it in render_blocks(measurements).values() if "`none`" in it), sep="\n\n")
    else:
        check(measurements)
    if failures:
        sys.exit("\n".join(failures))


if __name__ == "__main__":
    main()
