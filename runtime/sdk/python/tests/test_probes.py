"""An instance's probes and metrics. Prometheus's `promtool` validates the metrics."""

import asyncio
import json
import re
import socket
import subprocess
import time
from contextlib import closing
from http.client import HTTPConnection

import pytest
from fake_leases import leasing_to, problem
from support import ONCE, Job, operate, until

import tidings
from tidings import _probes
from tidings.testing import StartNode

NO_NODE = "http://127.0.0.1:1"


class Prober:
    """Its requests block the event loop, so another thread must answer them."""

    def __init__(self, caplog: pytest.LogCaptureFixture) -> None:
        self._caplog = caplog

    def get(self, path: str) -> tuple[int, str]:
        [address] = re.findall(r"metrics on (127\.0\.0\.1:\d+)", self._caplog.text)
        with closing(HTTPConnection(address, timeout=60)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode().strip()

    async def until(self, path: str, text: str) -> None:
        await until(lambda: text in self.get(path)[1], pause=0.05)


@pytest.fixture
def prober(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> Prober:
    caplog.set_level("INFO", "tidings")
    monkeypatch.setenv("TIDINGS_HTTP__PORT", "0")
    # A busy machine must not look like a blocked event loop.
    monkeypatch.setattr(_probes, "_BLOCKED_AFTER", 600)
    return Prober(caplog)


def worker(name: str = "worker", timeout: float = 600) -> tidings.Service:
    service = tidings.Service(name, retry=ONCE, timeout=timeout)

    @service.on
    async def work(job: Job) -> None:
        if job.action == "fail":
            raise ValueError
        if job.action == "wait":
            raise tidings.RetryIn(600)

    return service


async def test_probes_follow_an_instance_through_an_outage_and_a_drain(
    prober: Prober, tidings_node: StartNode
) -> None:
    service, starts, while_stopping = worker(), [], []

    @service.task
    async def crash_once() -> None:
        starts.append(True)
        if len(starts) == 1:
            raise ValueError
        try:
            await asyncio.Event().wait()
        finally:
            while_stopping.extend([prober.get("/livez"), prober.get("/readyz")])

    # The test node's own instance opens no port.
    node = await tidings_node(worker("other"))
    await node.stop_services()
    async with tidings.Instance(service, server=node.url) as instance:
        await instance.wait_until_ready(60)
        assert prober.get("/readyz") == (200, "ready")
        assert prober.get("/other")[0] == 404
        for action in ("wait", "fail", "first", "second"):
            await node.publish(Job(key=action, action=action))
        await prober.until("/metrics", 'attempts_total{result="success",service="worker"} 2')
        await prober.until("/metrics", 'attempts_total{result="failure",service="worker"} 1')
        await prober.until("/metrics", 'tidings_child_restarts_total{service="worker"} 1')
        await prober.until("/metrics", "\ntidings_instance_has_leader 1")
        metrics = prober.get("/metrics")[1] + "\n"
        subprocess.run(["promtool", "check", "metrics"], input=metrics, text=True, check=True)

        await node.close()
        await prober.until("/metrics", "\ntidings_instance_has_leader 0")
        status, body = prober.get("/readyz?verbose")
        assert (status, json.loads(body)["checks"][0]["is_degraded"]) == (200, True)
    assert while_stopping == [(200, "live"), (503, "intake: the instance is stopping")]
    with pytest.raises(ConnectionError):
        prober.get("/livez")


async def test_the_first_failed_subscription_degrades_the_instance(
    prober: Prober, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tidings._subscription._SILENCE_MAX", 600)
    async with leasing_to(worker()) as leases:
        # An earlier rejection must not make a later outage fail the probe.
        for status, readiness in [(403, 503), (503, 200)]:
            leases.faults["lease"] = problem(status)
            leases.node.calls.clear()
            await leases.node.sockets[-1].close()
            # The second request shows that the instance has read the response to the first.
            await until(lambda: sum(it.path.endswith("/lease") for it in leases.node.calls) >= 2)
            assert "\ntidings_instance_has_leader 0" in prober.get("/metrics")[1]
            assert prober.get("/readyz")[0] == readiness
            leases.faults.clear()
            await prober.until("/metrics", "\ntidings_instance_has_leader 1")


async def test_a_revoked_instance_is_not_ready(prober: Prober, tidings_node: StartNode) -> None:
    node = await tidings_node(worker("other"))
    request = {"name": "worker", "consume": {"worker": ["jobs"]}, "publish": []}
    secret = (await operate(node, "POST", "/v1/credentials", request))["secret"]
    async with tidings.Instance(worker(), server=node.url, token=secret) as instance:
        await instance.wait_until_ready(60)
        await operate(node, "DELETE", "/v1/credentials/worker")
        await prober.until("/readyz", "services: worker")


async def test_a_blocked_event_loop_fails_both_probes_until_it_runs_again(
    prober: Prober, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tidings._attempts.HEARTBEAT", 0.1)
    for name in ("_BLOCKED_AFTER", "_HUNG_AFTER"):
        monkeypatch.setattr(_probes, name, 0.1)
    async with tidings.Instance(worker(timeout=0.1), server=NO_NODE):
        time.sleep(0.31)
        assert prober.get("/livez")[0] == 503
        assert re.match("services: worker.*threads: .* blocked", prober.get("/readyz")[1])
        await prober.until("/livez", "live")


async def test_a_taken_or_invalid_port_is_rejected() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        instance = tidings.Instance(worker(), server=NO_NODE, http_port=taken.getsockname()[1])
        with pytest.raises(tidings.ServiceError, match="its own TIDINGS_HTTP__PORT"):
            await instance.__aenter__()
    with pytest.raises(ValueError, match="65535"):
        tidings.Instance(worker(), http_port=70_000)
