"""`smartgw host --check` runs its steps in order and explains the first failure."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from smartgw.cli import main
from smartgw_hosts.nats_client.user_key import user_key
from smartgw_hosts.protocol.identity import Identity
from tests.support.apps.upstreams import Connection, Upstream, serve
from tests.support.gateways.gateway import Cluster, seed_file, wait_until
from tests.support.hosts.enrollment import printed_enrollment
from tests.support.processes.programs import SMARTGW, Program
from tests.support.processes.servers import Nats, free_port

STEPS = ["app", "key", "port", "nats", "announced", "enrolled", "challenged", "owner"]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    instance = Cluster()
    instance.gateway()
    yield instance
    instance.stop()


@pytest.fixture
def app() -> Iterator[Upstream]:
    instance = Upstream(serve)
    yield instance
    instance.close()


class HostOptions:
    """Valid options for an enrolled host, which tests can override one at a time."""

    def __init__(self, cluster: Cluster, app: Upstream, folder: Path) -> None:
        self.host_id = cluster.new_host_id()
        self.port = free_port()
        self.key = seed_file(folder / "host.seed", self.host_id)
        self.options = {
            "--to": app.address,
            "--app": "shop",
            "--cluster": "c1",
            "--id": self.host_id,
            "--key": str(self.key),
            "--listen": f"127.0.0.1:{self.port}",
            "--nats": cluster.nats.url,
        }

    def argv(self, **changes: str) -> list[str]:
        options = {**self.options, **{f"--{name}": value for name, value in changes.items()}}
        return ["host", *(word for pair in options.items() for word in pair)]


@pytest.fixture
def host_options(cluster: Cluster, app: Upstream, tmp_path: Path) -> HostOptions:
    return HostOptions(cluster, app, tmp_path)


def check(capsys: pytest.CaptureFixture[str], argv: list[str]) -> tuple[int, list[str], str]:
    """Return the exit code, the step names and the last step's message."""
    code = main.main([*argv, "--check", "--json"])
    steps = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [step["ok"] for step in steps[:-1]] == [True] * (len(steps) - 1)
    assert steps[-1]["ok"] == (code == 0)
    return code, [step["step"] for step in steps], f"{steps[-1]['text']}\n{steps[-1]['fix']}"


def test_all_steps_pass(host_options: HostOptions, capsys: pytest.CaptureFixture[str]) -> None:
    """The check prints one line per step and exits with 0."""
    assert check(capsys, host_options.argv())[:2] == (0, STEPS)
    assert main.main([*host_options.argv(), "--check"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[:2] for line in lines] == [["ok", step] for step in STEPS]


def test_first_failing_step_suggests_a_fix(
    host_options: HostOptions, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The check stops at the first failure, prints a fix and exits with 1."""
    closed_address = f"127.0.0.1:{free_port()}"
    other = Upstream(serve)
    for step, changes, expected_text in (
        ("app", {"to": f"http://{closed_address}"}, "start the app"),
        ("key", {"key": str(tmp_path / "none.seed")}, "smartgw debug keypairs create"),
        ("port", {"listen": f"127.0.0.1:{other.port}"}, "stop the process that uses"),
        ("nats", {"nats": f"nats://{closed_address}"}, "start NATS"),
    ):
        code, steps, text = check(capsys, host_options.argv(**changes))
        assert (code, steps) == (1, STEPS[: STEPS.index(step) + 1])
        assert expected_text in text
    other.close()
    code, steps, text = check(capsys, [*host_options.argv(), "--http2"])
    assert (code, steps) == (1, ["app"])
    assert "does not support HTTP/2" in text


def test_a_rejected_nkey_is_printed(
    host_options: HostOptions, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """When NATS rejects the nkey, the check prints the key to add to its configuration."""
    other = user_key(tmp_path / "other.nk")
    seed = tmp_path / "host.nk"
    public = user_key(seed)
    nats = Nats(f"authorization {{ users = [{{ nkey: {other} }}] }}").start()
    try:
        code, steps, text = check(
            capsys, [*host_options.argv(nats=nats.url), "--nats-nkey", str(seed)]
        )
    finally:
        nats.stop()
    assert (code, steps[-1]) == (1, "nats")
    assert public in text
    assert seed.read_text().strip() not in text


def test_https_url_for_plain_http_app(
    host_options: HostOptions, capsys: pytest.CaptureFixture[str]
) -> None:
    """For an https URL to a running HTTP app, the check does not suggest starting it."""
    plain = Upstream(refuse_tls)
    code, steps, text = check(capsys, host_options.argv(to=f"https://127.0.0.1:{plain.port}"))
    plain.close()
    assert (code, steps) == (1, ["app"])
    assert f"http://127.0.0.1:{plain.port}" in text


def refuse_tls(connection: Connection) -> None:
    """Respond to a TLS handshake the way a plain HTTP server does."""
    connection.receive()
    connection.reply(b"", "400 Bad Request")


def test_missing_nats_permissions_are_reported(
    host_options: HostOptions, capsys: pytest.CaptureFixture[str]
) -> None:
    """When NATS rejects the announcement, the check lists the required permissions."""
    deny = 'authorization { users: [{user: a, password: b, permissions: {publish: "other"}}] }'
    with Nats(deny) as nats:
        url = nats.url.replace("//", "//a:b@")
        code, steps, text = check(capsys, host_options.argv(nats=url))
    assert (code, steps[-1]) == (1, "announced")
    assert f"publish to smartgw.c1.host.{host_options.host_id}.>" in text
    assert "a:b" not in text


def test_unenrolled_host_prints_enrollment_command(
    host_options: HostOptions, capsys: pytest.CaptureFixture[str]
) -> None:
    """No gateway challenges the host, so the check prints the entry to add."""
    code, steps, text = check(capsys, host_options.argv(id="unenrolled"))
    assert (code, steps[-1]) == (1, "enrolled")
    entry = printed_enrollment(text)
    assert (entry.host_id, entry.cluster, entry.apps) == ("unenrolled", "c1", ("shop",))
    assert "are not in cluster c1" in text
    assert "do not use the NATS server" in text


def test_check_shows_the_gateways_rejection_reason(
    cluster: Cluster, host_options: HostOptions, capsys: pytest.CaptureFixture[str]
) -> None:
    """An operator with access to the gateway sees the gateway's own reason."""
    gateway = f"http://127.0.0.1:{cluster.gateways[0].internal_port}"
    code, steps, text = check(capsys, host_options.argv(id="unenrolled-2", gateway=gateway))
    assert (code, steps[-1]) == (1, "enrolled")
    assert "provisional, not_enrolled" in text
    pin = Identity.from_seed(bytes(32)).public_key.text
    code, steps, text = check(
        capsys, host_options.argv(announce="http://10.0.0.1:9", pin=pin, gateway=gateway)
    )
    assert (code, steps[-1]) == (1, "challenged")
    assert "address_refused" in text
    assert check(capsys, host_options.argv(gateway=gateway))[:2] == (0, STEPS)


def test_check_does_not_disturb_a_running_host(
    cluster: Cluster, host_options: HostOptions, capsys: pytest.CaptureFixture[str]
) -> None:
    """If the host is already running, the check queries its gateway instead."""
    gateway = cluster.gateways[0]
    gateway_option = {"gateway": f"http://127.0.0.1:{gateway.internal_port}"}
    running = Program([*SMARTGW, *host_options.argv(**gateway_option)])
    try:
        wait_until(lambda: gateway.state(host_options.host_id) == "healthy", timeout=60)
        boot = gateway.host_record(host_options.host_id)["boot"]
        steps = [step for step in STEPS if step not in ("nats", "announced")]
        assert check(capsys, host_options.argv(**gateway_option))[:2] == (0, steps)
        code, steps, text = check(capsys, host_options.argv())
        assert (code, steps[-1]) == (1, "enrolled")
        assert "check the host's log" in text
        host_status = gateway.host_record(host_options.host_id)
        assert (host_status["state"], host_status["boot"]) == ("healthy", boot)
    finally:
        running.kill()
        running.communicate()
