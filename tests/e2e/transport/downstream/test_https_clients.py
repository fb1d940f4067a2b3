"""Third-party HTTPS clients, each using its preferred HTTP version."""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from tests.support.clients.tls import client_context, shared_ca, write_certificate
from tests.support.gateways.gateway import Cluster, Host
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

NODE = """
const http2 = require("http2"), fs = require("fs");
const [url, ca, count] = process.argv.slice(1);
const client = http2.connect(url, { ca: fs.readFileSync(ca) });
const body = Buffer.alloc(20000, "x");
let left = Number(count), good = 0;
// Before these came it would open them all at once, and have some refused.
client.once("remoteSettings", () => {
  for (let n = 0; n < count; n++) {
    const stream = client.request({ ":path": "/" + n, ":method": "POST" });
    stream.on("response", (fields) => { good += fields[":status"] === 200; });
    stream.on("close", () => { if (!--left) { console.log(good); client.close(); } });
    stream.resume();
    stream.end(body);
  }
});
"""


@pytest.fixture(scope="module")
def site(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, Path]]:
    """An app's URL and the path of the root certificate that signed its certificate."""
    folder = tmp_path_factory.mktemp("clients")
    port = free_port()
    certs = {"files": [write_certificate(folder)]}
    gateway = cluster.gateway({"listen": {"https": [f"127.0.0.1:{port}"]}, "certs": certs})
    host: Host = cluster.host()
    root = folder / "root.pem"
    root.write_bytes(shared_ca().root)
    yield f"https://{host.hostname}:{port}", root
    host.stop()
    gateway.stop()


@pytest.mark.needs("curl")
def test_curl(site: tuple[str, Path]) -> None:
    """curl works over HTTP/1.1 and HTTP/2, with an upload of unknown length."""
    url, root = site
    resolve_entry = url.removeprefix("https://") + ":127.0.0.1"
    for option, version in (("--http2", "2"), ("--http1.1", "1.1")):
        result = subprocess.run(
            [
                *("curl", "-sS", option, "--cacert", str(root), "--resolve", resolve_entry),
                *("-T", "-", "-w", "\n%{http_version}", f"{url}/a"),
            ],
            input=bytes(3_000_000),
            capture_output=True,
            timeout=WAIT_TIMEOUT,
        )
        body, _, write_out = result.stdout.decode().rpartition("\n")
        assert (write_out, result.stderr) == (version, b"")
        assert json.loads(body)["body"] == 3_000_000


def test_httpx(site: tuple[str, Path]) -> None:
    """httpx can send many requests on one connection."""
    url, _ = site
    port = int(url.rpartition(":")[2])
    hostname = url.removeprefix("https://").partition(":")[0]
    with httpx.Client(http2=True, verify=client_context()) as client:
        answers = [
            client.get(
                f"https://127.0.0.1:{port}/{number}",
                headers={"Host": f"{hostname}:{port}"},
                extensions={"sni_hostname": hostname},
            )
            for number in range(20)
        ]
    assert {(answer.status_code, answer.http_version) for answer in answers} == {(200, "HTTP/2")}


@pytest.mark.needs("node")
def test_node(site: tuple[str, Path]) -> None:
    """Node.js can start 300 uploads on one connection, exceeding the stream limit."""
    url, root = site
    hosts = 'require("dns").lookup = (n, o, done) => done(null, o.all ? [{address: "127.0.0.1", '
    hosts += 'family: 4}] : "127.0.0.1", 4);'
    result = subprocess.run(
        ["node", "-e", hosts + NODE, url, str(root), "300"],
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT,
    )
    assert (result.stdout, result.stderr) == ("300\n", "")
