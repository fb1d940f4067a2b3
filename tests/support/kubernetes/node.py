"""Runs a single-node Kubernetes cluster with real pods, in namespaces of its own. Requires root.

A kubelet normally changes sysctls and cgroups of the whole machine. Here it sees read-only or fake
ones, so never start a kubelet outside this module. Nothing outlives the test process.

To keep a node running while you work in a shell, or for one command:

    ./run python -m tests.support.kubernetes.node [COMMAND...]
"""

import contextlib
import hashlib
import io
import json
import os
import shlex
import signal
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from tests.support.gateways.gateway import wait_until
from tests.support.machines.internet import can_create_namespaces
from tests.support.machines.networks import Machine
from tests.support.processes.downloads import conda_program, debian_files
from tests.support.processes.servers import find_binary
from tests.support.processes.system_packages import find_file

NODE_NAME = "n1"
NODE_ADDRESS = "10.244.0.1"
API_ADDRESS = "10.96.0.1"
"""The address of the `kubernetes` Service. The node owns it, so pods need no kube-proxy."""
DNS_ADDRESS = "10.96.0.10"
"""The name server that pods are told to use. Nothing listens there unless a test starts it."""
BUSYBOX_IMAGE = "localhost/busybox:1"
TIMEOUT = 180.0

_CONDA_PACKAGES = ("kubernetes-server=1.34.3", "kubernetes-client=1.34.3", "etcd=3.4.16")
_CNI_PLUGINS = Path("/usr/lib/cni")
ADMIN_TOKEN = "admin"

# This shell is the node's init process. When it exits, the kernel kills every process on the node.
_BOOT = f"""\
set -e
# Without a fixed MAC address, the bridge may take that of a new pod, which cuts off the other pods.
# A pod that polls the API server can keep the old address for minutes, and has no DNS meanwhile.
ip link add cni0 address 02:00:00:00:00:01 type bridge
ip address add {NODE_ADDRESS}/24 dev cni0
ip link set cni0 up
ip address add {API_ADDRESS}/32 dev lo
read_only() {{ mount -o remount,bind,ro "$1"; }}
# crun rejects hybrid cgroups.
if mountpoint -q /sys/fs/cgroup/unified; then umount /sys/fs/cgroup/unified; fi
for path in /sys/fs/cgroup/*/ /sys/fs/cgroup; do
    if mountpoint -q $path; then read_only $path; fi
done
for path in /proc/sys/vm /proc/sys/kernel; do mount --bind $path $path; read_only $path; done
# The kubelet insists on these values, so it is shown plain files that already have them.
for setting in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
    file=$(basename ${{setting%=*}})
    echo ${{setting#*=}} > $file
    mount --bind $file /proc/sys/${{setting%=*}}
done
for path in /run /var/log /var/lib; do mount -t tmpfs none $path; done
# containerd would create a directory here on the real machine. Python may be installed here too.
mount --rbind /opt /opt
read_only /opt
mount --make-rshared /
echo booted
cat
exit
"""

_CONTAINERD_CONFIG = """\
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{image}"
restrict_oom_score_adj = true
disable_cgroup = true
disable_apparmor = true
cni = {{ bin_dir = "{plugins}", conf_dir = "{folder}/cni" }}
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = {{ BinaryName = "{folder}/crun" }}
"""

_CNI_CONFIG = {
    "cniVersion": "1.0.0",
    "name": "pods",
    "plugins": [
        {
            "type": "bridge",
            "bridge": "cni0",
            "isDefaultGateway": True,
            "hairpinMode": True,
            "ipam": {"type": "host-local", "subnet": "10.244.0.0/24"},
        }
    ],
}

_KUBELET_CONFIG = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "address": NODE_ADDRESS,
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "cgroupsPerQOS": False,
    "enforceNodeAllocatable": [],
    "failSwapOn": False,
    "oomScoreAdj": 0,
    "makeIPTablesUtilChains": False,
    "localStorageCapacityIsolation": False,
    "imageGCHighThresholdPercent": 100,
    "evictionHard": {"memory.available": "1Mi"},
    "featureGates": {"KubeletInUserNamespace": True},
    "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
    "clusterDNS": [DNS_ADDRESS],
    "clusterDomain": "cluster.local",
    "resolvConf": "",
}

_API_SERVER = f"""\
kube-apiserver --etcd-servers http://127.0.0.1:2379 --secure-port 443 --cert-dir certs
--advertise-address {NODE_ADDRESS} --service-cluster-ip-range 10.96.0.0/16
--token-auth-file tokens.csv --authorization-mode RBAC --kubelet-preferred-address-types InternalIP
--service-account-issuer https://kubernetes.test --service-account-key-file accounts.key
--service-account-signing-key-file accounts.key --client-ca-file admin.crt
"""


def kubernetes_folder() -> Path:
    """Return the folder with etcd and the Kubernetes programs, which are downloaded once."""
    return conda_program("kubelet", *_CONDA_PACKAGES).parent


def _install() -> list[Path]:
    """Download the Kubernetes programs unless they are cached, and return their folders."""
    return [kubernetes_folder(), debian_files("containerd") / "usr" / "bin"]


def _tar(files: Mapping[str, bytes]) -> bytes:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            member.mode = 0o755
            tar.addfile(member, io.BytesIO(content))
    return archive.getvalue()


def _busybox_archive() -> bytes:
    """Return an image in the format of `docker save`. Its shell has all of BusyBox's commands."""
    busybox = Path(find_binary("busybox")).read_bytes()
    layer = _tar({"bin/busybox": busybox, "bin/sh": busybox})
    config = {
        "os": "linux",
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
        "config": {"Cmd": ["/bin/busybox", "sleep", "999999"], "Env": ["PATH=/bin"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [BUSYBOX_IMAGE], "Layers": ["layer.tar"]}]
    return _tar(
        {
            "manifest.json": json.dumps(manifest).encode(),
            "config.json": json.dumps(config).encode(),
            "layer.tar": layer,
        }
    )


class Node:
    """A node and its control plane. Create it with `run_node`.

    Attributes:
        folder: The configuration of every component, its log as `NAME.log`, and an
            administrator's client certificate as `admin.crt` and `admin.key`.
        kubeconfig: The credentials of a cluster administrator.
        network: The node's network. Use `network.inside()` to reach pods and the API server.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.kubeconfig = folder / "kubeconfig"
        self.network = Machine()
        path = os.pathsep.join([*map(str, _install()), os.environ["PATH"]])
        self._env = {"PATH": path, "KUBECONFIG": str(self.kubeconfig), "HOME": str(folder)}
        self._daemons: dict[str, subprocess.Popen[bytes]] = {}
        with self.network.inside():
            self._init = subprocess.Popen(
                ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "-c", _BOOT],
                cwd=folder,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
            )

    def command(self, *arguments: str | Path) -> list[str]:
        """Return the command line that runs a program on the node, in `folder`."""
        enter = ["nsenter", f"--target={self._init.pid}", "--net", "--mount"]
        enter.append(f"--pid=/proc/{self._init.pid}/ns/pid_for_children")
        env = [f"{name}={value}" for name, value in self._env.items()]
        return [*enter, "env", f"--chdir={self.folder}", *env, *map(str, arguments)]

    def run(self, *arguments: str | Path, stdin: str = "") -> str:
        """Run a program that must succeed on the node, and return its output."""
        result = self._try(*arguments, stdin=stdin)
        assert result.returncode == 0, f"{arguments}: {result.stdout}{result.stderr}"
        return result.stdout

    def kubectl(self, line: str) -> str:
        """Run kubectl as a cluster administrator, and return its output."""
        return self.run("kubectl", *shlex.split(line))

    def get(self, line: str) -> Any:
        """Return the decoded output of `kubectl get`."""
        return json.loads(self.kubectl(f"get --output json {line}"))

    def apply(self, *objects: Mapping[str, Any]) -> None:
        """Create or update objects."""
        document = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
        self.run("kubectl", "apply", "--validate=false", "--filename=-", stdin=document)

    def import_image(self, archive: Path) -> None:
        """Make an OCI or `docker save` archive available to pods."""
        self.run("ctr", "--namespace=k8s.io", "images", "import", archive)

    def write_kubeconfig(self, path: Path, user: Mapping[str, str]) -> Path:
        """Write a kubeconfig file with these credentials, such as `{"token": ...}`."""
        cluster = {
            "server": f"https://{API_ADDRESS}",
            "certificate-authority": str(self.folder / "certs" / "apiserver.crt"),
        }
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": user}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        path.touch(mode=0o600)
        path.write_text(json.dumps(config))
        return path

    def start_daemon(self, line: str) -> None:
        """Start a program on the node. It is named after the first word of its command line."""
        arguments = shlex.split(line)
        name = os.path.basename(arguments[0])
        with (self.folder / f"{name}.log").open("ab") as log:
            self._daemons[name] = subprocess.Popen(
                self.command(*arguments), stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def kill_daemon(self, name: str) -> None:
        """Kill a program that `start_daemon` started."""
        nsenter = self._daemons.pop(name)
        child = Path(f"/proc/{nsenter.pid}/task/{nsenter.pid}/children").read_text()
        os.kill(int(child), signal.SIGKILL)
        nsenter.wait()

    def start_api_server(self) -> None:
        """Start the API server and wait until it is ready."""
        self.start_daemon(_API_SERVER)
        curl = ["curl", "-skf", "--noproxy", "*", "--oauth2-bearer", ADMIN_TOKEN]
        self._wait_for("kube-apiserver", *curl, f"https://{API_ADDRESS}/readyz")

    def kill_api_server(self) -> None:
        self.kill_daemon("kube-apiserver")

    def boot(self) -> None:
        """Start all components and wait until the node can run pods."""
        assert self._init.stdout is not None
        assert self._init.stdout.readline() == b"booted\n", "could not confine the node"
        self._configure()
        # Without progress notifications, this etcd fails watches with "Too large resource version".
        self.start_daemon(
            "etcd --data-dir etcd --unsafe-no-fsync "
            "--experimental-watch-progress-notify-interval 1s"
        )
        self.start_daemon(f"containerd --config containerd.toml --root {self.folder}/containerd")
        self.start_api_server()
        self.import_image(self.folder / "busybox.tar")
        options = "--kubeconfig kubeconfig --leader-elect=false --secure-port 0"
        self.start_daemon(
            f"kube-controller-manager {options} --service-account-private-key-file accounts.key "
            "--root-ca-file certs/apiserver.crt --node-monitor-grace-period 1h"
        )
        self.start_daemon(f"kube-scheduler {options}")
        self.start_daemon(
            "kubelet --config kubelet.json --kubeconfig kubeconfig "
            f"--node-ip {NODE_ADDRESS} --hostname-override {NODE_NAME}"
        )
        for condition in ("create", "condition=Ready"):
            self.kubectl(f"wait --for {condition} node/{NODE_NAME} --timeout {TIMEOUT}s")

    def close(self) -> None:
        """Kill every process on the node."""
        assert self._init.stdin is not None
        self._init.stdin.close()
        for daemon in self._daemons.values():
            daemon.wait()
        self._init.wait()
        assert self._init.stdout is not None
        self._init.stdout.close()

    def _configure(self) -> None:
        files = {
            "tokens.csv": f"{ADMIN_TOKEN},admin,admin,system:masters\n",
            "cni/10-pods.conflist": json.dumps(_CNI_CONFIG),
            "kubelet.json": json.dumps(_KUBELET_CONFIG),
            "crun": f'#!/bin/sh\nexec {find_binary("crun")} --cgroup-manager=disabled "$@"\n',
            "containerd.toml": _CONTAINERD_CONFIG.format(
                image=BUSYBOX_IMAGE, plugins=_CNI_PLUGINS, folder=self.folder
            ),
        }
        (self.folder / "cni").mkdir()
        for name, text in files.items():
            (self.folder / name).write_text(text)
        (self.folder / "crun").chmod(0o755)
        (self.folder / "busybox.tar").write_bytes(_busybox_archive())
        self.write_kubeconfig(self.kubeconfig, {"token": ADMIN_TOKEN})
        self.run("openssl", "genrsa", "-out", "accounts.key", "2048")
        admin = "-subj /CN=admin/O=system:masters -keyout admin.key -out admin.crt"
        self.run(*f"openssl req -x509 -newkey ed25519 -noenc {admin}".split())

    def _try(self, *arguments: str | Path, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            self.command(*arguments),
            input=stdin,
            capture_output=True,
            text=True,
            timeout=TIMEOUT + 10,
            check=False,
        )

    def _wait_for(self, daemon: str, *probe: str) -> None:
        wait_until(
            lambda: self._try("sh", "-c", 'sleep 0.3; "$@"', "sh", *probe).returncode == 0,
            timeout=TIMEOUT,
            description=lambda: (self.folder / f"{daemon}.log").read_text()[-4000:],
        )


@contextlib.contextmanager
def run_node() -> Iterator[Node]:
    """Run a node that is ready for pods. Skips the test if this machine cannot run one."""
    if os.geteuid() != 0 or not can_create_namespaces():
        pytest.skip("a Kubernetes node needs root and permission to create namespaces")
    for program in ("crun", "busybox", "curl", "ip", "openssl"):
        find_binary(program)
    find_file(f"{_CNI_PLUGINS}/bridge")
    with tempfile.TemporaryDirectory(prefix="smartgw-node-") as folder:
        node = Node(Path(folder))
        try:
            node.boot()
            yield node
        finally:
            node.close()


def main() -> int:
    """Run a command or a shell on a new node, and write a script that enters it from elsewhere."""
    with run_node() as node:
        enter = node.folder / "enter"
        enter.write_text(f'#!/bin/sh\nexec {shlex.join(node.command())} "$@"\n')
        enter.chmod(0o755)
        print(f"The node is ready. From another terminal: {enter} kubectl get nodes", flush=True)
        return subprocess.run(node.command(*sys.argv[1:] or ["bash"]), check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
