"""`smartgw init --app` sets up an HTTPS site from scratch, using Pebble."""

import base64
import contextlib
import json
import signal
import ssl
import subprocess
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.machine.cli.options import DEFAULT_PORTS
from smartgw.machine.supervisor.local_hosts import LocalHost
from tests.support.apps.upstreams import Upstream, per_request, serve
from tests.support.certs.pebble import Pebble
from tests.support.clients.tls import TlsDownstream
from tests.support.demo.running_demo import is_open
from tests.support.dns.resolvers import Resolver, respond_with_loopback
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import InstalledMachine, patch_at_startup
from tests.support.processes.process_logs import ProcessLog
from tests.support.processes.programs import SMARTGW, Program, run
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

DOMAIN = "apps.example.com"
NAME = f"shop.{DOMAIN}"


def _machine_options(folder: Path, **ports: int) -> list[str]:
    options = [f"--port={name}={ports.get(name) or free_port()}" for name in DEFAULT_PORTS]
    return [*options, "--foreground", "--address=127.0.0.1", f"--dir={folder}"]


class Machine:
    """A machine that has only an app and a domain."""

    def __init__(self) -> None:
        self.http = free_port()
        self.https = free_port()
        self.resolver = Resolver(respond_with_loopback)
        self.pebble = Pebble(dns_port=self.resolver.address[1])
        self.pebble.set_http01_port(self.http)
        self.pebble.start()
        self.app = Upstream(serve)

    def init(
        self, folder: Path, domain: str, names: str
    ) -> contextlib.AbstractContextManager[Program]:
        command = [
            "init",
            f"--domain={domain}",
            f"--app={names}={self.app.address}",
            f"--acme-directory={self.pebble.directory}",
            f"--acme-ca={self.pebble.ca_file}",
            *_machine_options(folder, http=self.http, https=self.https),
        ]
        return self.run(command, folder)

    @contextlib.contextmanager
    def run(self, command: Sequence[str], folder: Path) -> Iterator[Program]:
        host, port = self.resolver.address
        settings = [f"--set=domains.resolvers={host}:{port}", f"--set=acme.http_port={self.http}"]
        if command[1].startswith("--domain"):
            command = [*command, *settings]
        logs = ProcessLog("smartgw init", folder, "**/*.log")
        process = Program([*SMARTGW, *command])
        try:
            yield process
        finally:
            process.kill()
            process.communicate()
            logs.close()

    def served_certificate(self, name: str = NAME) -> bytes | None:
        """Return the certificate that the app is served with, or None if it does not respond."""
        context = ssl.create_default_context(cadata=self.pebble.root().decode())
        with (
            contextlib.suppress(OSError),
            TlsDownstream(("127.0.0.1", self.https), name, context=context) as client,
        ):
            client.send(b"GET / HTTP/1.1\r\nHost: %b\r\n\r\n" % name.encode())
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
    """Press Ctrl-C, and return the standard error output."""
    process.send_signal(signal.SIGINT)
    output, errors = process.communicate(timeout=WAIT_TIMEOUT)
    assert process.returncode == 0, output + errors
    return errors


def _next_url(process: Program) -> str:
    while line := process.stdout.readline():
        if line.startswith("Serving "):
            return line.split()[-1]
    raise AssertionError(process.errors)


def _succeed(folder: Path, *command: str) -> str:
    code, output, errors = run(*command, f"--dir={folder}")
    assert code == 0, errors
    return output


def test_an_app_is_served_again_after_ctrl_c(machine: Machine, tmp_path: Path) -> None:
    """Every hostname is served, and the service's command reuses the certificate."""
    with machine.init(tmp_path, DOMAIN, "shop,example.com") as process:
        urls = {_next_url(process), _next_url(process)}
        assert urls == {f"https://{name}:{machine.https}/" for name in (NAME, "example.com")}
        assert machine.served_certificate("example.com") is not None
        before = machine.served_certificate()
        assert before is not None
        setup_pid = Path(f"/proc/{process.pid}/cmdline").read_text().split("\0")[-2]
        wait_until(lambda: not Path("/proc", setup_pid).exists())
        assert "shutting down" in _interrupt(process)
    assert machine.is_quiet()
    with machine.run(["run", f"--dir={tmp_path}"], tmp_path) as process:
        wait_until(lambda: machine.served_certificate() == before)
        _interrupt(process)


@pytest.mark.needs("curl")
def test_a_local_trial_grows_and_keeps_changes(machine: Machine, tmp_path: Path) -> None:
    """A new gateway serves the app, and repeating `init` undoes nothing."""
    first = tmp_path / "first"
    root = tmp_path / "root.pem"

    def is_served(port: int, *options: str) -> bool:
        authority = f"shop.apps.localhost:{port}"
        curl = ["curl", "-fsS", "--cacert", str(root), "--resolve", f"{authority}:127.0.0.1"]
        result = subprocess.run(
            [*curl, *options, f"https://{authority}/"], timeout=WAIT_TIMEOUT, capture_output=True
        )
        return result.returncode == 0

    def repeat_init(url: str, *options: str, status: int = 0) -> str:
        app = f"--app=shop,shop.test={url}"
        code, _, errors = run("init", "--domain=apps.localhost", app, f"--dir={first}", *options)
        assert code == status, errors
        return " ".join(errors.split())

    with machine.init(first, "apps.localhost", "shop,shop.test") as process:
        _next_url(process)
        _next_url(process)
        root.write_text(_succeed(first, "certs", "root", "shop.apps.localhost"))
        assert is_served(machine.https)
        log = MachineDirectory(first).log("app-shop")
        wait_until(lambda: f"https://shop.apps.localhost:{machine.https}/" in log.read_text())
        show_root = ("certs", "root", f"--dir={first}")
        assert (
            "no private root certificate exists for shpo.localhost"
            in run(*show_root, "shpo.localhost")[2]
        )
        assert "two labels" in run(*show_root, "no name")[2]

        _succeed(first, "apps", "set", "shop", "--limit=5000", "--remove-hostnames=shop.test")
        failing = per_request(lambda connection, _: connection.reply(b"", "500 Broken"))
        with contextlib.closing(Upstream(failing)) as broken:
            refusal = repeat_init(broken.address, status=1)
            assert "/ got status 500 from the new version, and status 200" in refusal
            assert f"still go to {machine.app.address}" in refusal
            assert LocalHost.load_all(MachineDirectory(first))["shop"].url == machine.app.address
            repeat_init(broken.address, "--skip-comparison")
            wait_until(lambda: not is_served(machine.https))
        # While the app is down, a new URL has nothing to prove.
        unused = f"http://127.0.0.1:{free_port()}"
        warnings = repeat_init(unused)
        assert f"nothing is listening at {unused}: start your app" in warnings
        assert "shop.test was not added" in warnings
        app = json.loads(_succeed(first, "apps", "show", "shop", "--json"))
        assert (app["limit"], app["hostnames"]) == (5000, [])
        # The request would wait for the app to return.
        wait_until(lambda: not is_served(machine.https, "--max-time", "1"))
        repeat_init(machine.app.address)
        wait_until(lambda: is_served(machine.https))

        token = json.loads(_succeed(first, "invite", "gateway", "--json"))["join"]
        second = tmp_path / "second"
        port = free_port()
        join = ["join", token, "--id=second", *_machine_options(second, https=port)]
        with machine.run(join, second) as joiner:
            assert joiner.stdout.readline(), joiner.errors
            wait_until(lambda: is_served(port))


def test_a_policy_guards_an_app_from_the_start(machine: Machine, tmp_path: Path) -> None:
    """A repeated command guards further apps, and never replaces a password or a policy."""
    folder = tmp_path / "m"
    port = free_port()
    init = ["init", "--domain=apps.localhost", *_machine_options(folder, https=port)]

    def start(app: str, policy: str, stdin: str = "") -> Program:
        command = [*SMARTGW, *init, f"--app={app}={machine.app.address}", f"--policy={policy}"]
        (tmp_path / "stdin").write_text(stdin)
        return Program(["sh", "-c", 'exec "$@" < stdin', "sh", *command], cwd=tmp_path)

    def finish(app: str, policy: str, stdin: str = "", code: int = 0) -> str:
        process = start(app, policy, stdin)
        output = "".join(process.communicate(timeout=WAIT_TIMEOUT))
        assert process.returncode == code, output
        return output

    def status(app: str, login: bytes = b"") -> int:
        name = f"{app}.apps.localhost"
        root = _succeed(folder, "certs", "root", name)
        context = ssl.create_default_context(cadata=root)
        header = b"Authorization: Basic %b\r\n" % base64.b64encode(login) if login else b""
        with TlsDownstream(("127.0.0.1", port), name, context=context) as client:
            client.send(b"GET / HTTP/1.1\r\nHost: %b\r\n%b\r\n" % (name.encode(), header))
            return client.read_response().status

    assert "no password for anna" in finish("shop", "user:anna", code=1)
    assert "has no policy staff" in finish("shop", "staff", code=1)
    assert not folder.exists()
    with contextlib.ExitStack() as stack:
        process = start("shop", "user:anna", "sesame\n")
        stack.callback(process.communicate)
        stack.callback(process.kill)
        _next_url(process)
        assert "passwords are unchanged" in finish("shop", "user:anna", "other\n")
        assert (status("shop"), status("shop", b"anna:sesame")) == (401, 200)
        assert "shop has policy shop" in finish("shop", "staff", code=1)

        assert "policy typo does not exist" in finish("wiki", "typo", code=1)
        _succeed(folder, "apps", "create", "wiki", "--wait")
        finish("wiki", "shop")
        assert (status("wiki"), status("wiki", b"anna:sesame")) == (401, 200)
        _succeed(folder, "apps", "set", "shop", "--policy=", "--force", "--wait")
        _interrupt(process)

        process = start("shop", "user:anna", "")
        stack.callback(process.communicate)
        stack.callback(process.kill)
        _next_url(process)
        assert status("shop") == 200
        _interrupt(process)


def _host_pids(folder: Path) -> set[int]:
    pids = set()
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            if f"--key={folder}/".encode() in path.read_bytes():
                pids.add(int(path.parent.name))
    return pids


@pytest.mark.slow
def test_the_host_follows_upgrades_and_its_app(machine: Machine, tmp_path: Path) -> None:
    """The host is upgraded and deleted, and only the operator brings it back."""
    app = f"--app=shop={machine.app.address}"
    with machine.init(tmp_path, DOMAIN, "shop") as process:
        _next_url(process)
        (old_pid,) = _host_pids(tmp_path)
        _succeed(tmp_path, "upgrade")

        def is_replaced() -> bool:
            assert machine.served_certificate() is not None
            return old_pid not in _host_pids(tmp_path)

        wait_until(is_replaced)
        _succeed(tmp_path, "apps", "delete", "shop", "--wait")
        assert machine.served_certificate() is None
        wait_until(lambda: not _host_pids(tmp_path))
        _interrupt(process)

    store = f"--token-store={tmp_path}"
    container = ["init", f"--domain={DOMAIN}", app, store, f"--dir={tmp_path}"]
    with machine.run(container, tmp_path) as process:
        assert process.stdout.readline(), process.errors
        assert json.loads(_succeed(tmp_path, "apps", "--json"))["apps"] == []
        wait_until(lambda: not _host_pids(tmp_path))

        _succeed(tmp_path, "init", f"--domain={DOMAIN}", app)
        assert json.loads(_succeed(tmp_path, "apps", "--json"))["apps"] == []

        _succeed(tmp_path, "apps", "create", "shop", "--tenant=acme")
        _succeed(tmp_path, "init", f"--domain={DOMAIN}", app)
        assert not _host_pids(tmp_path)

        _succeed(tmp_path, "apps", "set", "shop", "--tenant=default", "--force")
        _succeed(tmp_path, "init", f"--domain={DOMAIN}", app)
        wait_until(lambda: machine.served_certificate() is not None)
        assert MachineDirectory(tmp_path).token_sharing.exists()


@pytest.mark.slow
def test_a_restore_names_the_apps_that_lost_their_host(machine: Machine, tmp_path: Path) -> None:
    lost = tmp_path / "lost"
    backup = tmp_path / "backup"
    with machine.init(lost, DOMAIN, "shop") as process:
        _next_url(process)
        _succeed(lost, "backup", "create", str(backup))
        _interrupt(process)

    new = tmp_path / "new"
    restore = ["init", f"--restore={backup}", f"--backup-key={lost / 'backup.key'}"]
    with machine.run([*restore, *_machine_options(new, https=machine.https)], new) as process:
        assert process.stdout.readline(), process.errors
        wait_until(lambda: f"smartgw init --domain {DOMAIN} --app shop=URL" in process.errors)
        _succeed(new, "init", f"--domain={DOMAIN}", f"--app=shop={machine.app.address}")
        assert machine.served_certificate() is not None


@pytest.mark.slow
def test_one_tenant_cannot_use_up_the_domains_certificates(
    machine: Machine, tmp_path: Path
) -> None:
    """Of the 40 automatic orders in a week, a tenant gets half."""
    # Only the rate limits of Let's Encrypt are tracked, so Pebble takes its place.
    patch_at_startup(
        tmp_path,
        "from smartgw.features.certificates.acme.accounts import PUBLIC_CAS\n"
        f"PUBLIC_CAS['letsencrypt'] = {machine.pebble.directory!r}\n",
    )
    with InstalledMachine(tmp_path, env={"PYTHONPATH": str(tmp_path)}) as gateway:
        gateway.ports = replace(gateway.ports, http=machine.http)
        gateway.set_up(
            "init",
            f"--domain={DOMAIN}",
            f"--acme-ca={machine.pebble.ca_file}",
            f"--set=acme.http_port={machine.http}",
            f"--set=domains.resolvers=127.0.0.1:{machine.resolver.address[1]}",
            "--set=domains.private_networks=127.0.0.0/8",
        )

        def issued(match: str, *, total: int) -> int:
            """Wait until each matching name has a certificate or is held back by the limit."""

            def outcomes() -> Counter[str]:
                items = gateway.api.get(f"/api/v3/certificates?match={match}")["certificates"]
                return Counter((item["reason"] or item["state"]).split(":")[0] for item in items)

            def is_settled() -> bool:
                counts = outcomes()
                return counts["valid"] + counts["limits"] == total

            wait_until(is_settled, timeout=180, description=outcomes)
            return outcomes()["valid"]

        apps = {f"greedy-{number}": {"tenant": "greedy"} for number in range(40)}
        gateway.api.post("/api/v3/changes", {"apps": apps})
        assert 0 < issued("greedy", total=40) <= 20
        # The CA counts by registered domain, which also has names outside the base domain.
        sibling = {"tenant": "greedy", "hostnames": ["sibling.example.com"]}
        gateway.api.put("/api/v3/apps/greedy-0", sibling)
        assert issued("sibling", total=1) == 0
        gateway.api.put("/api/v3/apps/modest", {"tenant": "modest"})
        assert issued("modest", total=1) == 1
