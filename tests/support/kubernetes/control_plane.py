"""Runs Kubernetes API servers without nodes. Use them inside a private network."""

import json
import socket
import subprocess
from contextlib import suppress
from pathlib import Path

from tests.support.kubernetes.node import ADMIN_TOKEN, kubernetes_folder
from tests.support.processes.servers import Server


class Etcd(Server):
    """The storage of any number of API servers."""

    def command(self) -> list[str]:
        options = ["--unsafe-no-fsync", "--experimental-watch-progress-notify-interval=1s"]
        return [str(kubernetes_folder() / "etcd"), f"--data-dir={self.folder}/data", *options]

    def ready(self) -> bool:
        with suppress(OSError), socket.create_connection(("127.0.0.1", 2379)):
            return True
        return False


class ApiServer(Server):
    """The API server of one Kubernetes cluster, on port 443 of a local address."""

    def __init__(self, address: str) -> None:
        super().__init__()
        self.address = address
        (self.folder / "tokens.csv").write_text(f"{ADMIN_TOKEN},admin,admin,system:masters\n")
        key = self.folder / "accounts.key"
        subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True)

    def command(self) -> list[str]:
        return [
            str(kubernetes_folder() / "kube-apiserver"),
            "--etcd-servers=http://127.0.0.1:2379",
            f"--etcd-prefix=/{self.address}",
            f"--bind-address={self.address}",
            f"--advertise-address={self.address}",
            "--secure-port=443",
            "--service-cluster-ip-range=10.96.0.0/16",
            "--authorization-mode=RBAC",
            "--shutdown-watch-termination-grace-period=1s",
            f"--cert-dir={self.folder}/certs",
            f"--token-auth-file={self.folder}/tokens.csv",
            "--service-account-issuer=https://kubernetes.test",
            f"--service-account-key-file={self.folder}/accounts.key",
            f"--service-account-signing-key-file={self.folder}/accounts.key",
        ]

    def ready(self) -> bool:
        curl = ["curl", "-skf", "--noproxy", "*", "--oauth2-bearer", ADMIN_TOKEN]
        probe = [*curl, f"https://{self.address}/readyz"]
        return subprocess.run(probe, capture_output=True, check=False).returncode == 0

    def write_kubeconfig(self, path: Path, token: str) -> Path:
        cluster = {
            "server": f"https://{self.address}",
            "certificate-authority": str(self.folder / "certs" / "apiserver.crt"),
        }
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        path.touch(mode=0o600)
        path.write_text(json.dumps(config))
        return path
