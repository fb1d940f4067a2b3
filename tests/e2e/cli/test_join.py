"""17.30: beside a running demo `smartgw host URL` makes an app a whole host, for all clusters."""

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
from smartgw.features.apps.cli.options import MEMBERS
from smartgw_hosts.ownership.clusters import owner
from smartgw_hosts.protocol import enrollment
from tests.support.demo import Demo
from tests.support.gateway import wait_until
from tests.support.plain_app import USED, OwnApp, use
from tests.support.programs import SMARTGW, Program
from tests.support.servers import PATIENCE, free_port

CLUSTERS = ("east", "north", "west")
# What a variable of the shell holds must not reach a demo (10.1).
BAIT = {"SMARTGW_TOKEN": "of-production", "SMARTGW_ENDPOINT": "127.0.0.1:1"}


@pytest.fixture(scope="module")
def demo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Demo]:
    with Demo(tmp_path_factory.mktemp("demo"), "--port", "0", "--hosts", "1") as running:
        yield running.ready()


class Host:
    """`smartgw host` in a folder, with what it has printed."""

    def __init__(self, folder: Path, *argv: str) -> None:
        folder.mkdir(exist_ok=True)
        self._process = Program([*SMARTGW, "host", *argv], cwd=folder, env={**os.environ, **BAIT})

    @property
    def log(self) -> str:
        return self._process.errors

    def url(self) -> str:
        """The URL that it prints once the app is served."""
        return self._process.stdout.readline().strip()

    def says(self, text: str) -> None:
        """Wait until the log has a text."""
        wait_until(lambda: text in self.log, within=60, what=lambda: f"{text!r} in {self.log}")

    def end(self, number: signal.Signals = signal.SIGINT) -> int:
        """End it; returns the exit code."""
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
    """What came of using an app, through each gateway or that of one cluster."""
    clusters = demo.facts()["clusters"]
    gateways = [f"http://{one['http']}" for one in clusters if by in ("", one["id"])]

    async def all_of_them() -> list[Any]:
        return [await use(gateway, hostname, name) for gateway in gateways]

    return asyncio.run(all_of_them())


def status(demo: Demo, hostname: str, cluster: str) -> int:
    """What a GET gives at the gateway of a cluster."""
    (address,) = (one["http"] for one in demo.facts()["clusters"] if one["id"] == cluster)
    client = HTTPConnection(address, timeout=PATIENCE)
    try:
        client.request("GET", "/", headers={"Host": hostname})
        return client.getresponse().status
    finally:
        client.close()


@pytest.mark.parametrize("cluster", CLUSTERS)
def test_an_own_app_by_one_command(demo: Demo, tmp_path: Path, cluster: str) -> None:
    """17.30: named after the folder, whichever cluster owns it: GET, POST, upload and WebSocket
    work through all gateways, with a limit that a page of many files does not reach.
    """
    name = name_owned_by(cluster)
    with OwnApp(name) as app, host(tmp_path / name, f"{app.url}/", *of(demo)) as running:
        url = running.url()
        port = demo.facts()["clusters"][0]["http"].rpartition(":")[2]
        assert url == f"http://{name}.smart-app.localhost:{port}/", running.log
        assert used(demo, f"{name}.smart-app.localhost", name) == [USED] * 3


def test_what_was_decided_about_the_app_stays(
    demo: Demo, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """17.30: of an app that is registered already only a limit that nobody chose is another one."""
    assert set(MEMBERS) == set(AppWrite.model_fields)
    name = name_owned_by("east", "decided")
    there = ["--dir", str(demo.folder), "--json"]
    decided = ["--sticky", "cookie", "--timeout", "300", "--labels", "tier=gold"]
    assert main(["apps", "set", name, *decided, *there]) == 0
    before = json.loads(capsys.readouterr().out)
    with OwnApp(name) as app, host(tmp_path, app.url, "--app", name, *of(demo)) as running:
        assert running.url(), running.log
    assert main(["apps", "show", name, *there]) == 0
    after = json.loads(capsys.readouterr().out)
    assert {member: after[member] for member in MEMBERS} == {
        **{member: before[member] for member in MEMBERS},
        "limit": 6000,
    }


def test_it_can_be_started_again_and_beside_another(demo: Demo, tmp_path: Path) -> None:
    """17.30: nothing that one start leaves behind is in the way of the next: the same command,
    after Ctrl-C or SIGKILL, another port, and a second app of the same folder.
    """
    folder = tmp_path / "Mein Büro (2)"
    with OwnApp("one") as one, OwnApp("two") as two:
        for app, number in ((one, signal.SIGINT), (one, signal.SIGKILL), (two, signal.SIGTERM)):
            with host(folder, app.url, *of(demo)) as running:
                assert "//mein-buro-2.smart-app.localhost:" in running.url(), running.log
                assert used(demo, "mein-buro-2.smart-app.localhost", app.name) == [USED] * 3
                assert running.end(number) in (0, -signal.SIGKILL)
        with host(folder, one.url, *of(demo)) as first:
            assert first.url()
            with host(folder, two.url, *of(demo)) as second:
                assert "//mein-buro-2-2.smart-app.localhost:" in second.url(), second.log
                assert used(demo, "mein-buro-2-2.smart-app.localhost", "two") == [USED] * 3
                assert used(demo, "mein-buro-2.smart-app.localhost", "one") == [USED] * 3


def test_the_first_host_may_have_an_id_of_its_own(demo: Demo, tmp_path: Path) -> None:
    found = join.find(demo.folder)
    assert found is not None
    without_hosts = replace(found, folder=tmp_path)
    member = join.join(without_hosts, apps=["named"], cluster_id=None, host_id="gpu-1", key=None)
    assert member.key.is_relative_to(tmp_path)
    assert member.key.exists()


def test_it_waits_for_the_app(demo: Demo, tmp_path: Path) -> None:
    """17.30: an app that does not listen yet is told, and waited for."""
    port = free_port()
    with host(tmp_path, f"http://localhost:{port}", "--app", "Late One", *of(demo)) as running:
        running.says(f"app at http://localhost:{port} refuses connections: waiting for it")
        with OwnApp("late", port):
            assert "//late-one.smart-app.localhost:" in running.url(), running.log
            assert used(demo, "late-one.smart-app.localhost", "late") == [USED] * 3


def test_the_demos_own_apps_keep_their_names(demo: Demo, tmp_path: Path) -> None:
    """17.30: in a folder that is called as an app of the demo, or as a name that is reserved."""
    with OwnApp("x") as app:
        for folder in ("shop", "verify"):
            with host(tmp_path / folder, app.url, *of(demo)) as running:
                assert f"//{folder}-2.smart-app" in running.url(), running.log


def test_by_hand_beside_a_demo_it_finds_the_demos_bus(demo: Demo, tmp_path: Path) -> None:
    """17.30, 17.31: options that are given keep their meaning, so nobody enrolls this host; it says
    so, and the entry that it prints helps. A foreign bus at the usual port is never asked.
    """
    name = name_owned_by("north", "hand")
    (tmp_path / ".demo").symlink_to(demo.folder)
    main(["keypairs", "create", str(tmp_path / "h.seed")])
    given = ["--app", name, "--cluster", "north", "--id", "by-hand", "--key", "h.seed"]
    listen = ["--listen", f"127.0.0.1:{free_port()}"]
    file = demo.folder / "north-enrollment.toml"
    before = file.read_text()
    with OwnApp(name) as app, host(tmp_path, app.url, *given, *listen) as running:
        running.says("[[host]]")
        running.says("apps = ")
        entry = running.log[running.log.index("[[host]]") :]
        assert enrollment.parse(entry)[0].host_id == "by-hand"
        try:
            file.write_text(f"{before}\n{entry}")
            running.says("a gateway has challenged this host")
            hostname = f"{name}.smart-app.localhost"
            wait_until(lambda: status(demo, hostname, "north") == 200, what="it is served")
            # Only its own cluster knows an app that nobody has registered.
            assert used(demo, hostname, name, "north") == [{**USED, "limit": "600"}]
        finally:
            file.write_text(before)


def test_check_names_the_cluster_that_the_writes_go_to(
    demo: Demo, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """17.31: a host in another cluster than the app's owner, which has none: writes would fail."""
    name = name_owned_by("west", "astray")
    with OwnApp(name) as app:
        argv = ["host", app.url, "--app", name, *of(demo), "--check"]
        assert main([*argv, "--cluster", "east"]) == 1
        told = capsys.readouterr().out
        assert f"failed  owner       west owns {name} and has no healthy host for it" in told
        assert told.endswith("join that cluster: --cluster west\n")
        assert main(argv) == 0, capsys.readouterr().out


# ---- a demo.json that is not to be trusted ----


def planted(folder: Path, address: str) -> Path:
    """A demo.json that names one address for everything."""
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
    """17.30: a demo.json that leads elsewhere is refused, before anybody is asked."""
    planted(tmp_path, address)
    monkeypatch.chdir(tmp_path)
    with pytest.raises(CommandError, match="not a valid demo description"):
        join.find()


def test_another_users_demo_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """17.30: what another user has written, or could have, is not gone by."""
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
    """10.1: a planted demo.json gets no token of the environment to see."""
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
    """17.30: it is a real cluster, which needs more options, or a slip."""
    monkeypatch.chdir(tmp_path)
    planted(tmp_path, "127.0.0.1:9").chmod(0o600)
    with pytest.raises(SystemExit):
        main(["host", "http://127.0.0.1:3000", "--cluster", "esat"])
    assert capsys.readouterr().err.endswith("; or choose one of the demo's clusters: east\n")


def test_without_a_demo_it_says_what_is_needed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """17.30: no demo: the options of a real cluster, and that a demo would do."""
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
    """17.30: any folder's name becomes a hostname label, where anything of it can stand in one."""
    assert join.label_of(folder) == label
