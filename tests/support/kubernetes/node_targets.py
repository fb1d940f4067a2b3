"""Runs scenarios against our controller on a real node."""

import sys
from collections.abc import Sequence
from pathlib import Path

import h2

from smartgw.kubernetes.model import CONTROLLER_NAME
from tests.support.gateways.gateway import wait_until
from tests.support.kubernetes import echo
from tests.support.kubernetes.node import BUSYBOX_IMAGE, NODE_NAME, TIMEOUT
from tests.support.kubernetes.runner import Target
from tests.support.kubernetes.scenarios import (
    BACKENDS,
    ECHO_PORT,
    Object,
    Reference,
    base_gateways,
    base_objects,
    split_name,
)
from tests.support.kubernetes.stack import Stack


def _pod(namespace: str, name: str, command: Sequence[str], paths: Sequence[Path]) -> Object:
    """Return a pod that runs a program of this machine, with `paths` mounted read-only."""
    libraries = [path for path in map(Path, ("/usr", "/lib", "/lib64")) if path.exists()]
    mounted = dict.fromkeys([*libraries, *paths])
    volumes = {f"path-{index}": str(path) for index, path in enumerate(mounted)}
    container = {
        "name": "main",
        "image": BUSYBOX_IMAGE,
        "command": list(command),
        "volumeMounts": [
            {"name": volume, "mountPath": path, "readOnly": True}
            for volume, path in volumes.items()
        ],
    }
    return {
        "kind": "Pod",
        "metadata": {"namespace": namespace, "name": name, "labels": {"app": name}},
        "spec": {
            "containers": [container],
            "volumes": [{"name": key, "hostPath": {"path": path}} for key, path in volumes.items()],
        },
    }


def _echo_pod(backend: str) -> Object:
    script = Path(echo.__file__)
    packages = Path(h2.__file__).parent.parent
    python = str(Path(sys.executable).resolve())
    command = [python, "-P", str(script), backend, str(ECHO_PORT)]
    pod = _pod(*split_name(backend), command, [Path(sys.base_prefix).resolve(), packages, script])
    pod["spec"]["containers"][0]["env"] = [{"name": "PYTHONPATH", "value": str(packages)}]
    return pod


class ControllerTarget(Target):
    """Our controller, gateway and agent, with a pod for each Service that always exists."""

    controller_name = CONTROLLER_NAME

    def __init__(self, stack: Stack) -> None:
        self.stack = stack
        self.api = stack.api
        self.create([*base_objects(), *base_gateways()])
        self._start_pods(*map(_echo_pod, BACKENDS))
        self.wait_ready()

    def _start_pods(self, *pods: Object) -> None:
        for pod in pods:
            # The API server rejects pods until the namespace has its default service account.
            account = Reference("ServiceAccount", pod["metadata"]["namespace"], "default")
            wait_until(lambda account=account: self.get(account), TIMEOUT)  # type: ignore[misc]
            self.apply(pod)

        def statuses() -> list[Object]:
            return [self.get(Reference.of(pod))["status"] for pod in pods]

        wait_until(
            lambda: all(item["phase"] == "Running" for item in statuses()), TIMEOUT, statuses
        )

    def apply(self, item: Object) -> None:
        self.api.apply(item)

    def delete(self, reference: Reference) -> None:
        self.api.delete(*reference)

    def get(self, reference: Reference) -> Object:
        return self.api.get(*reference)

    def endpoint_of(self, service: str) -> Object:
        namespace, name = split_name(service)
        pod = self.api.get("Pod", namespace, name)
        uid = pod["metadata"]["uid"]
        return {
            "addresses": [pod["status"]["podIP"]],
            "conditions": {"ready": True, "serving": True, "terminating": False},
            "nodeName": NODE_NAME,
            "targetRef": {"kind": "Pod", "namespace": namespace, "name": name, "uid": uid},
        }

    def gateway_address(self, gateway: Object, port: int) -> tuple[str, int]:
        """Follow the address in the status to its Service and target port, as kube-proxy would."""
        address = gateway["status"]["addresses"][0]["value"]
        specs = {item["spec"].get("clusterIP"): item["spec"] for item in self.api.items("Service")}
        target_ports = {entry["port"]: entry["targetPort"] for entry in specs[address]["ports"]}
        return "127.0.0.1", target_ports[port]

    def ingress_address(self, *, tls: bool) -> tuple[str, int]:
        return "127.0.0.1", self.stack.https_port if tls else self.stack.gateway.port
