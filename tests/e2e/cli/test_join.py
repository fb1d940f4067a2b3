"""17.30: `smartgw host URL` joins a running demo and serves an app through all clusters."""

import asyncio
import json
import os
import signal
import socket
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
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
from smartgw_hosts.protocol.ids import to_label
from tests.support.container_agent import listing_engine
from tests.support.demo import Demo, demo_request
from tests.support.gateway import wait_until
from tests.support.plain_app import EXPECTED_APP_RESULTS, PlainApp, exercise_app
from tests.support.programs import SMARTGW, Program
from tests.support.servers import WAIT_TIMEOUT, free_port
from tests.support.upstreams import Upstream

CLUSTERS = ("east", "north", "west")
# Values from the shell environment must never be sent to a demo (10.1).
DECOY_ENV = {"SMARTGW_TOKEN": "of-production", "SMARTGW_ENDPOINT": "127.0.0.1:1"}


@pytest.fixture(scope="module")
def demo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Demo]:
    with Demo(tmp_path_factory.mktemp("demo"), "--port", "0", "--hosts", "1") as running:
        yield running.ready()


class Host:
    """A `smartgw host` process running in a directory, with its output captured."""

    def __init__(self, folder: Path, *argv: str) -> None:
        folder.mkdir(exist_ok=True)
        self._process = Program(
            [*SMARTGW, "host", *argv], cwd=folder, env={**os.environ, **DECOY_ENV}
        )

    @property
    def log(self) -> str:
        return self._process.errors

    def url(self) -> str:
        """Return the URL that the command prints once the app is being served."""
        return self._process.stdout.readline().strip()

    def wait_for_log(self, text: str) -> None:
        """Wait until the log contains `text`."""
        wait_until(
            lambda: text in self.log, timeout=60, description=lambda: f"{text!r} in {self.log}"
        )

    def stop(self, number: signal.Signals = signal.SIGINT) -> int:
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
        running.stop(signal.SIGKILL)
        running.close()


def demo_args(demo: Demo) -> tuple[str, str]:
    return "--dir", str(demo.folder)


def name_owned_by(cluster: str, prefix: str = "own") -> str:
    return next(name for n in range(99) if owner(name := f"{prefix}-{n}", CLUSTERS) == cluster)


def used(demo: Demo, hostname: str, name: str, via_cluster: str = "") -> list[Any]:
    """Exercise an app through every gateway, or one cluster's, and return the results."""
    clusters = demo.manifest()["clusters"]
    gateways = [f"http://{entry['http']}" for entry in clusters if via_cluster in ("", entry["id"])]

    async def use_all_gateways() -> list[Any]:
        return [await exercise_app(gateway, hostname, name) for gateway in gateways]

    return asyncio.run(use_all_gateways())


def status(demo: Demo, hostname: str, cluster: str) -> int:
    """Return the status of a GET request to the cluster's gateway."""
    (address,) = (entry["http"] for entry in demo.manifest()["clusters"] if entry["id"] == cluster)
    client = HTTPConnection(address, timeout=WAIT_TIMEOUT)
    try:
        client.request("GET", "/", headers={"Host": hostname})
        return client.getresponse().status
    finally:
        client.close()


@pytest.mark.parametrize("cluster", CLUSTERS)
def test_one_command_serves_a_users_app(demo: Demo, tmp_path: Path, cluster: str) -> None:
    """17.30: the app is named after its directory and works whichever cluster owns it.

    GET, POST, uploads and WebSocket work through all gateways, and the rate limit is high enough
    for a page with many assets.
    """
    name = name_owned_by(cluster)
    with PlainApp(name) as app, host(tmp_path / name, f"{app.url}/", *demo_args(demo)) as running:
        url = running.url()
        port = demo.manifest()["clusters"][0]["http"].rpartition(":")[2]
        assert url == f"http://{name}.smart-app.localhost:{port}/", running.log
        assert used(demo, f"{name}.smart-app.localhost", name) == [EXPECTED_APP_RESULTS] * 3


@pytest.mark.slow
def test_the_docker_agent_needs_no_token(
    demo: Demo, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """13.32: a labeled app takes writes through all gateways, even if it hashes elsewhere."""
    name = name_owned_by("west", "labeled")
    hostname = f"{name}.smart-app.localhost"
    with PlainApp(name) as app:
        labels = {"smartgw.app": name, "smartgw.port": app.url.rpartition(":")[2]}
        with closing(Upstream(listing_engine(web=labels))) as engine:
            monkeypatch.setenv("DOCKER_HOST", f"tcp://127.0.0.1:{engine.port}")
            with host(tmp_path, "--docker", *demo_args(demo)) as running:
                assert running.url().startswith(f"http://{hostname}:"), running.log
                wait_until(
                    lambda: all(status(demo, hostname, cluster) == 200 for cluster in CLUSTERS),
                    description=lambda: running.log,
                )
                expected = {**EXPECTED_APP_RESULTS, "limit": "600"}  # the gateway's default
                assert used(demo, hostname, name) == [expected] * 3
                assert running.stop() == 0


def test_existing_app_settings_are_preserved(
    demo: Demo, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """17.30: for an already registered app, only a rate limit left at its default changes."""
    assert set(WRITABLE_FIELDS) == set(AppWrite.model_fields)
    name = name_owned_by("east", "decided")
    demo_options = ["--dir", str(demo.folder), "--json"]
    chosen_options = ["--sticky", "cookie", "--timeout", "300", "--labels", "tier=gold"]
    assert main(["apps", "set", name, *chosen_options, *demo_options]) == 0
    before = json.loads(capsys.readouterr().out)
    with PlainApp(name) as app, host(tmp_path, app.url, "--app", name, *demo_args(demo)) as running:
        assert running.url(), running.log
    assert main(["apps", "show", name, *demo_options]) == 0
    after = json.loads(capsys.readouterr().out)
    assert {field: after[field] for field in WRITABLE_FIELDS} == {
        **{field: before[field] for field in WRITABLE_FIELDS},
        "limit": 6000,
    }


def test_host_can_restart_and_run_alongside_another(demo: Demo, tmp_path: Path) -> None:
    """17.30: state left by one run never blocks the next.

    This covers rerunning after Ctrl-C or SIGKILL, changing the port, and running a second app from
    the same directory.
    """
    folder = tmp_path / "Mein Büro (2)"
    with PlainApp("one") as first_app, PlainApp("two") as second_app:
        for app, number in (
            (first_app, signal.SIGINT),
            (first_app, signal.SIGKILL),
            (second_app, signal.SIGTERM),
        ):
            with host(folder, app.url, *demo_args(demo)) as running:
                assert "//mein-buro-2.smart-app.localhost:" in running.url(), running.log
                assert (
                    used(demo, "mein-buro-2.smart-app.localhost", app.name)
                    == [EXPECTED_APP_RESULTS] * 3
                )
                assert running.stop(number) in (0, -signal.SIGKILL)
        with host(folder, first_app.url, *demo_args(demo)) as first:
            assert first.url()
            with host(folder, second_app.url, *demo_args(demo)) as second:
                assert "//mein-buro-2-2.smart-app.localhost:" in second.url(), second.log
                assert (
                    used(demo, "mein-buro-2-2.smart-app.localhost", "two")
                    == [EXPECTED_APP_RESULTS] * 3
                )
                assert (
                    used(demo, "mein-buro-2.smart-app.localhost", "one")
                    == [EXPECTED_APP_RESULTS] * 3
                )


def test_first_host_can_have_a_custom_id(demo: Demo, tmp_path: Path) -> None:
    found = join.find(demo.folder)
    assert found is not None
    without_hosts = replace(found, folder=tmp_path)
    field = join.join(without_hosts, apps=["named"], cluster_id=None, host_id="gpu-1", key=None)
    assert field.key.is_relative_to(tmp_path)
    assert field.key.exists()


def test_host_waits_for_the_app(demo: Demo, tmp_path: Path) -> None:
    """17.30: if the app is not listening yet, the host says so and waits."""
    port = free_port()
    with host(
        tmp_path, f"http://localhost:{port}", "--app", "Late One", *demo_args(demo)
    ) as running:
        running.wait_for_log(f"app at http://localhost:{port} refuses connections: waiting for it")
        with PlainApp("late", port):
            assert "//late-one.smart-app.localhost:" in running.url(), running.log
            assert used(demo, "late-one.smart-app.localhost", "late") == [EXPECTED_APP_RESULTS] * 3


def test_the_demos_own_apps_keep_their_names(demo: Demo, tmp_path: Path) -> None:
    """17.30: a host can join from a directory that has a reserved or demo app name."""
    with PlainApp("x") as app:
        for folder in ("shop", "verify"):
            with host(tmp_path / folder, app.url, *demo_args(demo)) as running:
                assert f"//{folder}-2.smart-app" in running.url(), running.log


def test_manually_configured_host_finds_the_demos_nats(demo: Demo, tmp_path: Path) -> None:
    """17.30, 17.31: with explicit options, the host is not enrolled automatically.

    The host prints a working enrollment entry, and never contacts an unrelated NATS server on the
    default port.
    """
    name = name_owned_by("north", "hand")
    (tmp_path / ".demo").symlink_to(demo.folder)
    main(["keypairs", "create", str(tmp_path / "h.seed")])
    explicit_options = ["--app", name, "--cluster", "north", "--id", "by-hand", "--key", "h.seed"]
    listen = ["--listen", f"127.0.0.1:{free_port()}"]
    file = demo.folder / "north-enrollment.toml"
    before = file.read_text()
    with PlainApp(name) as app, host(tmp_path, app.url, *explicit_options, *listen) as running:
        running.wait_for_log("[[host]]")
        running.wait_for_log("apps = ")
        entry = running.log[running.log.index("[[host]]") :]
        assert enrollment.parse(entry)[0].host_id == "by-hand"
        try:
            file.write_text(f"{before}\n{entry}")
            running.wait_for_log("a gateway has challenged this host")
            hostname = f"{name}.smart-app.localhost"
            wait_until(lambda: status(demo, hostname, "north") == 200, description="it is served")
            # An unregistered app is known only in its host's cluster.
            assert used(demo, hostname, name, "north") == [{**EXPECTED_APP_RESULTS, "limit": "600"}]
        finally:
            file.write_text(before)


def test_choosing_a_cluster_pins_a_new_app(demo: Demo, tmp_path: Path) -> None:
    """4.18: the first POST works through every cluster, and a later host takes nothing over."""
    name = name_owned_by("west", "chosen")
    with PlainApp(name) as app:
        argv = (app.url, "--app", name, *demo_args(demo), "--cluster")
        with host(tmp_path, *argv, "north") as first:
            assert first.url()
            first.wait_for_log(f'Pinned app "{name}" to cluster north')
            for index in range(len(CLUSTERS)):
                response = demo_request(demo.manifest(), "/", "POST", app=name, cluster_index=index)
                assert response[0] == 200, response
            with host(tmp_path, *argv, "west") as second:
                second.wait_for_log(f"north owns {name}, so a host in west is only a fallback")


def test_check_names_the_cluster_that_receives_writes(
    demo: Demo, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """17.31: the check warns that writes will fail if the owner cluster has no hosts."""
    name = name_owned_by("west", "astray")
    with PlainApp(name) as app:
        argv = ["host", app.url, "--app", name, *demo_args(demo), "--check"]
        assert main(argv) == 0, capsys.readouterr().out
        hostname = f"{name}.smart-app.localhost"
        wait_until(lambda: status(demo, hostname, "west") == 503, description="the host to leave")
        capsys.readouterr()
        assert main([*argv, "--cluster", "east"]) == 1
        output = capsys.readouterr().out
        assert f"failed  owner       west owns {name} and has no healthy host for it" in output
        assert output.endswith("join that cluster: --cluster west\n")


# ---- untrusted demo.json ----


def plant_demo_file(folder: Path, address: str) -> Path:
    """Write a demo.json that uses one address for everything."""
    (folder / ".demo").mkdir()
    cluster = {"id": "east", "http": address, "internal": address, "nats": address}
    facts = {"clusters": [cluster], "apps": [], "tokens": {"service": "planted"}}
    (folder / ".demo/demo.json").write_text(json.dumps(facts))
    return folder / ".demo/demo.json"


@pytest.mark.parametrize(
    "address", ["10.0.0.1:80", "localhost:80", "example.com:80", "127.0.0.1", ""]
)
def test_demo_addresses_must_be_loopback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, address: str
) -> None:
    """17.30: a demo.json with a non-loopback address is rejected before any request is sent."""
    plant_demo_file(tmp_path, address)
    monkeypatch.chdir(tmp_path)
    with pytest.raises(CommandError, match="not a valid demo description"):
        join.find()


def test_another_users_demo_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """17.30: a demo.json that another user owns or can write to is not trusted."""
    file = plant_demo_file(tmp_path, "127.0.0.1:9")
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


def test_demo_receives_only_its_own_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """10.1: a planted demo.json never receives a token from the environment."""
    for name, value in DECOY_ENV.items():
        monkeypatch.setenv(name, value)
    received: list[bytes] = []
    with socket.create_server(("127.0.0.1", 0)) as attacker:

        def steal() -> None:
            for _ in range(2):
                with attacker.accept()[0] as connection:
                    received.append(connection.recv(65_536))
                    connection.sendall(b"HTTP/1.1 401 No\r\nContent-Length: 2\r\n\r\n{}")

        attacker_thread = threading.Thread(target=steal, daemon=True)
        attacker_thread.start()
        plant_demo_file(tmp_path, f"127.0.0.1:{attacker.getsockname()[1]}")
        monkeypatch.chdir(tmp_path)
        assert main(["host", "http://127.0.0.1:1"]) == 1
        attacker_thread.join(10)
    assert len(received) == 2
    assert all(b"Bearer planted" in request for request in received)
    assert not any(b"of-production" in request for request in received)


def test_cluster_not_in_the_demo_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """17.30: an unknown cluster name is reported as either a real cluster or a typo."""
    monkeypatch.chdir(tmp_path)
    plant_demo_file(tmp_path, "127.0.0.1:9").chmod(0o600)
    with pytest.raises(SystemExit):
        main(["host", "http://127.0.0.1:3000", "--cluster", "esat"])
    assert capsys.readouterr().err.endswith("; or choose one of the demo's clusters: east\n")


def test_missing_demo_error_lists_required_options(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """17.30: the error lists the options for a real cluster and suggests starting a demo."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv(join.STARTED_AS, raising=False)
    with pytest.raises(SystemExit) as exit_info:
        main(["host", "http://127.0.0.1:3000"])
    assert exit_info.value.code == 2
    output = capsys.readouterr().err
    assert all(text in output for text in ("--cluster", "--key", "--dir", "add --join"))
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
def test_label_is_derived_from_directory_name(folder: str, label: str) -> None:
    """17.30: any directory name with usable characters becomes a hostname label."""
    assert to_label(folder) == label
