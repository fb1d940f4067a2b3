"""17.31: `smartgw host --check` runs its steps in order and explains the first failure."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from smartgw.commands import main
from smartgw_hosts.nats_client.user_key import user_key
from smartgw_hosts.protocol import enrollment
from tests.support.gateway import Cluster, seed_file, wait_until
from tests.support.programs import SMARTGW, Program
from tests.support.servers import Nats, free_port
from tests.support.upstreams import Connection, Upstream, serve

STEPS = ["app", "key", "port", "nats", "announced", "enrolled", "challenged", "owner"]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    made = Cluster(enrolled=20)
    made.gateway()
    yield made
    made.stop()


@pytest.fixture
def app() -> Iterator[Upstream]:
    made = Upstream(serve)
    yield made
    made.close()


class Given:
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
def given(cluster: Cluster, app: Upstream, tmp_path: Path) -> Given:
    return Given(cluster, app, tmp_path)


def check(capsys: pytest.CaptureFixture[str], argv: list[str]) -> tuple[int, list[str], str]:
    """Return the exit code, the step names and the last step's message."""
    code = main.main([*argv, "--check", "--json"])
    steps = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [step["ok"] for step in steps[:-1]] == [True] * (len(steps) - 1)
    assert steps[-1]["ok"] == (code == 0)
    return code, [step["step"] for step in steps], f"{steps[-1]['text']}\n{steps[-1]['remedy']}"


def test_all_is_well(given: Given, capsys: pytest.CaptureFixture[str]) -> None:
    """17.31: the check prints one line per step and exits with 0."""
    assert check(capsys, given.argv())[:2] == (0, STEPS)
    assert main.main([*given.argv(), "--check"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[:2] for line in lines] == [["ok", step] for step in STEPS]


def test_the_first_that_fails_has_a_remedy(
    given: Given, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """17.31: the check stops at the first failure, prints a fix and exits with 1."""
    nowhere = f"127.0.0.1:{free_port()}"
    other = Upstream(serve)
    for step, changes, said in (
        ("app", {"to": f"http://{nowhere}"}, "start the app"),
        ("key", {"key": str(tmp_path / "none.seed")}, "smartgw keypairs create"),
        ("port", {"listen": f"127.0.0.1:{other.port}"}, "stop the process that uses"),
        ("nats", {"nats": f"nats://{nowhere}"}, "start NATS"),
    ):
        code, steps, text = check(capsys, given.argv(**changes))
        assert (code, steps) == (1, STEPS[: STEPS.index(step) + 1])
        assert said in text
    other.close()
    code, steps, text = check(capsys, [*given.argv(), "--http2"])
    assert (code, steps) == (1, ["app"])
    assert "does not support HTTP/2" in text


def test_a_rejected_nkey_is_printed(
    given: Given, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """17.31: NATS is running, so the fix is to add the key to its configuration."""
    other = user_key(tmp_path / "other.nk")
    seed = tmp_path / "host.nk"
    public = user_key(seed)
    nats = Nats(f"authorization {{ users = [{{ nkey: {other} }}] }}").start()
    try:
        code, steps, text = check(capsys, [*given.argv(nats=nats.url), "--nats-nkey", str(seed)])
    finally:
        nats.stop()
    assert (code, steps[-1]) == (1, "nats")
    assert public in text
    assert seed.read_text().strip() not in text


def test_an_app_without_tls_at_https(given: Given, capsys: pytest.CaptureFixture[str]) -> None:
    """17.31: the app is already running, so the check must not suggest starting it."""
    plain = Upstream(refuse_tls)
    code, steps, text = check(capsys, given.argv(to=f"https://127.0.0.1:{plain.port}"))
    plain.close()
    assert (code, steps) == (1, ["app"])
    assert f"http://127.0.0.1:{plain.port}" in text


def refuse_tls(connection: Connection) -> None:
    """Respond to a TLS handshake the way a plain HTTP server does."""
    connection.more()
    connection.reply(b"", "400 Bad Request")


def test_a_bus_that_permits_nothing(given: Given, capsys: pytest.CaptureFixture[str]) -> None:
    """17.31: when NATS rejects the announcement, the check lists the required permissions."""
    deny = 'authorization { users: [{user: a, password: b, permissions: {publish: "other"}}] }'
    with Nats(deny) as nats:
        url = nats.url.replace("//", "//a:b@")
        code, steps, text = check(capsys, given.argv(nats=url))
    assert (code, steps[-1]) == (1, "announced")
    assert f"publish to smartgw.c1.host.{given.host_id}.>" in text
    assert "a:b" not in text


def test_a_host_that_is_not_enrolled(given: Given, capsys: pytest.CaptureFixture[str]) -> None:
    """17.31: no gateway challenges the host, so the check prints the entry to add."""
    code, steps, text = check(capsys, given.argv(id="stranger"))
    assert (code, steps[-1]) == (1, "enrolled")
    [entry] = enrollment.parse(text[text.index("[[host]]") :])
    assert (entry.host_id, entry.cluster, entry.apps) == ("stranger", "c1", ("shop",))
    assert "are not in cluster c1" in text
    assert "do not use the NATS server" in text


def test_a_gateway_of_ours_says_why(
    cluster: Cluster, given: Given, capsys: pytest.CaptureFixture[str]
) -> None:
    """17.31: an operator with access to the gateway sees the gateway's own reason."""
    gateway = f"http://127.0.0.1:{cluster.gateways[0].internal_port}"
    code, steps, text = check(capsys, given.argv(id="stranger-2", gateway=gateway))
    assert (code, steps[-1]) == (1, "enrolled")
    assert "provisional, not_enrolled" in text
    code, steps, text = check(capsys, given.argv(announce="http://10.0.0.1:9", gateway=gateway))
    assert (code, steps[-1]) == (1, "challenged")
    assert "address_refused" in text
    assert check(capsys, given.argv(gateway=gateway))[:2] == (0, STEPS)


def test_a_host_that_runs_is_not_disturbed(
    cluster: Cluster, given: Given, capsys: pytest.CaptureFixture[str]
) -> None:
    """17.31: if the host is already running, the check queries its gateway instead."""
    gateway = cluster.gateways[0]
    named = {"gateway": f"http://127.0.0.1:{gateway.internal_port}"}
    running = Program([*SMARTGW, *given.argv(**named)])
    try:
        wait_until(lambda: gateway.state(given.host_id) == "healthy", timeout=60)
        boot = gateway.hosts()[given.host_id]["boot"]
        steps = [step for step in STEPS if step not in ("nats", "announced")]
        assert check(capsys, given.argv(**named))[:2] == (0, steps)
        code, steps, text = check(capsys, given.argv())
        assert (code, steps[-1]) == (1, "enrolled")
        assert "check the host's log" in text
        found = gateway.hosts()[given.host_id]
        assert (found["state"], found["boot"]) == ("healthy", boot)
    finally:
        running.kill()
        running.communicate()
