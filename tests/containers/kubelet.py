"""A stand-in for the kubelet, which runs the pods of rendered charts as Podman containers.

It knows only what our charts use. It applies users, read-only file systems, variables, mounts, init
containers, readiness probes and grace periods, but no resource limits and no network policies.
"""

import os
import re
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import yaml  # type: ignore[import-untyped]
from container_tools import REPOSITORY, run, wait_until

NAMESPACE = "shop"
# The address of the machine in the pods' network.
GATEWAY = "10.90.0.1"

Manifest = dict[str, Any]


def render(release: str, chart: str, *values: str) -> dict[str, Manifest]:
    """The manifests of a chart, each under a name such as `StatefulSet/tidings`."""
    path = REPOSITORY / "cluster-config/helm" / chart
    text = run("helm", "template", release, path, f"--namespace={NAMESPACE}", *values)
    manifests = filter(None, yaml.safe_load_all(text))
    return {f"{it['kind']}/{it['metadata']['name']}": it for it in manifests}


@dataclass
class Pod:
    name: str
    template: Manifest
    address: str

    @property
    def main(self) -> Manifest:
        container: Manifest = self.template["spec"]["containers"][0]
        return container

    def execute(self, *command: str) -> str:
        return run("podman", "exec", f"{self.name}_{self.main['name']}", *command)

    def is_ready(self) -> bool:
        probe = self.main["readinessProbe"]["httpGet"]
        [port] = [it["containerPort"] for it in self.main["ports"] if it["name"] == probe["port"]]
        with urlopen(f"http://{self.address}:{port}{probe['path']}", timeout=2) as response:
            return bool(response.status == 200)


class Kubelet:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        # The entries of each secret and each ConfigMap.
        self.data: dict[str, dict[str, str]] = {}
        self.addresses: dict[str, str] = {}
        run("podman", "network", "create", "--subnet=10.90.0.0/24", "pods")

    def start(self, name: str, template: Manifest, host_names: list[str]) -> Pod:
        """Runs the init containers of a pod, and starts its main container."""
        address = self.addresses.setdefault(name, f"10.90.0.{10 + len(self.addresses)}")
        pod = Pod(name, template, address)
        shutil.rmtree(self.folder / "pods" / name, ignore_errors=True)
        # Like Kubernetes' pause container, this one holds the network of the pod.
        aliases = [f"--network-alias={it}" for it in host_names]
        network = ["--network=pods", f"--ip={address}", *aliases]
        run(
            "podman",
            "run",
            "-d",
            f"--name={name}",
            *network,
            pod.main["image"],
            "sleep",
            "infinity",
        )
        for container in template["spec"].get("initContainers", []):
            is_sidecar = container.get("restartPolicy") == "Always"
            self.run_container(pod, container, wait=not is_sidecar)
            if is_sidecar:
                probe = container["startupProbe"]["exec"]["command"]
                command = ["podman", "exec", f"{name}_{container['name']}", *probe]
                wait_until(lambda command=command: run(*command))  # type: ignore[misc]
        self.run_container(pod, pod.main, wait=template["spec"].get("restartPolicy") == "Never")
        return pod

    def delete(self, pod: Pod) -> None:
        """Stops a pod. Its main container must end by itself within the grace period."""
        spec = pod.template["spec"]
        main = f"{pod.name}_{pod.main['name']}"
        run("podman", "stop", f"--time={spec.get('terminationGracePeriodSeconds', 30)}", main)
        assert run("podman", "inspect", "--format={{.State.ExitCode}}", main) == "0"
        run("podman", "rm", "--force", "--time=0", "--depend", pod.name)

    def delete_volumes(self) -> None:
        shutil.rmtree(self.folder / "claims")

    def run_container(self, pod: Pod, container: Manifest, *, wait: bool) -> None:
        security = pod.template["spec"]["securityContext"]
        options = [f"--name={pod.name}_{container['name']}", f"--network=container:{pod.name}"]
        options += [f"--user={security['runAsUser']}:{security['runAsGroup']}", "--cap-drop=all"]
        if container["securityContext"]["readOnlyRootFilesystem"]:
            options += ["--read-only", "--read-only-tmpfs=false"]
        variables = self.variables_of(pod, container)
        options += [f"--env={name}={value}" for name, value in variables.items()]
        for mount in container.get("volumeMounts", []):
            mode = "ro" if mount.get("readOnly") else "rw"
            options.append(
                f"--volume={self.volume(pod, mount['name'])}:{mount['mountPath']}:{mode}"
            )
        command = [expand(word, variables) for word in container.get("command") or []]
        run("podman", "run", *options, *([] if wait else ["-d"]), container["image"], *command)

    def variables_of(self, pod: Pod, container: Manifest) -> dict[str, str]:
        variables: dict[str, str] = {}
        for source in container.get("envFrom", []):
            variables |= self.data[source["secretRef"]["name"]]
        fields = {"metadata.name": pod.name}
        for label, value in pod.template["metadata"]["labels"].items():
            fields[f"metadata.labels['{label}']"] = value
        for variable in container.get("env", []):
            match variable.get("valueFrom"):
                case {"secretKeyRef": {"name": name, "key": key}}:
                    value = self.data[name][key]
                case {"fieldRef": {"fieldPath": path}}:
                    value = fields.get(path, "")
                case _:
                    value = expand(variable["value"], variables)
            variables[variable["name"]] = value
        return variables

    def volume(self, pod: Pod, name: str) -> Path:
        """The folder of a volume. One that the pod does not list is the claim of its StatefulSet."""
        volumes = {it["name"]: it for it in pod.template["spec"].get("volumes", [])}
        folder = self.folder / ("pods" if name in volumes else "claims") / pod.name / name
        if folder.exists():
            return folder
        folder.mkdir(parents=True)
        group = pod.template["spec"]["securityContext"]["fsGroup"]
        os.chown(folder, 0, group)
        folder.chmod(0o2770)
        match volumes.get(name):
            case {"secret": {"secretName": source, "optional": True}}:
                files = self.data.get(source, {})
            case {"secret": {"secretName": source}} | {"configMap": {"name": source}}:
                files = self.data[source]
            case _:
                files = {}
        for file, content in files.items():
            (folder / file).write_text(content)
            (folder / file).chmod(0o440)
        return folder


def expand(text: str, variables: dict[str, str]) -> str:
    """Replaces `$(NAME)` as Kubernetes does, which leaves unknown names alone."""
    return re.sub(r"\$\((\w+)\)", lambda found: variables.get(found[1], found[0]), text)
