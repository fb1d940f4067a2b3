"""`smartgw proxy` sets up an HTTPS site from scratch, using Pebble (contract 17.32)."""

import contextlib
import os
import shlex
import signal
import ssl
import subprocess
import tomllib
from collections.abc import Iterator, Sequence
from pathlib import Path

import dns.message
import dns.rdatatype
import dns.rrset
import pytest

from smartgw.cli.errors import CommandError
from smartgw.commands.main import make_parser
from smartgw.commands.proxy_site import Site, prepare_site
from tests.support.certs.pebble import Pebble
from tests.support.demo import is_open
from tests.support.dns.resolvers import Resolver
from tests.support.gateway import wait_until
from tests.support.process_logs import ProcessLog
from tests.support.programs import SMARTGW, Program, run
from tests.support.servers import WAIT_TIMEOUT, free_port
from tests.support.tls import TlsDownstream
from tests.support.upstreams import Upstream, serve

NAME = "shop.example.com"


def _resolve_to_loopback(query: dns.message.Message) -> dns.message.Message:
    """Resolve every name to this machine."""
    answer = dns.message.make_response(query, recursion_available=True)
    question = query.question[0]
    if question.rdtype == dns.rdatatype.A:
        answer.answer.append(dns.rrset.from_text(question.name, 60, "IN", "A", "127.0.0.1"))
    return answer


class Machine:
    """A machine that has only an app and a domain."""

    def __init__(self) -> None:
        self.http = free_port()
        self.https = free_port()
        self.resolver = Resolver(_resolve_to_loopback)
        self.pebble = Pebble(dns_port=self.resolver.address[1])
        self.pebble.set_http01_port(self.http)
        self.pebble.start()
        self.app = Upstream(serve)

    def proxy(self, folder: Path, *options: str) -> contextlib.AbstractContextManager[Program]:
        """Run `smartgw proxy`, with `folder` as its temporary directory."""
        acme_args = ["--acme-directory", self.pebble.directory]
        acme_args += ["--acme-ca", str(self.pebble.ca_file)]
        ports = ["--http-port", str(self.http), "--https-port", str(self.https)]
        site = [*SMARTGW, "proxy", "--from", NAME, "--to", self.app.address]
        return self.run([*site, *ports, *acme_args, *options], folder)

    @contextlib.contextmanager
    def run(self, command: Sequence[str], folder: Path) -> Iterator[Program]:
        host, port = self.resolver.address
        overrides = {
            "TMPDIR": str(folder),
            "SMARTGW_DOMAINS__RESOLVERS": f"{host}:{port}",
            "SMARTGW_ACME__HTTP_PORT": str(self.http),
        }
        logs = ProcessLog("smartgw proxy", folder, "**/*.log")
        process = Program(command, env=os.environ | overrides)
        try:
            yield process
        finally:
            process.kill()
            process.communicate()
            logs.close()

    def served_certificate(self) -> bytes | None:
        """Return the certificate that the app is served with, or None if it does not respond."""
        context = ssl.create_default_context(cadata=self.pebble.root().decode())
        with (
            contextlib.suppress(OSError),
            TlsDownstream(("127.0.0.1", self.https), NAME, context=context) as client,
        ):
            client.send(b"GET / HTTP/1.1\r\nHost: %b\r\n\r\n" % NAME.encode())
            if client.read_response().status == 200:
                return client.socket.getpeercert(binary_form=True)
        return None

    def is_quiet(self) -> bool:
        return not any(is_open(f"127.0.0.1:{port}") for port in (self.http, self.https))

    def stop(self) -> None:
        self.app.close()
        self.pebble.stop()
        self.resolver.close()


@pytest.fixture
def tmp_path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory whose path is short enough for the Unix sockets of a machine."""
    return tmp_path_factory.mktemp("m")


@pytest.fixture(scope="module")
def machine() -> Iterator[Machine]:
    instance = Machine()
    yield instance
    instance.stop()


def _interrupt(process: Program) -> str:
    """Send Ctrl-C and return the program's stderr."""
    process.send_signal(signal.SIGINT)
    output, errors = process.communicate(timeout=WAIT_TIMEOUT)
    assert process.returncode == 0, output + errors
    return errors


def test_ctrl_c_leaves_nothing(machine: Machine, tmp_path: Path) -> None:
    """17.32: the app is served over HTTPS, and Ctrl-C leaves no file, process or port."""
    with machine.proxy(tmp_path) as process:
        assert process.stdout.readline() == f"https://{NAME}:{machine.https}/\n"
        assert machine.served_certificate() is not None
        assert "--cacert" not in _interrupt(process)
    assert machine.is_quiet()
    assert not list(tmp_path.iterdir())


@pytest.mark.needs("curl")
def test_local_name_prints_the_root_to_trust(machine: Machine, tmp_path: Path) -> None:
    """17.32: curl rejects a certificate from the gateway's own CA until given the root."""
    site = [
        "proxy",
        "--from",
        "shop.localhost",
        "--to",
        machine.app.address,
        "--save",
        str(tmp_path),
    ]
    ports = ["--http-port", str(machine.http), "--https-port", str(machine.https)]
    with machine.run([*SMARTGW, *site, *ports], tmp_path) as process:
        wait_until(lambda: process.errors.endswith(f":{machine.https}/\n"))
        curl = shlex.split(process.errors.splitlines()[-1])
        curl += ["-fsS", "--resolve", f"shop.localhost:{machine.https}:127.0.0.1"]
        subprocess.run(curl, check=True, timeout=WAIT_TIMEOUT, stdout=subprocess.DEVNULL)
        settings = tomllib.loads((tmp_path / "smartgw.toml").read_text())
        root = "certs", "root", "--endpoint", settings["listen"]["internal"]
        assert run(*root, "shop.localhost")[1] == (tmp_path / "root.pem").read_text()
        assert (
            "no private root certificate exists for shpo.localhost"
            in run(*root, "shpo.localhost")[2]
        )
        assert "two labels" in run(*root, "no name")[2]
        _interrupt(process)


def test_saved_units_serve_the_same_site(machine: Machine, tmp_path: Path) -> None:
    """17.32: the saved systemd units serve the site with the same certificate."""
    folder = tmp_path / "a site"
    with machine.proxy(tmp_path, "--save", str(folder)) as process:
        process.stdout.readline()
        before = machine.served_certificate()
        assert before is not None
        _interrupt(process)
    units = [path.read_text() for path in folder.glob("*.service")]
    lines = [line for text in units for line in text.splitlines()]
    starts = [line.partition("=")[2] for line in lines if line.startswith("ExecStart=")]
    with contextlib.ExitStack() as running:
        for start in starts:
            running.enter_context(machine.run(shlex.split(start), tmp_path))
        wait_until(lambda: machine.served_certificate() == before)


def _prepare(folder: Path, *options: str) -> Site:
    site = ["proxy", "--from", NAME, "--to", "http://127.0.0.1:3000", *options]
    return prepare_site(folder, make_parser(["proxy"]).parse_args(site))


def _free_ports() -> list[str]:
    return ["--http-port", str(free_port()), "--https-port", str(free_port())]


def test_a_saved_site_starts_again(tmp_path: Path) -> None:
    """17.32: a saved site reuses its ports, and edited settings are never overwritten."""
    ports = _free_ports()
    first = _prepare(tmp_path, *ports)
    edited = first.directory.config.read_text() + "# mine\n"
    first.directory.config.write_text(edited)
    assert _prepare(tmp_path, *ports) == _prepare(tmp_path) == first
    with pytest.raises(CommandError, match=f"already set up with --http-port {ports[1]} and"):
        _prepare(tmp_path, *_free_ports())
    with pytest.raises(CommandError, match="--acme-directory letsencrypt"):
        _prepare(tmp_path, "--acme-directory", "local")
    assert first.directory.config.read_text() == edited


def test_a_site_saved_by_an_earlier_version_is_left_alone(tmp_path: Path) -> None:
    """17.32: the error says how to continue, and the old units keep their files."""
    files = dict.fromkeys(("ports.json", "nats.conf", "smartgw.toml"), "old")
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    with pytest.raises(CommandError, match=r"earlier version.*--save to a new directory"):
        _prepare(tmp_path, *_free_ports())
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == files


def test_startup_problems_are_reported(machine: Machine, tmp_path: Path) -> None:
    """17.32: the command reports a port that is in use and an app that is not running."""
    with machine.proxy(tmp_path, "--http-port", str(machine.app.port)) as process:
        assert f"port {machine.app.port} is already in use" in process.communicate()[1]
        assert process.returncode == 1
    machine.app.refuse()
    with machine.proxy(tmp_path) as process:
        expected = f"nothing is listening at {machine.app.address}: start your app\n"
        wait_until(lambda: process.errors == expected, description=lambda: process.errors)
        _interrupt(process)


def test_a_saved_site_takes_a_new_contact_address(tmp_path: Path) -> None:
    """9.5: `--email` replaces the saved address, and a start without it keeps the address."""
    ports = _free_ports()
    for email, saved in (
        (None, None),
        ("a@example.com", "a@example.com"),
        ("b@example.com", "b@example.com"),
        (None, "b@example.com"),
    ):
        _prepare(tmp_path, *ports, *(["--email", email] if email else []))
        settings = tomllib.loads((tmp_path / "smartgw.toml").read_text())
        assert settings["acme"].get("email") == saved
