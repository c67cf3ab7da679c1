"""Follows docs/operations/kubernetes.md with the pods of the Helm charts."""

import asyncio
import json
import secrets
from collections.abc import Iterator
from pathlib import Path

import pytest
from container_tools import RELAXED, TIDINGS, TOKEN, has_handled, run, running, sign_up, wait_until
from kubelet import GATEWAY, NAMESPACE, Kubelet, Pod, render

import tidings

HOST_NAMES = [f"tidings.{NAMESPACE}", f"tidings-http.{NAMESPACE}"]
S3 = {
    "AWS_ENDPOINT_URL": f"http://{GATEWAY}:8333",
    "AWS_ALLOW_HTTP": "true",
    "AWS_ACCESS_KEY_ID": "test",
    "AWS_SECRET_ACCESS_KEY": "secret",
}
BACKUPS = "backup.keySecret=tidings-backup-key,backup.envFrom[0].secretRef.name=tidings-s3"


class Cluster:
    """The release `tidings` of the chart for nodes."""

    def __init__(self, folder: Path) -> None:
        self.kubelet = Kubelet(folder)
        self.pods: dict[int, Pod] = {}
        nodes = ",".join(f"n{n}=tidings-{n}.tidings:7271" for n in range(1, 7))
        run(
            TIDINGS,
            "node",
            "certs",
            "create",
            "--dir",
            folder / "certs",
            TIDINGS_CLUSTER__NODES=nodes,
        )
        for number in range(1, 7):
            files = (folder / f"certs/n{number}").iterdir()
            self.kubelet.data[f"tidings-n{number}"] = {it.name: it.read_text() for it in files}
        self.kubelet.data["tidings-http"] = {"token": TOKEN}
        self.kubelet.data["relaxed"] = RELAXED

    def upgrade(self, *values: str) -> None:
        common = "--set=image=tidings,envFrom[0].secretRef.name=relaxed"
        self.manifests = render("tidings", "tidings", common, *values)
        self.kubelet.data["tidings-nodes"] = self.manifests["ConfigMap/tidings-nodes"]["data"]

    def start(self, *numbers: int) -> None:
        template = self.manifests["StatefulSet/tidings"]["spec"]["template"]
        for number in numbers:
            name = f"tidings-{number}"
            self.pods[number] = self.kubelet.start(name, template, [f"{name}.tidings", *HOST_NAMES])
        for number in numbers:
            wait_until(self.pods[number].is_ready)

    def run_job(self, cron_job: str) -> None:
        job = self.manifests[f"CronJob/{cron_job}"]["spec"]["jobTemplate"]
        self.kubelet.delete(self.kubelet.start(cron_job, job["spec"]["template"], []))

    def tidings(self, line: str) -> str:
        return self.pods[1].execute("tidings", *line.split())

    def n_voters(self) -> int:
        nodes = json.loads(self.tidings("node ls --output json"))
        return sum(it["role"] in ("leader", "follower") for it in nodes)

    @property
    def servers(self) -> str:
        return ",".join(f"http://{pod.address}:7270" for pod in self.pods.values())


@pytest.fixture
def cluster(podman: None, tmp_path: Path) -> Cluster:
    return Cluster(tmp_path)


@pytest.fixture
def bucket(cluster: Cluster, tmp_path: Path) -> Iterator[None]:
    """An S3 server with the bucket `backups`, and the secrets for it."""
    credentials = [{"accessKey": S3["AWS_ACCESS_KEY_ID"], "secretKey": S3["AWS_SECRET_ACCESS_KEY"]}]
    identity = {"name": "test", "credentials": credentials, "actions": ["Admin"]}
    (tmp_path / "s3.json").write_text(json.dumps({"identities": [identity]}))
    weed = "weed server -ip=127.0.0.1 -dir=. -master.volumeSizeLimitMB=64 -volume.max=32 -master.peers=none"
    s3 = "-s3 -s3.config=s3.json -s3.ip.bind=0.0.0.0 -s3.port.iceberg=0"
    with running(*weed.split(), *s3.split(), folder=tmp_path):
        create = "curl -fsS -X PUT --aws-sigv4 aws:amz:us-east-1:s3 --user test:secret".split()
        wait_until(lambda: run(*create, "http://127.0.0.1:8333/backups") is not None)
        cluster.kubelet.data["tidings-s3"] = S3
        cluster.kubelet.data["tidings-backup-key"] = {"key": run("age-keygen")}
        yield


def test_a_service_runs_through_a_rolling_update(cluster: Cluster) -> None:
    cluster.upgrade()
    cluster.start(1, 2, 3)
    keys = cluster.pods[2].execute(
        "sh", "-c", "find / -name tls.key -not -path '/proc/*' 2>/dev/null; true"
    )
    assert [Path(it).parent.name.split(".")[1] for it in keys.split()] == ["n2"]

    credential = cluster.tidings("credential create welcome --consume welcome=users")
    cluster.kubelet.data["welcome"] = {"credential": credential}
    manifests = render("welcome", "tidings-service", "--set=image=welcome,version=1.0.0")
    service = cluster.kubelet.start(
        "welcome", manifests["Deployment/welcome"]["spec"]["template"], []
    )
    wait_until(service.is_ready)

    for number in [3, 2, 1]:
        cluster.kubelet.delete(cluster.pods[number])
        cluster.start(number)
        cluster.tidings(sign_up())
    show = "service show welcome --output json"
    wait_until(lambda: has_handled(json.loads(cluster.tidings(show)), 3))
    cluster.kubelet.delete(service)
    wait_until(lambda: cluster.n_voters() == 3)


class Deposit(tidings.Request[int], topic="deposits", type="deposit.v1", key="account"):
    account: str
    cents: int


class Order(tidings.Request[int], topic="orders", type="order.placed.v1", key="order"):
    order: str
    cents: int


class Approval(tidings.Event, topic="orders", type="order.approved.v1", key="order"):
    order: str
    tip_cents: int


accounts = tidings.Service("accounts", state=int)
orders = tidings.Service("orders")


@accounts.on
async def deposit(request: Deposit, cx: tidings.Cx[int]) -> int:
    cx.state += request.cents
    return cx.state


@orders.workflow(receives=[Approval])
async def order(placed: Order, wf: tidings.Workflow) -> int:
    approval = await wf.receive("approval", Approval)
    return placed.cents + approval.tip_cents


async def begin_business(servers: str) -> None:
    async with (
        tidings.Instance(accounts, orders, server=servers, token=TOKEN) as instance,
        tidings.AsyncClient(server=servers, token=TOKEN) as client,
    ):
        await instance.wait_until_ready()
        for number in range(20):
            await client.start_workflow(
                orders, Order(order=f"o{number}", cents=number), id=f"o{number}"
            )
        for cents in range(200):
            await client.ask(accounts, Deposit(account=f"a{cents % 10}", cents=cents))
    # These deposits are still unhandled in the backup.
    async with tidings.AsyncClient(server=servers, token=TOKEN) as client:
        for cents in range(200, 300):
            await client.publish(Deposit(account=f"a{cents % 10}", cents=cents))


async def finish_business(servers: str) -> None:
    async with (
        tidings.Instance(accounts, orders, server=servers, token=TOKEN) as instance,
        tidings.AsyncClient(server=servers, token=TOKEN) as client,
    ):
        await instance.wait_until_ready()
        for number in range(10):
            balance = await client.ask(accounts, Deposit(account=f"a{number}", cents=0), timeout=60)
            assert balance == sum(range(number, 300, 10))
        for number in range(20):
            name = f"o{number}"
            await client.publish(Approval(order=name, tip_cents=100))
            assert await client.workflow_run(orders, Order, name, name).result(60) == number + 100


def test_an_encrypted_backup_restores_three_lost_volumes(cluster: Cluster, bucket: None) -> None:
    cluster.upgrade(f"--set={BACKUPS},backup.url=s3://backups/shop")
    cluster.start(1, 2, 3)
    asyncio.run(begin_business(cluster.servers))
    cluster.run_job("tidings-backup")
    cluster.run_job("tidings-export")

    for pod in cluster.pods.values():
        cluster.kubelet.delete(pod)
    cluster.kubelet.delete_volumes()
    restored = [f"--set={BACKUPS},backup.url=s3://backups/shop-2"]
    restored.append(f"--set-string=clusterId={secrets.token_hex(16)}")
    cluster.upgrade(*restored, "--set=restore.url=s3://backups/shop")
    cluster.start(1, 2, 3)
    wait_until(lambda: cluster.n_voters() == 3)
    cluster.upgrade(*restored)
    for number in [3, 2, 1]:
        cluster.kubelet.delete(cluster.pods[number])
        cluster.start(number)

    asyncio.run(finish_business(cluster.servers))
    cluster.run_job("tidings-backup")
