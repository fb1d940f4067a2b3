"""Tests that the shipped NATS configurations reject unauthorized servers and clients."""

import asyncio
import re
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import nats
import pytest
from nats.aio.msg import Msg

from tests.support.gateways.gateway import wait_until
from tests.support.paths import REPO
from tests.support.processes.servers import WAIT_TIMEOUT, Nats, find_binary, free_port
from tests.support.state.nats_keys import make_key

pytestmark = pytest.mark.needs("openssl")

NAMES = ("nats-1", "nats-2", "nats-3")
PASSWORD = "0123456789abcdef" * 4
REPORT = "smartgw.eu-1.gateway.gw-1.report"


def code_blocks(page: str, word: str) -> list[str]:
    blocks = re.findall(r"^```\w*\n(.*?)^```", (REPO / page).read_text(), re.DOTALL | re.MULTILINE)
    return [block for block in blocks if word in block]


def make_certificates(folder: Path) -> Path:
    """Run the documented commands, with `localhost` as every server's DNS name."""
    find_binary("openssl")
    (script,) = code_blocks("docs/operations/manual-setup.md", "route-ca.key")
    script = script.replace("DNS:$name", "DNS:localhost")
    subprocess.run(["sh", "-ec", script], cwd=folder, check=True, capture_output=True)
    return folder


def install(text: str, certificates: Path, name: str) -> str:
    """Fill in a server's certificate paths and the password."""
    text = text.replace("/etc/nats/route-ca", f"{certificates}/route-ca")
    text = text.replace("/etc/nats/route", f"{certificates}/{name}")
    return re.sub("(ROUTE|LEAF)_PASSWORD", PASSWORD, text)


@dataclass(frozen=True)
class Example:
    """Three servers that run the example with its `cluster` block uncommented."""

    servers: list[Nats]
    route_ports: list[int]
    leaf_port: int
    certificates: Path
    foreign_certificates: Path
    seed: str


@pytest.fixture(scope="module")
def example(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Example]:
    folder = make_certificates(tmp_path_factory.mktemp("routes"))
    foreign = make_certificates(tmp_path_factory.mktemp("foreign"))
    text = (REPO / "infra/nats/nats.conf").read_text()
    block = re.search(r"^# cluster \{\n.*?^# \}\n", text, re.DOTALL | re.MULTILINE)
    assert block is not None
    text = text.replace(block[0], re.sub(r"(?m)^# ", "", block[0]))
    text = re.sub(r"(?m)^listen:.*$", "", text)
    text = re.sub(r"\bU[A-Z2-7]{55}\b", make_key(folder / "gateway.seed"), text, count=1)
    ports = [free_port() for _ in NAMES]
    leaf_port = free_port()
    for name, port in zip(NAMES, ports, strict=True):
        text = text.replace(f"{name}:6222", f"localhost:{port}")
    with ExitStack() as stack:
        servers = []
        for name, port in zip(NAMES, ports, strict=True):
            server_config = text.replace("0.0.0.0:6222", f"127.0.0.1:{port}").replace(
                "eu-1-nats-1", name
            )
            server_config = server_config.replace("/var/lib/nats", str(folder / name))
            if name == NAMES[0]:
                origin = code_blocks("docs/operations/manual-setup.md", "leafnodes")[0]
                server_config += origin.replace("0.0.0.0:7422", f"127.0.0.1:{leaf_port}")
            servers.append(stack.enter_context(Nats(install(server_config, folder, name))))
        seed = (folder / "gateway.seed").read_text()
        yield Example(servers, ports, leaf_port, folder, foreign, seed)


async def deliver(sender: str, sender_seed: str | None, receiver: str, seed: str) -> None:
    """Publish at one server until a subscriber at another receives the message."""
    received = asyncio.Event()

    async def receive(_: Msg) -> None:
        received.set()

    async with (
        await nats.connect(sender, nkeys_seed_str=sender_seed) as publisher,
        await nats.connect(receiver, nkeys_seed_str=seed) as subscriber,
        asyncio.timeout(WAIT_TIMEOUT),
    ):
        await subscriber.subscribe(REPORT, cb=receive)
        while not received.is_set():
            await publisher.publish(REPORT, b"")
            await asyncio.sleep(0.02)


async def test_the_example_forms_a_cluster(example: Example) -> None:
    first, *others = example.servers
    for other in others:
        await deliver(first.url, example.seed, other.url, example.seed)


def leaf_config(example: Example) -> str:
    remote = code_blocks("docs/operations/manual-setup.md", "leafnodes")[1]
    return remote.replace("nats-1:7422", f"localhost:{example.leaf_port}")


async def test_the_documented_leaf_node_connects(example: Example) -> None:
    async with Nats(install(leaf_config(example), example.certificates, "nats-2")) as leaf:
        await deliver(leaf.url, None, example.servers[0].url, example.seed)


@pytest.mark.parametrize("kind", ["route", "leaf"])
@pytest.mark.parametrize("lacks", ["everything", "certificate", "password"])
def test_an_unauthorized_server_is_rejected(example: Example, kind: str, lacks: str) -> None:
    """Both the certificate and the password are required."""
    target = example.servers[0]
    port = example.route_ports[0] if kind == "route" else example.leaf_port
    server_config = example.foreign_certificates if lacks == "certificate" else example.certificates
    password = PASSWORD if lacks == "certificate" else "guess"
    url = f"nats://{kind}:{password}@localhost:{port}"
    tls = (
        f'tls {{ cert_file: "{server_config}/nats-2.pem", key_file: "{server_config}/nats-2.key", '
        f'ca_file: "{example.certificates}/route-ca.pem" }}'
    )
    if lacks == "everything":
        url = f"nats://localhost:{port}"
        tls = ""
    if kind == "route":
        config = f'cluster {{ name: smartgw\nlisten: "127.0.0.1:-1"\nroutes: ["{url}"]\n{tls} }}'
    else:
        config = f'leafnodes {{ remotes: [{{ url: "{url}"\n{tls} }}] }}'
    expected_error = "authentication error" if lacks == "password" else "handshake error"
    before = len(target.log())
    with Nats(f"server_name: unlisted\n{config}"):
        wait_until(
            lambda: expected_error in target.log()[before:],
            description=lambda: target.log()[before:][-2000:],
        )
