"""Builds a release from the last commit, and installs its files the way a user would."""

import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from infra.release.__main__ import REPORT, build
from infra.release.artifacts import call, environment
from smartgw.base.build.record import hash_files
from smartgw.machine.cli.options import DEFAULT_PORTS
from tests.support.demo.demo_tutorial import follow_demo_tutorial
from tests.support.guides import walkthroughs
from tests.support.processes.servers import free_port

pytestmark = [
    pytest.mark.external,
    pytest.mark.timeout(3600),
    pytest.mark.needs("git", "gcc", "curl"),
]


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = build([sys.executable], None, tmp_path_factory.mktemp("dist"))
    (folder / REPORT).touch()  # the vulnerability scan is tested separately
    return folder


def test_wheels_are_small(release: Path) -> None:
    (sdk,) = release.glob("smart_gateway_sdk-*.whl")
    assert sdk.stat().st_size < 256 * 2**10
    assert max(wheel.stat().st_size for wheel in release.glob("*.whl")) < 15 * 2**20


def test_the_sdk_works_without_the_gateway(release: Path, tmp_path: Path) -> None:
    (sdk,) = release.glob("smart_gateway_sdk-*.whl")
    imports = "import smartgw_hosts.agent, smartgw_hosts.middleware, smartgw_hosts.write_guard"
    call(environment(sys.executable, tmp_path / "sdk", sdk), "-I", "-c", imports)


def test_the_documented_installation_runs_the_tutorials(
    release: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CC", "false")
    lines = "\n".join(
        walkthroughs.shell_commands(walkthroughs.section("start/install.md", "## Install"))
    )
    monkeypatch.setenv("SMARTGW_INSTALL_DIR", str(tmp_path / "smartgw"))
    subprocess.run(["sh", "-ec", lines], cwd=release, stdout=subprocess.DEVNULL, check=True)
    (python,) = tmp_path.glob("smartgw/versions/*/bin/python")
    monkeypatch.setattr(walkthroughs.Terminal, "python", str(python))
    walkthroughs.follow_gateway_setup(Path(tempfile.mkdtemp(dir=tmp_path)))
    demo = walkthroughs.Demo(Path(tempfile.mkdtemp(dir=tmp_path)))
    try:
        follow_demo_tutorial(demo)
        gateways = json.loads(demo.type("smartgw status --json")[1])["gateways"]
        assert all(entry["status"]["gateway"]["compiled"] for entry in gateways)
        join_with_plain_wheel(demo, release)
    finally:
        demo.stop()
    with tempfile.TemporaryDirectory() as folder:  # short enough for Unix sockets
        serve_one_domain(Path(folder))


def serve_one_domain(folder: Path) -> None:
    """Run the tutorial's `smartgw init` example with a local name and free ports."""
    (line,) = walkthroughs.shell_commands(
        walkthroughs.section("start/first-app.md", "## 3. Start the gateway")
    )
    line = line.replace("example.com", "localhost")
    terminal = walkthroughs.Terminal(folder)
    terminal.ports = {port: str(free_port()) for port in ("443", "3000")}
    ports = [f"--port={name}={free_port()}" for name in DEFAULT_PORTS if name != "https"]
    https_port = terminal.ports["443"]
    try:
        terminal.type("python3 -m http.server 3000 --bind 127.0.0.1 &")
        options = f"--foreground --dir {folder} --address 127.0.0.1 --port https={https_port}"
        terminal.type(f"{line} {options} {' '.join(ports)} &")
        terminal.run_until_success("curl --fail --insecure https://shop.apps.localhost:443/")
    finally:
        terminal.stop()


def join_with_plain_wheel(demo: walkthroughs.Demo, release: Path) -> None:
    """Serve an app through a host that has none of the gateway's dependencies."""
    (wheel,) = release.glob("smart_gateway-*-any.whl")
    token = demo.invite("--app mine")
    demo.python = str(environment(sys.executable, demo.folder / "plain", f"{wheel}[tunnel]"))
    assert f"{wheel}[gateway]" in demo.type("smartgw serve")[1]
    demo.ports["3000"] = str(free_port())
    demo.type("python3 -m http.server 3000 --bind 127.0.0.1 --directory plain &")
    demo.type(f"smartgw host http://127.0.0.1:3000 --join {token} &")
    demo.run_until_success("curl --fail http://mine.smart-app.localhost:8080/")


def test_the_build_is_reproducible(release: Path, tmp_path: Path) -> None:
    umask = os.umask(0o077)
    try:
        rebuilt = build([sys.executable], None, tmp_path)
    finally:
        os.umask(umask)
    first, second = hash_files(release, release), hash_files(rebuilt, rebuilt)
    built = (first.keys() | second.keys()) - {"SHA256SUMS", REPORT}
    assert built
    assert [name for name in built if first.get(name) != second.get(name)] == []


def test_verification_detects_a_changed_byte(release: Path, tmp_path: Path) -> None:
    (wheel,) = release.glob("*-cp3*.whl")
    verify = (
        environment(sys.executable, tmp_path / "env", wheel),
        "-Im",
        "smartgw",
        "version",
        "--verify",
    )
    call(*verify)
    for pattern in ("smartgw/app.py", "*__mypyc*.so"):
        (file,) = (tmp_path / "env/lib").rglob(pattern)
        content = file.read_bytes()
        file.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
        done = subprocess.run(verify, capture_output=True, text=True)
        named = re.findall(r"^changed .*/(.+)", done.stdout, re.MULTILINE)
        assert (done.returncode, named) == (1, [file.name])
        file.write_bytes(content)
