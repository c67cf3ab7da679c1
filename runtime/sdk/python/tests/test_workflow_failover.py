"""Workflows on three real nodes, one of which dies."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from fake_key import Start

import tidings
from tidings._subscription import Subscription
from tidings._wire import Receipt

N_RUNS = 40
N_ROUNDS = 8


@dataclass
class Cluster:
    directory: Path

    def command(self, *arguments: str) -> Any:
        binary = shutil.which(os.getenv("TIDINGS_BIN") or "tidings")
        assert binary
        env = {name: value for name, value in os.environ.items() if not name.startswith("TIDINGS_")}
        command = [binary, *arguments, "--dir", str(self.directory), "--output", "json"]
        output = subprocess.check_output(command, cwd=self.directory.parent, env=env, timeout=120)
        return json.loads(output or "null")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path / "cluster")
    try:
        cluster.command("up", "--nodes", "3", "--port", "0")
        yield cluster
    finally:
        cluster.command("down")


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_a_last_step_is_not_called_again_when_its_node_dies(
    role: str, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes = sorted(cluster.command("ps"), key=lambda node: node["role"] != role)
    host, urls = nodes[0], [node["url"] for node in nodes]
    service, calls = tidings.Service("shop", workers=N_RUNS), Counter[str]()
    report, unanswered = Subscription.report, list[str]()

    async def watched_report(self: Subscription, body: bytes, is_lazy: bool = False) -> Receipt:
        node = self._node
        try:
            return await report(self, body, is_lazy)
        except tidings.Unavailable:
            unanswered.extend([node] * body.count(b'"last_step"'))
            raise

    def charge(key: str) -> str:
        calls[key] += 1
        if calls.total() == N_RUNS * N_ROUNDS // 2:
            os.kill(host["pid"], signal.SIGKILL)
        return key

    @service.workflow
    async def order(start: Start, wf: tidings.Workflow) -> list[str]:
        keys = []
        for n in range(N_ROUNDS):
            keys.append(await wf.step(f"charge {n}", charge))
            await wf.sleep(f"pause {n}", 0.001)
        return keys

    monkeypatch.setattr("random.choice", lambda urls: urls[0])
    monkeypatch.setattr(Subscription, "report", watched_report)
    async with (
        tidings.Instance(service, server=urls) as instance,
        tidings.AsyncClient(server=urls[1:], timeout=120) as client,
    ):
        await instance.wait_until_ready(60)
        starts = [client.start_workflow(service, Start(key=str(n))) for n in range(N_RUNS)]
        results = [await run.result() for run in await asyncio.gather(*starts)]
    assert host["url"] in unanswered
    assert len(calls) == N_RUNS * N_ROUNDS
    assert calls == Counter(key for keys in results for key in keys)
