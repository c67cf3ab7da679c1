"""Makes the tables, the sentences and the chart that show the measured figures.

A page has each block between the lines `<!-- figures: NAME -->` and `<!-- end of figures -->`.
Every block names the commits of its figures.
"""

import math
import re
import statistics
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

PAGES = ("README.md", "docs/reference/comparison.md", "docs/operations/capacity.md")
CHART = "docs/images/speed.svg"
BLOCK = re.compile(r"(<!-- figures: (\w+) -->\n).*?(<!-- end of figures -->)", re.DOTALL)
SYNCED = "JetStream with sync"


class Measurement(NamedTuple):
    """The runs of one benchmark at one commit. A run has the rounds of each figure."""

    commit: str
    machine: str
    peers: dict[str, str]
    runs: list[dict[str, list[float]]]
    # What a reader must know about figures that benches/figures.py has not measured itself.
    remark: str = ""


Measurements = dict[str, Measurement]


class NotMeasured(Exception):
    """A benchmark has failed, or has not printed a figure that a page needs."""


def number(value: float) -> str:
    """Three significant digits, or two below 1. An unknown value is a dash."""
    if math.isnan(value):
        return "–"
    if value == 0:
        return "0"
    n_decimals = (1 if value < 1 else 2) - math.floor(math.log10(value))
    return f"{round(value, n_decimals):,.{max(n_decimals, 0)}f}"


def ratio(value: float) -> str:
    """The rounds differ too much for a third digit."""
    return f"{value:.1f}" if 1 <= value < 10 else number(float(f"{value:.2g}")).removesuffix(".0")


class Figure(NamedTuple):
    rounds: list[float]

    @property
    def median(self) -> float:
        return statistics.median(self.rounds or [math.nan])

    def __str__(self) -> str:
        if len(self.rounds) < 2:
            return number(self.median)
        return f"{number(self.median)} ({number(min(self.rounds))}–{number(max(self.rounds))})"

    def __truediv__(self, other: "Figure") -> float:
        return self.median / other.median


class Source:
    """Hands out the figures of one block, and remembers where they come from."""

    def __init__(self, measurements: Measurements, must_have: str = "") -> None:
        self.measurements = measurements
        self.must_have = must_have
        self.used: Measurements = {}

    def get(self, benchmark: str, name: str) -> Figure:
        measurement = self.used[benchmark] = self.measurements[benchmark]
        if benchmark == self.must_have and not all(name in run for run in measurement.runs):
            raise NotMeasured(f"it has not printed the figure `{name}`")
        return Figure([value for run in measurement.runs for value in run.get(name, [])])

    def commits(self) -> str:
        commits = list(dict.fromkeys(f"`{it.commit}`" for it in self.used.values()))
        return f"commit {commits[0]}" if len(commits) == 1 else f"the commits {listed(commits)}"

    def caption(self) -> str:
        used = self.used.values()
        machines = list(dict.fromkeys(it.machine for it in used))
        peers = list(dict.fromkeys(" ".join(peer) for it in used for peer in it.peers.items()))
        beside = f", with {listed(peers)}" if peers else ""
        remarks = dict.fromkeys(it.remark for it in used if it.remark)
        origin = f"Measured at {self.commits()} on {' or '.join(machines)}{beside}."
        return " ".join([origin, *remarks])

    def table(self, header: str, rows: list[list[object]]) -> str:
        rule = "|---|" + "--:|" * header.count("|")
        lines = ["| " + " | ".join(map(str, row)) + " |" for row in rows]
        return "\n".join([f"| {header} |", rule, *lines, "", f"*{self.caption()}*"])


def listed(words: list[str]) -> str:
    return " and ".join([", ".join(words[:-1]), words[-1]]) if len(words) > 1 else words[0]


def compared(label: str, ours: Figure, *peers: Figure) -> list[object]:
    return [label, ours, *(cell for peer in peers for cell in (peer, ratio(ours / peer)))]


def beside_jetstream(source: Source, n_nodes: int, row: str) -> list[Figure]:
    systems = ("tidings", "JetStream", SYNCED)
    return [source.get("jetstream", f"{n_nodes} nodes, {it}: {row}") for it in systems]


def jetstream(source: Source) -> str:
    labels = {
        "publish, events/s": "publish, events/s",
        "end to end, events/s": "end to end with two services, events/s",
        "p99 at 1,000/s, ms": "p99 from publish to handler at 1,000 events/s, ms",
    }
    rows = [
        compared(f"{nodes}: {label}", *beside_jetstream(source, n_nodes, row))
        for n_nodes, nodes in ((3, "three nodes"), (1, "one node"))
        for row, label in labels.items()
    ]
    return source.table(
        "load | tidings | JetStream | ratio | with `sync_interval: always` | ratio", rows
    )


def counters(source: Source) -> list[Figure]:
    names = ("tidings, counter", "JetStream, cache", "JetStream, read")
    return [source.get("counter", f"{name}: events/s") for name in names]


def counter(source: Source) -> str:
    ours, cached, reading = counters(source)
    rows: list[list[object]] = [
        ["tidings, a stateful service", ours, ""],
        ["JetStream, cache and compare-and-set", cached, ratio(ours / cached)],
        ["JetStream, read and compare-and-set", reading, ratio(ours / reading)],
    ]
    return source.table("counter | events/s | ratio of tidings", rows)


def beside_kafka(source: Source, benchmark: str, row: str) -> list[Figure]:
    peer = "Kafka Streams" if benchmark == "streams" else "Kafka"
    return [source.get(benchmark, f"{system}: {row}") for system in ("tidings", peer)]


def kafka(source: Source) -> str:
    labels = {
        "publish and two groups, events/s": "events/s",
        "memory of the three servers, MiB": "peak memory of the three servers, MiB",
    }
    rows = [compared(label, *beside_kafka(source, "kafka", row)) for row, label in labels.items()]
    synced = beside_kafka(source, "kafka_synced", "publish and two groups, events/s")
    rows.insert(1, compared("events/s, if Kafka has `log.flush.interval.messages=1`", *synced))
    return source.table("publish and two services | tidings | Kafka with `acks=all` | ratio", rows)


def streams(source: Source) -> str:
    labels = {
        "counter, events/s": "events/s",
        "p99 until a count is readable at 1,000/s, ms": "p99 until a count is readable at 1,000 events/s, ms",
        "pause after the kill of a server, ms": "pause after the kill of a server, ms",
    }
    rows = [compared(label, *beside_kafka(source, "streams", row)) for row, label in labels.items()]
    header = "a counter for 100,000 keys | tidings | Kafka Streams with exactly-once | ratio"
    return source.table(header, rows)


def library(source: Source, benchmark: str, peer: str, labels: dict[str, str]) -> str:
    rows = [
        compared(label, *(source.get(benchmark, f"{it}: {row}") for it in ("tidings", peer)))
        for row, label in labels.items()
    ]
    return source.table(f"events/s | tidings | {peer} | ratio", rows)


def python(source: Source) -> str:
    labels = {
        "1,000 keys: events/s": "a consumer in Python with 1,000 keys",
        "4 keys: events/s": "the same with 4 keys",
    }
    return library(source, "python", "JetStream", labels)


def typescript(source: Source) -> str:
    labels = {
        "send, 64 callers: events/s": "a counter per key in TypeScript: sends of 64 callers",
        "ask, 64 callers: events/s": "the same: requests with replies",
    }
    return library(source, "typescript", "Restate", labels)


def disk(source: Source) -> str:
    log = source.get("disk", "log per payload byte, orders").median
    archive = source.get("disk", "archive per payload byte, orders").median
    week_gb = 10_000 * 350 * archive * 7 * 86_400 / 1e9
    return (
        f"Our orders, published in batches, take {number(log)} bytes in the log for each byte of payload, "
        f"and {number(archive)} bytes once they are in [the archive](disk.md#compression).\n"
        f"So 10,000 orders a second, of 350 bytes each, fill about {ratio(week_gb)} GB on every node "
        f"within the default retention of seven days.\n\n*{source.caption()}*"
    )


def rates(source: Source) -> str:
    labels = {
        "publish, events/s": "publish only",
        "end to end, events/s": "publish and two services",
    }
    rows: list[list[object]] = [
        [label, *(source.get("jetstream", f"{n} nodes, tidings: {row}") for n in (1, 3))]
        for row, label in labels.items()
    ]
    ours = source.get("counter", "tidings, counter: events/s")
    rows.append(["a counter for each of 100,000 keys", "", ours])
    return source.table("events/s | one node | three nodes", rows)


def ceilings(source: Source) -> str:
    rows: list[list[object]] = []
    labels = ("publish only", "publish and one service", "publish and two services")
    for n_groups, label in enumerate(labels):
        leader = source.get("leader", f"{n_groups} groups: leader, µs per event")
        thread = source.get("leader", f"{n_groups} groups: PubSub thread, µs per event")
        rows.append([label, leader, thread, ratio(1e6 / thread.median)])
    header = (
        "load | leader of three, µs per event | its PubSub thread, µs | estimated ceiling, events/s"
    )
    return source.table(header, rows)


def marketplace(source: Source) -> str:
    labels = {1: "one program that is its own node", 3: "three nodes and two instances"}
    names = ("CPU for a checkout, ms", "checkouts/s")
    rows: list[list[object]] = [
        [label, *(source.get("marketplace", f"{n_nodes} nodes: {name}") for name in names)]
        for n_nodes, label in labels.items()
    ]
    return source.table("processes | CPU of all processes for a checkout, ms | checkouts/s", rows)


def keys(source: Source) -> str:
    rows: list[list[object]] = [
        [n_keys, source.get("keys", f"µs for an event among {n_keys} keys")]
        for n_keys in ("10,000", "1,000,000")
    ]
    return source.table("keys | CPU of the node, µs per event", rows)


def cells(source: Source) -> str:
    def get(layout: str, name: str) -> Figure:
        return source.get("cells", f"1,000,000 keys, {layout}: {name}")

    plain = "one plain node"
    layouts = [plain, "2 cells, NATS", "4 cells, NATS", "8 cells, NATS"]
    layouts += ["2 cells, NATS with three replicas", "2 cells, Kafka"]
    rows: list[list[object]] = [
        [
            layout,
            get(layout, "each node, µs"),
            get(layout, "broker, µs") if layout != plain else "",
            ratio(get(plain, "each node, µs") / get(layout, "each node, µs")),
        ]
        for layout in layouts
    ]
    header = (
        "processes | each node, µs/event | broker, µs/event | estimated capacity, against one node"
    )
    return source.table(header, rows)


def leads(source: Source) -> dict[str, float]:
    """The rates of three nodes, as multiples of JetStream with its default settings."""
    publish = beside_jetstream(source, 3, "publish, events/s")
    end_to_end = beside_jetstream(source, 3, "end to end, events/s")
    ours, *theirs = counters(source)
    return {
        "publish": publish[0] / publish[1],
        "end to end, two services": end_to_end[0] / end_to_end[1],
        "a counter for each key": min(ours / it for it in theirs),
    }


def difference(ours: float, theirs: float) -> str:
    return f"{abs(ours / theirs - 1):.0%} {'lower' if ours < theirs else 'higher'}"


def readme(source: Source) -> str:
    publish, end_to_end, counting = map(ratio, leads(source).values())
    our_p99, their_p99, _ = beside_jetstream(source, 3, "p99 at 1,000/s, ms")
    our_rate, kafka_rate = beside_kafka(source, "kafka", "publish and two groups, events/s")
    our_counts, streams_counts = beside_kafka(source, "streams", "counter, events/s")
    return (
        f"![On three nodes, tidings reaches {publish} times NATS JetStream's throughput when publishing, "
        f"{end_to_end} times end to end with two services, and {counting} times with a counter for each key]({CHART})\n\n"
        f"In [these comparisons](docs/reference/comparison.md), tidings syncs each event to disk, and the others do not. "
        f"On three nodes, its p99 latency is {difference(our_p99, their_p99)} than JetStream's. "
        f"Its throughput is {difference(our_rate, kafka_rate)} than Kafka's, "
        f"and {difference(our_counts, streams_counts)} than that of Kafka Streams. The figures are from {source.commits()}."
    )


def chart(source: Source) -> str:
    ratios = leads(source)
    unit = 520 / max(1, *ratios.values())
    bars = [
        f'<text x="20" y="{top + 15}">{label}</text>\n'
        f'<rect x="200" y="{top}" width="{unit * value:.0f}" height="10" rx="2" fill="#2563eb"/>\n'
        f'<rect x="200" y="{top + 11}" width="{unit:.0f}" height="10" rx="2" fill="#94a3b8"/>\n'
        f'<text x="{208 + unit * value:.0f}" y="{top + 10}" font-weight="bold">{ratio(value)}×</text>\n'
        for top, (label, value) in zip((35, 62, 89), ratios.items(), strict=True)
    ]
    commits = source.commits().replace("`", "")
    return f"""\
<svg xmlns="http://www.w3.org/2000/svg" width="800" height="140" viewBox="0 0 800 140" font-family="Helvetica, Arial, sans-serif" font-size="14" fill="#1f2937">
<title>Events per second of tidings, as a multiple of NATS JetStream</title>
<rect width="800" height="140" rx="10" fill="#f8fafc"/>
<text x="20" y="23" font-weight="bold">Events per second, relative to NATS JetStream</text>
<rect x="570" y="12" width="12" height="12" rx="2" fill="#2563eb"/>
<text x="588" y="23">tidings</text>
<rect x="660" y="12" width="12" height="12" rx="2" fill="#94a3b8"/>
<text x="678" y="23">JetStream = 1</text>
{"".join(bars)}\
<text x="20" y="130" font-size="12" fill="#475569">Three nodes and their clients on one machine; medians of three rounds at {commits}.</text>
</svg>
"""


BLOCKS: list[Callable[[Source], str]] = [readme, jetstream, counter, kafka, streams, python]
BLOCKS += [typescript, disk, rates, ceilings, marketplace, keys, cells]


def render_blocks(measurements: Measurements, must_have: str = "") -> dict[str, str]:
    """Raises `NotMeasured` if a run of the benchmark `must_have` lacks a figure."""
    return {block.__name__: block(Source(measurements, must_have)) for block in BLOCKS}


def render(root: Path, measurements: Measurements) -> dict[Path, str]:
    """The contents that the pages and the chart should have."""
    blocks = render_blocks(measurements)
    files = {
        root / page: BLOCK.sub(
            lambda it: f"{it[1]}\n{blocks.pop(it[2])}\n\n{it[3]}", (root / page).read_text()
        )
        for page in PAGES
    }
    assert not blocks, f"no page has the blocks {list(blocks)}"
    return files | {root / CHART: chart(Source(measurements))}
