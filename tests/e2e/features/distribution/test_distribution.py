"""The command of an invitation, at a gateway with neither DNS nor a certificate."""

import os
import re
import select
import shutil
import socket
import ssl
import subprocess
import sys
import threading
import zipfile
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from smartgw.base.build import installer, record, wheels
from smartgw.base.build.download import PATH
from smartgw.base.build.record import ROOT
from smartgw.client.client import segment
from smartgw.features.distribution.api import MAX_MIB_PER_MINUTE
from smartgw.features.distribution.commands import checksum_command, install_script, short_command
from smartgw.features.distribution.downloads import load_downloads
from smartgw_hosts.version import own_release
from tests.support.machines.installation import InstalledMachine
from tests.support.processes.servers import WAIT_TIMEOUT, free_port
from tests.support.release.installer_bundle import WHEEL, WHEEL_MIB, WHEEL_PATH, bundle_environment

pytestmark = pytest.mark.needs("curl")


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InstalledMachine]:
    env = bundle_environment(tmp_path_factory.mktemp("bundle"))
    with InstalledMachine(tmp_path_factory.mktemp("m"), env=env) as machine:
        machine.init(f"--acme-directory=https://127.0.0.1:{free_port()}/unreachable")
        yield machine


def paste(line: str, env: Mapping[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["sh", "-c", line],
        env={"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", **(env or {})},
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT,
        check=False,
    )


def script_digest(machine: InstalledMachine) -> str:
    return str(re.findall(r"sum=(\w+)", machine.api.get("/api/v3/installer")["installer"])[0])


def request(machine: InstalledMachine, path: str, source: str) -> HTTPSConnection:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    connection = HTTPSConnection(
        machine.address,
        machine.ports.https,
        timeout=WAIT_TIMEOUT,
        source_address=(source, 0),
        context=context,
    )
    connection.request("GET", path)
    return connection


def status(machine: InstalledMachine, path: str, source: str = "127.0.0.1") -> int:
    with closing(request(machine, path, source)) as connection:
        return connection.getresponse().status


@contextmanager
def serve(handler: type[BaseHTTPRequestHandler]) -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@pytest.mark.parametrize(
    ("invitation", "arguments"),
    [
        ("gateway", "join smartgw-gateway:"),
        ("host --app shop", "host --join smartgw-join:"),
        ("host --app shop --docker", "host docker --join smartgw-join:"),
        ("upgrade", "--role host"),
        ("upgrade --gateway", "--role gateway"),
    ],
)
def test_the_first_line_downloads_and_runs_the_installer(
    machine: InstalledMachine, invitation: str, arguments: str
) -> None:
    line = machine.run("invite", *invitation.split())[1].splitlines()[0]
    result = paste(f"{line} --appended")
    assert result.stdout.startswith(f"{WHEEL_MIB} {arguments}"), result.stderr
    assert result.stdout.endswith(" --appended\n")


@pytest.mark.parametrize(("options", "role"), [((), "host"), (("--gateway",), "gateway")])
def test_an_upgrade_line_comes_with_instructions(
    machine: InstalledMachine, options: tuple[str, ...], role: str
) -> None:
    _, output, notes = machine.run("invite", "upgrade", *options)
    assert output.count("\n") == 1
    assert f"Run this on each {role} in turn, with sudo" in notes
    assert f"It installs version {own_release()}." in notes


def test_an_app_id_cannot_inject_shell_text(machine: InstalledMachine) -> None:
    app = "a';$(id)`id`\"&"
    machine.api.post("/api/v3/changes", {"apps": {app: {"tenant": "acme"}}})
    created = machine.api.post(f"/api/v3/apps/{segment(app)}/join-tokens", {})
    assert paste(created["command"]).stdout == f"{WHEEL_MIB} host --join {created['join']}\n"


def test_a_proxy_is_used_and_a_dead_gateway_is_skipped(machine: InstalledMachine) -> None:
    class Proxy(BaseHTTPRequestHandler):
        def do_CONNECT(self) -> None:
            if self.path != "[2001:db8::2]:443":
                self.send_error(403)
                return
            with socket.create_connection((machine.address, machine.ports.https)) as gateway:
                self.send_response(200)
                self.end_headers()
                other = {gateway: self.connection, self.connection: gateway}
                while ready := select.select(list(other), [], [], WAIT_TIMEOUT)[0]:
                    if not (data := ready[0].recv(65_536)):
                        return
                    other[ready[0]].sendall(data)

    line = checksum_command(script_digest(machine), ["https://192.0.2.1", "https://[2001:db8::2]"])
    with serve(Proxy) as proxy:
        result = paste(line, {"HTTPS_PROXY": proxy})
    assert result.stdout == f"{WHEEL_MIB}\n", result.stderr


def test_the_command_of_another_version_says_so(machine: InstalledMachine) -> None:
    result = paste(checksum_command("0" * 64, [f"https://{machine.address}:{machine.ports.https}"]))
    assert result.returncode == 1
    assert "404" in result.stderr
    assert "Outdated invitation" in result.stderr


@pytest.mark.parametrize("name", ["script", installer.SCRIPT, WHEEL, "host.lock"])
def test_a_tampered_file_is_refused(tmp_path: Path, name: str) -> None:
    (tmp_path / WHEEL).write_bytes(b"wheel")
    installer.write_bundle(ROOT, [tmp_path / WHEEL], tmp_path / "bundle")
    downloads = load_downloads(tmp_path / "bundle", None)

    class Attacker(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            file = downloads.files[self.path.removeprefix(PATH)]
            self.send_response(200)
            self.end_headers()
            if name == ("script" if isinstance(file, bytes) else file.name):
                self.wfile.write(b"print('tampered')")
            else:
                self.wfile.write(file if isinstance(file, bytes) else file.read_bytes())

    with serve(Attacker) as url:
        line = checksum_command(downloads.checksum, [url])
        result = paste(f"{line} host", {installer.DIRECTORY_VARIABLE: str(tmp_path / "target")})
    assert (result.returncode, result.stdout) == (1, "")
    assert "checksum" in result.stderr
    assert name == "script" or name in result.stderr
    assert not (tmp_path / "target").exists()


@pytest.mark.parametrize("case", ["fits", "other platform", "other gateway", "tampered"])
def test_a_host_gets_the_compiled_build_if_possible(tmp_path: Path, case: str) -> None:
    with zipfile.ZipFile(tmp_path / WHEEL, "w") as archive:
        archive.writestr(record.RECORD, record.BuildRecord("", {}).as_json())
        archive.writestr("smart_gateway-1.0.dist-info/RECORD", "")
    build = tmp_path / "smartgw_native/0123"
    build.mkdir(parents=True)
    glibc = 999 if case == "other platform" else 17
    (build / "code.so").write_text(f"\0GLIBC_2.{glibc}\0")
    # The real installer, up to the point where it needs a package index.
    shutil.copytree(ROOT / "infra/locks", tmp_path / "infra/locks")
    script = tmp_path / "smartgw/base/build" / installer.SCRIPT
    script.parent.mkdir(parents=True)
    script.write_text(
        Path(installer.__file__).read_text()
        + "def main(argv, fetch):\n"
        + "    bundle = _Bundle(fetch)\n"
        + f"    bundle.save('host', Path({str(tmp_path / 'saved')!r}))\n"
        + "    print(bundle.wheel)\n"
    )
    installer.write_bundle(tmp_path, [tmp_path / WHEEL], tmp_path / "bundle")
    issuer = load_downloads(tmp_path / "bundle", build)
    served = load_downloads(tmp_path / "bundle", None) if case == "other gateway" else issuer

    class Gateway(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            file = served.files.get(self.path.removeprefix(PATH), b"")
            if case == "tampered" and isinstance(file, bytes) and file.startswith(b"PK"):
                file += b"tampered"
            self.send_response(200 if file else 404)
            self.end_headers()
            self.wfile.write(file if isinstance(file, bytes) else file.read_bytes())

    with serve(Gateway) as url:
        result = paste(checksum_command(issuer.checksum, [url]))
    assert (result.returncode, result.stderr) == (0, "")
    assert (wheels.LOCAL_BUILD in result.stdout) == (case == "fits")
    assert (tmp_path / "saved" / result.stdout.strip()).exists()


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_other_shells_run_the_line(machine: InstalledMachine, shell: str) -> None:
    if shutil.which(shell) is None:
        pytest.skip(f"needs {shell}")
    line = machine.run("invite", "upgrade")[1].strip()
    result = paste('$SHELL -c "$LINE"', {"SHELL": shell, "LINE": f"env {line} 'a b'"})
    assert result.stdout == f"{WHEEL_MIB} --role host a b\n", result.stderr


@pytest.mark.parametrize("invitation", ["gateway", "host --app shop", "host --docker --app a"])
def test_a_line_has_at_most_three_notes(machine: InstalledMachine, invitation: str) -> None:
    blank, *notes = machine.run("invite", *invitation.split())[2].splitlines()
    assert not blank
    assert 1 <= len(notes) <= 3


def test_each_app_of_an_invitation_has_its_own_note(machine: InstalledMachine) -> None:
    notes = machine.run("invite", "host", "--app", "blog", "--app", "wiki")[2].splitlines()
    for app, note in zip(("blog", "wiki"), notes[-2:], strict=True):
        assert note.startswith(f'App "{app}" is public.')
        assert note.endswith(f"smartgw apps set {app} --policy user:NAME")


def test_a_truncated_script_runs_nothing(machine: InstalledMachine) -> None:
    url = f"https://{machine.address}:{machine.ports.https}"
    script = install_script(script_digest(machine), [url])
    assert paste(script).stdout == f"{WHEEL_MIB}\n"
    for length in (*range(1, len(script), 10), len(script) - 1):
        result = paste(script[:length])
        assert result.returncode != 0
        assert not result.stdout


def test_the_short_command_fails_unless_the_whole_script_arrives(tmp_path: Path) -> None:
    curl = tmp_path / "curl"
    curl.write_text('#!/bin/sh\nprintf %s "$RESPONSE"\n')
    curl.chmod(0o755)
    url = "https://api.example.com"
    line = f"PATH={tmp_path}:$PATH; {short_command(url)}"
    script = install_script("0" * 64 + "_1", [url])
    assert "Outdated invitation" in paste(line, {"RESPONSE": script}).stderr
    for length in (0, 1, script.index("${sum") + 5, *range(len(script) - 3, len(script))):
        result = paste(line, {"RESPONSE": script[:length]})
        assert result.returncode != 0
        assert "syntax error" in result.stderr.lower()


def test_an_old_python_hands_over_to_a_newer_one(tmp_path: Path) -> None:
    (tmp_path / WHEEL).write_bytes(b"wheel")
    installer.write_bundle(ROOT, [tmp_path / WHEEL], tmp_path / "bundle")
    downloads = load_downloads(tmp_path / "bundle", None)
    old = tmp_path / "python3"
    old.write_text(
        f"#!{sys.executable}\nimport platform, sys\nplatform.python_version = lambda: '3.10.0'\n"
        "del sys.argv[:2]\nexec(sys.argv[0])\n"
    )
    old.chmod(0o755)

    class Gateway(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            file = downloads.files[self.path.removeprefix(PATH)]
            self.send_response(200)
            self.end_headers()
            self.wfile.write(file if isinstance(file, bytes) else file.read_bytes())

    with serve(Gateway) as url:
        result = paste(f"PATH={tmp_path}:$PATH {checksum_command(downloads.checksum, [url])} -h")
    assert result.stdout.startswith("usage: install"), result.stderr


def test_an_endless_script_is_cut_off() -> None:
    finished = threading.Event()

    class Attacker(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            with suppress(OSError):
                for _ in range(200):
                    self.wfile.write(bytes(1 << 20))
                finished.set()

    with serve(Attacker) as url:
        assert "checksum" in paste(checksum_command("0" * 64, [url])).stderr
    assert not finished.is_set()


def test_an_address_exposes_nothing_but_the_files(machine: InstalledMachine) -> None:
    assert status(machine, WHEEL_PATH) == 200
    for path in ("/api/v3/openapi.json", f"{WHEEL_PATH}/../../../../api/v3/openapi.json", PATH):
        assert status(machine, path) in (400, 404, 421)


def test_each_address_has_a_limited_volume(machine: InstalledMachine) -> None:
    allowed = MAX_MIB_PER_MINUTE // WHEEL_MIB
    statuses = [status(machine, WHEEL_PATH, "127.0.5.1") for _ in range(2 * allowed)]
    assert statuses[0] == 200
    assert 429 in statuses
    assert status(machine, WHEEL_PATH, "127.0.5.2") == 200
