"""The documented WebDAV rules, with Apache's mod_dav."""

import json
import re
import socket
import tomllib
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.clients.raw_http import RawResponse
from tests.support.gateways.gateway import Cluster, Sidecar, wait_until
from tests.support.processes.servers import Nats, Server, find_binary

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[4] / "docs/routing/plugins.md"


class Apache(Server):
    def command(self) -> list[str]:
        root = self.folder / "dav"
        root.mkdir()
        root.chmod(0o777)
        self.folder.chmod(0o755)
        modules = ("mpm_event", "authz_core", "dav", "dav_fs")
        lines = [
            *(
                f"LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so"
                for name in modules
            ),
            f"Listen 127.0.0.1:{self.port}",
            "ServerName localhost",
            "PidFile pid",
            "ErrorLog errors",
            f"DocumentRoot {root}",
            f"DavLockDB {root}/.locks",
            "<Location />\nDav On\n</Location>\n",
        ]
        (self.folder / "conf").write_text("\n".join(lines))
        return [find_binary("apache2"), "-X", "-d", str(self.folder), "-f", "conf"]

    def ready(self) -> bool:
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", self.port)) == 0


def test_move_and_copy() -> None:
    recipe = re.search(r"A WebDAV server.*?```toml\n(.*?)```", PAGE.read_text(), re.DOTALL)
    assert recipe is not None
    with ExitStack() as stack:
        cluster = Cluster(nats=stack.enter_context(Nats(jetstream=True)))
        stack.callback(cluster.stop)
        gateway = cluster.gateway()
        hostname = json.loads(gateway.internal("/api/v3/apps/dav", "PUT", {})[1])["served"][0]
        apache = stack.enter_context(Apache())
        stack.enter_context(
            Sidecar(cluster, cluster.new_host_id(), ["dav"], apache.port, raw=False)
        )

        def send(method: str, source: str, target: str) -> RawResponse:
            destination = f"Destination: https://{hostname}{target}"
            return gateway.request(hostname, source, method, destination)

        assert gateway.request(hostname, "/a", "PUT", body=b"text").status == 201
        refused = send("MOVE", "/a", "/b")
        assert refused.status == 502
        assert b"different scheme or port" in refused.body
        gateway.internal("/api/v3/apps/dav/rules", "PUT", tomllib.loads(recipe[1]))
        wait_until(lambda: send("MOVE", "/a", "/b").status == 201)
        assert send("COPY", "/b", "/c").header("location") == f"https://{hostname}/c"
        assert gateway.request(hostname, "/c").body == b"text"
