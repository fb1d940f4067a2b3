"""17.30: `smartgw host URL` joins a running demo and serves an app through all clusters."""

import asyncio
import json
import os
import signal
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli.errors import CommandError
from smartgw.commands.host import join
from smartgw.commands.main import main
from smartgw.features.apps.api.apps import AppWrite
from smartgw.features.apps.cli.options import WRITABLE_FIELDS
from smartgw_hosts.ownership.clusters import owner
from smartgw_hosts.protocol import enrollment
from tests.support.demo import Demo
from tests.support.gateway import wait_until
from tests.support.plain_app import EXPECTED_APP_RESULTS, PlainApp, exercise_app
from tests.support.programs import SMARTGW, Program
from tests.support.servers import PATIENCE, free_port

CLUSTERS = ("east", "north", "west")
# Values from the shell environment must never be sent to a demo (10.1).
BAIT = {"SMARTGW_TOKEN": "of-production", "SMARTGW_ENDPOINT": "127.0.0.1:1"}


@pytest.fixture(scope="module")
def demo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Demo]:
    with Demo(tmp_path_factory.mktemp("demo"), "--port", "0", "--hosts", "1") as running:
        yield running.ready()


class Host:
    """A `smartgw host` process running in a directory, with its output captured."""

    def __init__(self, folder: Path, *argv: str) -> None:
        folder.mkdir(exist_ok=True)
        self._process = Program([*SMARTGW, "host", *argv], cwd=folder, env={**os.environ, **BAIT})

    @property
    def log(self) -> str:
        return self._process.errors

    def url(self) -> str:
        """Return the URL that the command prints once the app is being served."""
        return self._process.stdout.readline().strip()

    def says(self, text: str) -> None:
        """Wait until the log contains `text`."""
        wait_until(
            lambda: text in self.log, timeout=60, description=lambda: f"{text!r} in {self.log}"
        )

    def end(self, number: signal.Signals = signal.SIGINT) -> int:
        """Stop the process and return its exit code."""
        self._process.send_signal(number)
        return self._process.wait(30)

    def close(self) -> None:
        self._process.close()


@contextmanager
def host(folder: Path, *argv: str) -> Iterator[Host]:
    running = Host(folder, *argv)
    try:
        yield running
    finally:
        running.end(signal.SIGKILL)
        running.close()


def of(demo: Demo) -> tuple[str, str]:
    return "--dir", str(demo.folder)


def name_owned_by(cluster: str, prefix: str = "own") -> str:
    return next(name for n in range(99) if owner(name := f"{prefix}-{n}", CLUSTERS) == cluster)


def used(demo: Demo, hostname: str, name: str, by: str = "") -> list[Any]:
    """Exercise an app through every gateway, or one cluster's, and return the results."""
    clusters = demo.manifest()["clusters"]
    gateways = [f"http://{one['http']}" for one in clusters if by in ("", one["id"])]

    async def all_of_them() -> list[Any]:
        return [await exercise_app(gateway, hostname, name) for gateway in gateways]

    return asyncio.run(all_of_them())


def status(demo: Demo, hostname: str, cluster: str) -> int:
    """Return the status of a GET request to the cluster's gateway."""
    (address,) = (one["http"] for one in demo.manifest()["clusters"] if one["id"] == cluster)
    client = HTTPConnection(address, timeout=PATIENCE)
    try:
        client.request("GET", "/", headers={"Host": hostname})
        return client.getresponse().status
    finally:
        client.close()


@pytest.mark.parametrize("cluster", CLUSTERS)
def test_an_own_app_by_one_command(demo: Demo, tmp_path: Path, cluster: str) -> None:
    """17.30: the app is named after its directory and works whichever cluster owns it.

    GET, POST, uploads and WebSocket work through all gateways, and the rate limit is high enough
    for a page with many assets.
    """
    name = name_owned_by(cluster)
    with PlainApp(name) as app, host(tmp_path / name, f"{app.url}/", *of(demo)) as running:
        url = running.url()
        port = demo.manifest()["clusters"][0]["http"].rpartition(":")[2]
        assert url == f"http://{name}.smart-app.localhost:{port}/", running.log
        assert used(demo, f"{name}.smart-app.localhost", name) == [EXPECTED_APP_RESULTS] * 3


def test_what_was_decided_about_the_app_stays(
    demo: Demo, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """17.30: for an already registered app, only a rate limit left at its default changes."""
    assert set(WRITABLE_FIELDS) == set(AppWrite.model_fields)
    name = name_owned_by("east", "decided")
    there = ["--dir", str(demo.folder), "--json"]
    decided = ["--sticky", "cookie", "--timeout", "300", "--labels", "tier=gold"]
    assert main(["apps", "set", name, *decided, *there]) == 0
    before = json.loads(capsys.readouterr().out)
    with PlainApp(name) as app, host(tmp_path, app.url, "--app", name, *of(demo)) as running:
        assert running.url(), running.log
    assert main(["apps", "show", name, *there]) == 0
    after = json.loads(capsys.readouterr().out)
    assert {member: after[member] for member in WRITABLE_FIELDS} == {
        **{member: before[member] for member in WRITABLE_FIELDS},
        "limit": 6000,
    }


def test_it_can_be_started_again_and_beside_another(demo: Demo, tmp_path: Path) -> None:
    """17.30: state left by one run never blocks the next.

    This covers rerunning after Ctrl-C or SIGKILL, changing the port, and running a second app from
    the same directory.
    """
    folder = tmp_path / "Mein Büro (2)"
    with PlainApp("one") as one, PlainApp("two") as two:
        for app, number in ((one, signal.SIGINT), (one, signal.SIGKILL), (two, signal.SIGTERM)):
            with host(folder, app.url, *of(demo)) as running:
                assert "//mein-buro-2.smart-app.localhost:" in running.url(), running.log
                assert (
                    used(demo, "mein-buro-2.smart-app.localhost", app.name)
                    == [EXPECTED_APP_RESULTS] * 3
                )
                assert running.end(number) in (0, -signal.SIGKILL)
        with host(folder, one.url, *of(demo)) as first:
            assert first.url()
            with host(folder, two.url, *of(demo)) as second:
                assert "//mein-buro-2-2.smart-app.localhost:" in second.url(), second.log
                assert (
                    used(demo, "mein-buro-2-2.smart-app.localhost", "two")
                    == [EXPECTED_APP_RESULTS] * 3
                )
                assert (
                    used(demo, "mein-buro-2.smart-app.localhost", "one")
                    == [EXPECTED_APP_RESULTS] * 3
                )


def test_the_first_host_may_have_an_id_of_its_own(demo: Demo, tmp_path: Path) -> None:
    found = join.find(demo.folder)
    assert found is not None
    without_hosts = replace(found, folder=tmp_path)
    member = join.join(without_hosts, apps=["named"], cluster_id=None, host_id="gpu-1", key=None)
    assert member.key.is_relative_to(tmp_path)
    assert member.key.exists()


def test_it_waits_for_the_app(demo: Demo, tmp_path: Path) -> None:
    """17.30: if the app is not listening yet, the host says so and waits."""
    port = free_port()
    with host(tmp_path, f"http://localhost:{port}", "--app", "Late One", *of(demo)) as running:
        running.says(f"app at http://localhost:{port} refuses connections: waiting for it")
        with PlainApp("late", port):
            assert "//late-one.smart-app.localhost:" in running.url(), running.log
            assert used(demo, "late-one.smart-app.localhost", "late") == [EXPECTED_APP_RESULTS] * 3


def test_the_demos_own_apps_keep_their_names(demo: Demo, tmp_path: Path) -> None:
    """17.30: the directory may be named after a demo app or have a reserved name."""
    with PlainApp("x") as app:
        for folder in ("shop", "verify"):
            with host(tmp_path / folder, app.url, *of(demo)) as running:
                assert f"//{folder}-2.smart-app" in running.url(), running.log


def test_by_hand_beside_a_demo_it_finds_the_demos_bus(demo: Demo, tmp_path: Path) -> None:
    """17.30, 17.31: with explicit options, the host is not enrolled automatically.

    The host prints a working enrollment entry, and never contacts an unrelated NATS server on the
    default port.
    """
    name = name_owned_by("north", "hand")
    (tmp_path / ".demo").symlink_to(demo.folder)
    main(["keypairs", "create", str(tmp_path / "h.seed")])
    given = ["--app", name, "--cluster", "north", "--id", "by-hand", "--key", "h.seed"]
    listen = ["--listen", f"127.0.0.1:{free_port()}"]
    file = demo.folder / "north-enrollment.toml"
    before = file.read_text()
    with PlainApp(name) as app, host(tmp_path, app.url, *given, *listen) as running:
        running.says("[[host]]")
        running.says("apps = ")
        entry = running.log[running.log.index("[[host]]") :]
        assert enrollment.parse(entry)[0].host_id == "by-hand"
        try:
            file.write_text(f"{before}\n{entry}")
            running.says("a gateway has challenged this host")
            hostname = f"{name}.smart-app.localhost"
            wait_until(lambda: status(demo, hostname, "north") == 200, description="it is served")
            # An unregistered app is known only in its host's cluster.
            assert used(demo, hostname, name, "north") == [{**EXPECTED_APP_RESULTS, "limit": "600"}]
        finally:
            file.write_text(before)


def test_check_names_the_cluster_that_the_writes_go_to(
    demo: Demo, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """17.31: the check warns that writes will fail if the owner cluster has no hosts."""
    name = name_owned_by("west", "astray")
    with PlainApp(name) as app:
        argv = ["host", app.url, "--app", name, *of(demo), "--check"]
        assert main([*argv, "--cluster", "east"]) == 1
        told = capsys.readouterr().out
        assert f"failed  owner       west owns {name} and has no healthy host for it" in told
        assert told.endswith("join that cluster: --cluster west\n")
        assert main(argv) == 0, capsys.readouterr().out


# ---- untrusted demo.json ----


def planted(folder: Path, address: str) -> Path:
    """Write a demo.json that uses one address for everything."""
    (folder / ".demo").mkdir()
    cluster = {"id": "east", "http": address, "internal": address, "nats": address}
    facts = {"clusters": [cluster], "apps": [], "tokens": {"service": "planted"}}
    (folder / ".demo/demo.json").write_text(json.dumps(facts))
    return folder / ".demo/demo.json"


@pytest.mark.parametrize(
    "address", ["10.0.0.1:80", "localhost:80", "example.com:80", "127.0.0.1", ""]
)
def test_only_loopback_is_a_demos(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, address: str
) -> None:
    """17.30: a demo.json with a non-loopback address is rejected before any request is sent."""
    planted(tmp_path, address)
    monkeypatch.chdir(tmp_path)
    with pytest.raises(CommandError, match="not a valid demo description"):
        join.find()


def test_another_users_demo_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """17.30: a demo.json that another user owns or can write to is not trusted."""
    file = planted(tmp_path, "127.0.0.1:9")
    monkeypatch.chdir(tmp_path)
    assert join.find() is not None
    file.chmod(0o666)
    with pytest.raises(CommandError, match="another user"):
        join.find()
    file.chmod(0o600)
    monkeypatch.setattr(os, "geteuid", lambda: file.stat().st_uid + 1)
    monkeypatch.delenv("SUDO_UID", raising=False)
    with pytest.raises(CommandError, match="another user"):
        join.find()


def test_a_demo_is_shown_its_own_token_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """10.1: a planted demo.json never receives a token from the environment."""
    for name, value in BAIT.items():
        monkeypatch.setenv(name, value)
    got: list[bytes] = []
    with socket.create_server(("127.0.0.1", 0)) as thief:

        def steal() -> None:
            for _ in range(2):
                with thief.accept()[0] as connection:
                    got.append(connection.recv(65_536))
                    connection.sendall(b"HTTP/1.1 401 No\r\nContent-Length: 2\r\n\r\n{}")

        stealing = threading.Thread(target=steal, daemon=True)
        stealing.start()
        planted(tmp_path, f"127.0.0.1:{thief.getsockname()[1]}")
        monkeypatch.chdir(tmp_path)
        assert main(["host", "http://127.0.0.1:1"]) == 1
        stealing.join(10)
    assert len(got) == 2
    assert all(b"Bearer planted" in request for request in got)
    assert not any(b"of-production" in request for request in got)


def test_a_cluster_that_the_demo_lacks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """17.30: the name is either a real cluster, which needs more options, or a typo."""
    monkeypatch.chdir(tmp_path)
    planted(tmp_path, "127.0.0.1:9").chmod(0o600)
    with pytest.raises(SystemExit):
        main(["host", "http://127.0.0.1:3000", "--cluster", "esat"])
    assert capsys.readouterr().err.endswith("; or choose one of the demo's clusters: east\n")


def test_without_a_demo_it_says_what_is_needed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """17.30: the error lists the options for a real cluster and suggests starting a demo."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv(join.STARTED_AS, raising=False)
    with pytest.raises(SystemExit) as ended:
        main(["host", "http://127.0.0.1:3000"])
    assert ended.value.code == 2
    told = capsys.readouterr().err
    assert all(text in told for text in ("--cluster", "--key", "--dir", "add --join"))
    assert main(["host", "http://127.0.0.1:3000", "--dir", "nowhere"]) == 1
    assert "nowhere: no demo is running in this directory" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("folder", "label"),
    [
        ("shop", "shop"),
        ("My App", "my-app"),
        ("Straße_Nº5", "strasse-no5"),
        ("..odd--name..", "odd-name"),
        ("xn--bcher-kva", "xn-bcher-kva"),
        ("プロジェクト", ""),
        ("", ""),
        ("a" * 49 + "-" + "b" * 49, "a" * 49),
    ],
)
def test_a_label_is_made_of_a_folders_name(folder: str, label: str) -> None:
    """17.30: any directory name with usable characters becomes a hostname label."""
    assert join.to_label(folder) == label
