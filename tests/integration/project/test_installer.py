"""The installer, with a tiny package in place of the gateway.

tests/e2e/guides/test_upgrade_and_backup.py runs it with the real package under systemd.
"""

import os
import platform
import re
import shlex
import signal
import subprocess
import sys
import tomllib
import zipfile
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from infra.release import artifacts
from smartgw.base.build import installer
from smartgw.base.build.extras import build_tools_command
from smartgw.client.systemd import unit_file
from tests.support.gateways.gateway import wait_until
from tests.support.paths import REPO
from tests.support.project.lock_files import pins

PYTHON = f"python3.{sys.version_info.minor}"
PROGRAM = """
import os, sys

def main():
    print(VERSION, flush=True)
    if "--verify" in sys.argv and os.environ.get("BROKEN_RELEASE") == VERSION:
        sys.exit("cannot load a dependency")
    if "--wait" in sys.argv:
        sys.stdin.read()
    sys.exit(7 if {"--fail", "upgrade"} & set(sys.argv) else 0)

if __name__ == "__main__":
    main()
"""


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    folder = tmp_path / "with space"
    monkeypatch.setenv(installer.DIRECTORY_VARIABLE, str(folder))
    return folder


def release(root: Path, version: str, lock: str = "") -> Path:
    """Build a release beside `root`, and return its installer."""
    out = root.with_name(version)
    source = out / "source"
    (source / "infra/locks").mkdir(parents=True)
    for name in ("smartgw", "install"):
        (source / name).symlink_to(REPO / name)
    for name in installer.LOCKS:
        (source / "infra/locks" / name).write_text(lock)
    info = f"smart_gateway-{version}.dist-info"
    files = {
        "smartgw/__main__.py": PROGRAM.replace("VERSION", repr(version)),
        "smartgw/base/build/compiler.py": "installation_note = str",
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: smart-gateway\nVersion: {version}\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/entry_points.txt": "[console_scripts]\nsmartgw = smartgw.__main__:main\n",
    }
    files[f"{info}/RECORD"] = "".join(f"{name},,\n" for name in files)
    with zipfile.ZipFile(out / f"smart_gateway-{version}-py3-none-any.whl", "w") as wheel:
        for name, text in files.items():
            wheel.writestr(name, text)
    artifacts.bundle(source, out)
    return out / "install"


def start(script: Path, *arguments: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, script, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        umask=0o077,
    )


def run(script: Path, *arguments: str, code: int = 0) -> str:
    process = start(script, *arguments)
    output = "".join(process.communicate())
    assert process.returncode == code, output
    return output


def current(root: Path) -> str:
    return subprocess.check_output([root / "bin/smartgw"], text=True).strip()


def kept(root: Path) -> list[str]:
    return sorted(name.partition("-")[0] for name in os.listdir(root / "versions"))


@pytest.mark.parametrize(
    ("role", "extras"),
    [
        ("build", ""),
        ("host", "tunnel containers kubernetes terminal"),
        ("gateway", "tunnel kubernetes terminal gateway embedded dns-providers native"),
    ],
)
def test_the_locks_have_the_tested_versions(role: str, extras: str) -> None:
    """If this fails, run infra/locks/update."""
    locked = pins(f"infra/locks/{role}.lock")
    tested = pins("requirements-dev.lock")
    for name, pin in locked.items():
        assert pin.split()[0] == tested[name].split()[0], name
    document = tomllib.loads((REPO / "pyproject.toml").read_text())
    project = document["project"]
    needed = project["dependencies"] if extras else document["build-system"]["requires"]
    for extra in extras.split():
        needed += project["optional-dependencies"][extra]
    assert {canonicalize_name(Requirement(line).name) for line in needed} <= locked.keys()


@pytest.mark.parametrize(
    ("abi", "machine", "glibc", "compiled"),
    [
        ("cp315", "x86_64", 34, True),
        ("cp315", "x86_64", 31, False),
        ("cp315", "x86_64", 0, False),
        ("cp315", "aarch64", 36, False),
        ("cp315t", "x86_64", 36, False),
    ],
)
def test_a_compiled_wheel_must_fit(abi: str, machine: str, glibc: int, compiled: bool) -> None:
    names = ["a-1-py3-none-any.whl", "a-1-cp315-cp315-manylinux_2_34_x86_64.whl"]
    assert installer.choose_wheel(names, abi=abi, machine=machine, glibc=glibc) == names[compiled]


def test_a_32_bit_python_gets_no_wheel_for_its_64_bit_kernel(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    abi = f"cp3{sys.version_info.minor}{sys.abiflags}"
    names = ["a-1-py3-none-any.whl", f"a-1-{abi}-{abi}-manylinux_2_17_{platform.machine()}.whl"]
    assert installer.wheel_for_this_machine(names) == names[1]
    monkeypatch.setattr(sys, "maxsize", 2**31 - 1)
    assert installer.wheel_for_this_machine(names) == names[0]


@pytest.mark.extended
@pytest.mark.parametrize("pattern", ["*.whl", "host.lock"])
def test_a_changed_file_is_refused(root: Path, pattern: str) -> None:
    script = release(root, "1")
    (file,) = script.parent.glob(pattern)
    file.write_bytes(file.read_bytes() + b"\n")
    assert f"{file.name} does not match its checksum" in run(script, "--role=host", code=1)
    assert not root.exists()


@pytest.mark.external
def test_a_dependency_with_another_hash_is_refused(root: Path) -> None:
    script = release(root, "1", f"idna==3.10 --hash=sha256:{'0' * 64}\n")
    assert "0" * 64 in run(script, code=1)
    assert not root.exists()


@pytest.mark.slow
def test_an_interrupted_or_failed_run_leaves_nothing(root: Path) -> None:
    script = release(root, "1")
    with start(script) as process:
        wait_until(lambda: any(root.glob("versions/*/pyvenv.cfg")))
        process.send_signal(signal.SIGTERM)
        assert "interrupted" in process.communicate()[1]
    assert not root.exists()
    assert "removed again" in run(script, "host", "--fail", code=7)
    assert not root.exists()


def test_an_interruption_ends_a_program_that_is_just_starting(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    popen = subprocess.Popen
    started = []

    def start_and_interrupt(*args: Any, **kwargs: Any) -> subprocess.Popen[bytes]:
        started.append(popen(*args, **kwargs))
        signal.raise_signal(signal.SIGTERM)
        return started[0]

    monkeypatch.setattr(subprocess, "Popen", start_and_interrupt)
    with installer._on_signals(installer._interrupt), pytest.raises(KeyboardInterrupt):
        installer._run(sys.executable, "-c", "import time; time.sleep(20)")
    assert started[0].wait() == -signal.SIGKILL


@pytest.mark.slow
def test_a_failed_command_keeps_the_version_for_a_rollback(root: Path) -> None:
    run(release(root, "1"), "--role=host")
    run(release(root, "2"))
    run(release(root, "3"), "host", "--fail", code=7)
    assert (current(root), kept(root)) == ("2", ["1", "2"])


@pytest.mark.slow
def test_nothing_is_switched_to_an_environment_that_cannot_run(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = release(root, "1"), release(root, "2")
    run(first, "--role=host")
    monkeypatch.setenv("BROKEN_RELEASE", "2")
    assert "cannot load a dependency" in run(second, code=1)
    assert (current(root), kept(root)) == ("1", ["1"])
    monkeypatch.setenv("BROKEN_RELEASE", "1")
    run(second)
    for script in (first, root / "install"):
        assert "failed its check" in run(script, "--rollback", code=1)
        assert current(root) == "2"


@pytest.mark.parametrize(
    ("manager", "prefix", "packages"),
    [
        ("apt-get", "/usr", f"gcc libc6-dev {PYTHON}-dev"),
        ("apt-get", "/opt/python", "gcc libc6-dev"),
        ("dnf", "/usr", f"gcc {PYTHON}-devel"),
        ("dnf", "/usr/local", "gcc"),
    ],
)
def test_only_a_system_python_needs_a_package_for_its_headers(
    manager: str, prefix: str, packages: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / manager).symlink_to("/bin/true")
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(sys, "base_prefix", prefix)
    assert build_tools_command().endswith(f"{manager} install -y {packages}")


def fake_python(folder: Path, prefix: str) -> str:
    """Create a program that answers the installer's question like the Python in `prefix`."""
    folder.mkdir()
    (folder / PYTHON).write_text(f"#!/bin/sh\necho {prefix}\n")
    (folder / PYTHON).chmod(0o755)
    return str(folder / PYTHON)


def test_root_avoids_a_python_in_a_home_directory(
    root: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    private = fake_python(tmp_path / "shims", "/root/.pyenv/versions/3")
    public = fake_python(tmp_path / "bin", "/opt/python")
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(sys, "base_prefix", "/root/.pyenv/versions/3")
    monkeypatch.setenv("PATH", f"{tmp_path}/shims")
    assert installer.better_python() is None
    with monkeypatch.context() as old:
        old.setattr(installer, "is_supported_python", lambda: False)
        assert installer.better_python() == private
    monkeypatch.setenv("PATH", f"{tmp_path}/shims:{tmp_path}/bin")
    assert installer.better_python() == public
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert installer.better_python() is None


def fake_environment(folder: Path, prefix: Path | str) -> Path:
    folder.mkdir(parents=True)
    (folder / "pyvenv.cfg").write_text(f"home = {prefix}/bin\n")
    return folder


def test_the_installed_python_need_not_stay_on_the_path(
    root: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With pyenv, it is there only in a clone, because of .python-version."""
    python = fake_python(tmp_path / "bin", "/opt/python")
    (fake_environment(root / "versions/1", tmp_path) / "installed").touch()
    (root / "history").write_text("1\n")
    monkeypatch.setenv("PATH", "/nonexistent")
    monkeypatch.setattr(installer, "is_supported_python", lambda: False)
    assert installer.better_python() == python
    if os.geteuid() == 0:  # Another user has recreated its folder.
        os.chown(tmp_path / "bin", 65_534, -1)
        assert installer.better_python() is None


def test_a_moved_unit_mounts_only_its_new_python(tmp_path: Path) -> None:
    old = fake_environment(tmp_path / "old", "/home/ann/3.11")
    new = fake_environment(tmp_path / "new", "/home/ann/100% new")
    public = fake_environment(tmp_path / "public", "/opt/python")
    settings = "BindReadOnlyPaths=/home/ann/3.11\nBindReadOnlyPaths=/home/ann/ca.pem\n"
    command = [f"{old}/bin/python"]
    text = unit_file(comment="", description="", command=command, user="a", settings=settings)
    for source, target, mounts in (
        (old, new, ['"/home/ann/100%% new"']),
        (new, public, []),
        (public, old, ["/home/ann/3.11"]),
    ):
        text = installer._moved_unit(tmp_path / "unit", text, source, target)
        assert re.findall("BindReadOnlyPaths=(.*)", text) == [*mounts, "/home/ann/ca.pem"]


def test_a_gateway_is_not_moved_to_a_python_that_it_cannot_see(
    root: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    unit = tmp_path / "smartgw.service"
    unit.write_text(f'[Service]\nExecStart="{root}/versions/1-0123456789-gateway/bin/python"\n')
    monkeypatch.setattr(installer, "UNITS", tmp_path)
    monkeypatch.setattr(sys, "base_prefix", "/home/ann/python")
    assert installer.main([]) == 1
    assert "hides the Python in /home/ann/python" in capsys.readouterr().err
    assert not root.exists()
    unit.write_text(f"{unit.read_text()}BindReadOnlyPaths=/home/ann/python\n")
    installer._require_visible_python(installer._Installation())


@pytest.mark.slow
def test_concurrent_runs_share_one_readable_environment(root: Path) -> None:
    script = release(root, "1")
    processes = [start(script, "host") for _ in range(3)]
    outputs, errors = zip(*(process.communicate() for process in processes), strict=True)
    assert outputs == ("1\n",) * 3
    assert "".join(errors).count("Installing") == 1
    assert [path for path in (root, *root.rglob("*")) if not path.stat().st_mode & 0o004] == []


@pytest.mark.slow
def test_the_directory_for_added_packages_is_on_the_path(root: Path) -> None:
    """Python skips a missing directory, and version 3.15 also warns about it at every start."""
    run(release(root, "1"), "--role=host")
    (python,) = root.glob("versions/*/bin/python")
    path = subprocess.check_output([python, "-Ic", "import sys; print(sys.path)"], text=True)
    assert str(root / "packages") in path
    run(root / "install", "--uninstall")
    assert not root.exists()


@pytest.mark.slow
def test_only_unused_versions_are_removed(root: Path) -> None:
    with start(release(root, "1"), "host", "--wait") as host:
        assert host.stdout is not None
        assert host.stdout.readline() == "1\n"
        run(release(root, "2"))
        run(release(root, "3"))
        assert (current(root), kept(root)) == ("3", ["1", "2", "3"])
        assert "still in use" in run(root / "install", "--uninstall", code=1)
    run(root / "install", "--rollback")
    assert (current(root), kept(root)) == ("2", ["2", "3"])
    run(root / "install", "--uninstall")
    assert not root.exists()


@pytest.mark.slow
def test_another_version_leaves_a_running_gateway_alone(root: Path) -> None:
    other = release(root, "2")
    with start(release(root, "1"), "run", "--dir", "/nonexistent", "--wait") as gateway:
        assert gateway.stdout is not None
        assert gateway.stdout.readline() == "1\n"
        assert run(other, "join").startswith("1\n")
        assert run(other, "init", "--help").startswith("1\n")
        assert run(other, "host").startswith("2\n")
        assert "Upgrading" not in run(other, "--role=host")
        # The tiny package's `upgrade` always fails.
        assert "Upgrading the gateway" in run(other, code=1)
        assert (current(root), kept(root)) == ("1", ["1"])


@pytest.mark.slow
def test_a_removed_machine_joins_in_the_offered_version(root: Path, tmp_path: Path) -> None:
    with start(release(root, "1"), "run", "--dir", str(tmp_path), "--wait") as gateway:
        assert gateway.stdout is not None
        assert gateway.stdout.readline() == "1\n"
        (tmp_path / "left").touch()
        assert run(release(root, "2"), "join").startswith("2\n")
        assert current(root) == "2"


@pytest.mark.extended
@pytest.mark.skipif(os.geteuid() != 0, reason="changing the user requires root")
@pytest.mark.parametrize(("user", "found"), [("root", 1), ("nobody", 0)])
def test_gateways_of_other_users_are_not_upgraded(root: Path, user: str, found: int) -> None:
    words = [f"{root}/versions/1/bin/python", "-c", "echo; read line", "run", "--dir", "/srv"]
    with subprocess.Popen(
        words, executable="/bin/sh", user=user, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout is not None
        process.stdout.readline()
        assert len(installer._Installation().gateways()) == found


@pytest.mark.extended
@pytest.mark.skipif(os.geteuid() != 0, reason="chroot requires root")
def test_a_container_cannot_pose_as_a_gateway(root: Path, tmp_path: Path) -> None:
    python = root / "versions/1/bin/python"
    python.parent.mkdir(parents=True)
    python.symlink_to(sys.executable)
    script = f"import os; os.chroot({str(tmp_path)!r}); print(flush=True); os.read(0, 1)"
    words = [str(python), "-c", script, "run", "--dir", "/srv"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline()
        assert not installer._Installation().gateways()


@pytest.mark.extended
@pytest.mark.skipif(os.geteuid() != 0, reason="changing the owner requires root")
def test_another_users_directory_is_refused(root: Path) -> None:
    root.mkdir()
    os.chown(root, 65534, -1)
    assert "belongs to another user" in run(release(root, "1"), code=1)


@pytest.mark.extended
def test_a_clone_in_the_target_directory_is_not_overwritten(root: Path) -> None:
    root.mkdir()
    (root / "install").write_text("the clone's script")
    assert "would be lost" in run(release(root, "1"), code=1)
    assert os.listdir(root) == ["install"]


@pytest.mark.extended
def test_uninstalling_keeps_the_users_files(root: Path) -> None:
    (root / "versions/1-0123456789-host" / installer.BUNDLE).mkdir(parents=True)
    (root / "packages/mine").mkdir(parents=True)
    run(release(root, "1"), "--uninstall")
    assert list(root.glob("*/*")) == [root / "packages/mine"]


@pytest.mark.extended
def test_a_module_beside_a_release_is_not_imported(root: Path) -> None:
    script = release(root, "1")
    for name in ("__future__", "pkgutil", "argparse"):
        script.with_name(f"{name}.py").write_text("raise SystemExit('planted')")
    assert "usage:" in run(script, "--help")


@pytest.mark.slow
def test_settings_in_a_parent_directory_are_ignored(root: Path) -> None:
    """This matters only with uv on the PATH."""
    root.with_name("uv.toml").write_text("planted")
    run(release(root, "1"))


@pytest.mark.extended
def test_a_full_disk_is_named(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    uv = root.with_name("uv")
    uv.write_text("#!/bin/sh\necho 'No space left on device'; exit 1\n")
    uv.chmod(0o755)
    monkeypatch.setenv("PATH", str(uv.parent), prepend=os.pathsep)
    assert "The disk is full" in run(release(root, "1"), code=1)
    assert not root.exists()


@pytest.mark.parametrize(
    "folder",
    [
        pytest.param(str(installer._SYSTEM_DIRECTORY), id="system"),
        "/home/ann/.local/share/smartgw-install",
    ],
)
def test_a_host_service_is_never_skipped_silently(
    folder: str, root: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever installed the service's code, root upgrades it and other users are told so."""
    installation = installer._Installation()
    environment = installation.versions / "2-0123456789-host"
    (environment / installer.BUNDLE).mkdir(parents=True)
    (environment / installer.BUNDLE / installer.MANIFEST).touch()
    unit = tmp_path / "smartgw-host@a.service"
    unit.write_text(f"[Service]\nExecStart={folder}/versions/1-0123456789-host/bin/python\n")
    monkeypatch.delenv(installer.DIRECTORY_VARIABLE)
    monkeypatch.setattr(installer, "UNITS", tmp_path)
    monkeypatch.setattr(installer, "_run", lambda *command: "0")  # the service is stopped
    with monkeypatch.context() as user:
        user.setattr(os, "access", lambda path, mode: False)
        with pytest.raises(installer.InstallError, match="put sudo in front"):
            installer._upgrade(installation, environment, "host")
    installer._upgrade(installation, environment, "host")
    assert f"{environment}/bin/python" in unit.read_text()


@pytest.mark.parametrize("takes_over", [True, False])
def test_an_upgrade_starts_a_hosts_new_process_before_it_stops_the_old_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, takes_over: bool
) -> None:
    old, new = tmp_path / "1-0123456789-host", tmp_path / "2-0123456789-host"
    for path in ("bin/python", "lib/python3.15/site-packages/smartgw/cli/host/reload.py"):
        (new / path).parent.mkdir(parents=True)
        (new / path).touch()
    (old / "bin").mkdir(parents=True)
    (old / "bin/python").touch()
    unit = tmp_path / "smartgw-host@a.service"
    text = f"[Service]\nExecStart={old}/bin/python -P -m smartgw host --join-file=a\n"
    text += "NotifyAccess=main\n"
    unit.write_text(text)
    verbs = []

    def systemctl(_program: str, verb: str, *words: str) -> str:
        if verb in ("reload", "restart"):
            verbs.append(verb)
            if not takes_over:
                raise installer.InstallError("the reload failed")
        return "7"

    monkeypatch.setattr(installer, "_run", systemctl)
    monkeypatch.setattr(installer, "_TRIAL_SECONDS", 0)
    if not takes_over:
        with pytest.raises(installer.InstallError, match="back on its previous version"):
            installer._upgrade_host(unit, old, new)
        assert (verbs, unit.read_text()) == (["reload"], text)
        return
    installer._upgrade_host(unit, old, new)
    reload = f"ExecReload={new}/bin/python -P -m smartgw.cli.host.reload {unit}\nNotifyAccess=all\n"
    assert unit.read_text().endswith(reload)
    installer._upgrade_host(unit, new, old)  # this version cannot take over
    assert verbs == ["reload", "restart"]
    assert "ExecReload" not in unit.read_text()


def test_a_launcher_refuses_other_users(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise, it would uninstall that user's own installation."""
    owner = os.geteuid() + 1
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(os, "geteuid", lambda: owner)
    installation = installer._Installation()
    installation.versions.mkdir(parents=True)
    installation.set_history([installation.versions / "1"])
    assert "belongs to another user" in run(installation.launcher, "--uninstall", code=1)


@pytest.mark.parametrize(
    ("older", "newer"),
    list(pairwise(["0.9.0", "0.10.0.dev3", "0.10.0a2", "0.10.0rc2", "0.10.0rc10", "0.10.0", "1"])),
)
def test_versions_are_ordered(older: str, newer: str) -> None:
    assert installer.is_older(older, newer)
    assert not installer.is_older(newer, older)
    assert not installer.is_older(older, f"{older}+bd8ce34")


@pytest.mark.slow
def test_an_older_release_replaces_a_newer_one_only_in_a_rollback(root: Path) -> None:
    older = release(root, "9")
    run(release(root, "10"), "--role=host")
    assert "with --rollback" in run(older, code=1)
    assert "with --rollback" in run(older, "init", code=1)
    assert run(older, "host").startswith("9\n")
    assert current(root) == "10"
    run(older, "--role=host", "--rollback")
    assert current(root) == "9"


def remove_python(root: Path) -> None:
    """Leave the environments as if another interpreter had created them, and was then removed."""
    history = root / "history"
    for environment in list(root.glob("versions/*")):
        version, digest, role = environment.name.split("-")
        name = f"{version}-{digest[::-1]}-{role}"
        for script in (history, root / "install", *environment.glob("bin/[ps][rm]*")):
            script.write_text(script.read_text().replace(environment.name, name))
        python = environment.rename(environment.with_name(name)) / "bin/python"
        python.unlink()
        python.symlink_to(root / "removed")
    (root / "bin/smartgw").unlink()
    (root / "bin/smartgw").symlink_to(installer._Installation().history()[0] / "bin/smartgw")


@pytest.mark.slow
def test_the_command_names_its_repair_after_python_is_removed(root: Path) -> None:
    run(release(root, "1"), "--role=host")
    run(release(root, "2"))
    remove_python(root)
    result = subprocess.run([root / "bin/smartgw"], capture_output=True, text=True, check=False)
    assert result.returncode == 1
    run(Path(shlex.split(result.stderr.partition("To repair it: ")[2])[-1]))
    assert (current(root), kept(root)) == ("2", ["1", "2"])
    run(root / "install", "--rollback")
    assert current(root) == "1"


@pytest.mark.extended
def test_a_unit_repairs_its_environment(
    root: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = release(root, "1")
    (tmp_path / "systemctl").symlink_to("/bin/true")
    for program in ("chmod", "sync"):
        (tmp_path / program).symlink_to(f"/bin/{program}")
    # The repair runs in this process, where the default tier forbids uv. Hide other Pythons too.
    monkeypatch.setenv("PATH", str(tmp_path))
    run(script, "--role=host")
    (environment,) = root.glob("versions/*")
    assert (environment / "bin/python").readlink().name == PYTHON
    subprocess.run([environment / installer.PRESTART], check=True)
    remove_python(root)
    (broken,) = root.glob("versions/*")
    unit = tmp_path / "smartgw-host@a.service"
    command = [str(broken / "bin/python")]
    unit.write_text(unit_file(comment="", description="", command=command, user="a", settings=""))
    # Anyone can write to a parent of the directory, so root must not run the script.
    assert f'ExecStartPre="{broken / installer.PRESTART}" %n' in unit.read_text()
    monkeypatch.setattr(installer, "UNITS", tmp_path)
    assert installer.main(["--repair", unit.name]) == 0
    assert installer._unit_command(unit) == [str(environment / "bin/python")]
    assert (current(root), kept(root)) == ("1", ["1"])
