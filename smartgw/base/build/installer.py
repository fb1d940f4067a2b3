#!/usr/bin/env python3
"""Installs, upgrades and removes Smart Gateway.

The installer reads a *bundle*: this script, the wheels and the lock files, all listed with their
SHA-256 in a manifest. Each bundle gets a virtual environment of its own, which is never modified.
Services refer to their environment by its full path, so a new version cannot disturb them. An
environment keeps its bundle, from which it is built again if its interpreter is removed.

This file runs before anything is installed, so it uses only the standard library. Its syntax is
that of Python 3.8, so that an old Python can start a newer one.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import platform
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

BUNDLE = "bundle"
"""The directory in each environment that keeps the bundle."""
MANIFEST = "manifest.json"
"""Contains `{"version": VERSION, "files": {NAME: SHA256}}`."""
SCRIPT = "installer.py"
LOCKS = ("build.lock", "host.lock", "gateway.lock")
DIRECTORY_VARIABLE = "SMARTGW_INSTALL_DIR"
UNITS = Path("/etc/systemd/system")
PRESTART = "bin/prestart"
"""The script in each environment that a unit runs before it starts, with the unit's name."""

_SYSTEM_DIRECTORY = Path("/opt/smartgw")
_USER_DIRECTORY = ".local/share/smartgw-install"
_HIDDEN = tuple(map(Path, ("/home", "/root", "/run/user", "/tmp", "/var/tmp")))
"""The directories that a unit's ProtectHome= and PrivateTmp= replace with empty ones."""
_SAFE_WORD = re.compile(r"[\w@%$+=,./-]+", re.ASCII)
_TOKEN = re.compile(rb"(?:sgw_|smartgw-(?:join|gateway):|\beyJ)[^\0]{20,}")
_COMPLETE = "installed"
"""The last file written to an environment. It has the pid of the latest installer to use it."""
_ADDED = "packages"
"""The directory for packages that the operator adds. All environments import from it last."""
_SOURCE_ONLY = "nkeys"
"""The only dependency without a wheel. It is pure Python."""
_SETUP_SECONDS = 120.0
"""A command that fails later than this was serving, so its installation is kept."""
_TRIAL_SECONDS = 3.0
"""How long an upgraded host must keep running."""
_RELOAD_MODULE = "smartgw.cli.host.reload"
"""The `ExecReload=` command of a host's unit, which replaces its process without a gap."""
_PRESTART_SCRIPT = """\
#!/bin/sh
test -x {python} && exit
echo {message} >&2
# systemd sets HOME to the service's directory, from which root must not take settings or code.
test "$(id -u)" = 0 && HOME=/root {launcher} --repair "$1" && exit
# systemd would try again within seconds, and flood the journal.
sleep 60
exit 1
"""
_COMMAND_SCRIPT = """\
#!/bin/sh
''':'
# The shell runs these lines, and Python skips them as a string.
test -x {python} && exec {python} "$0" "$@"
echo {message} >&2
exit 1
'''
from smartgw.__main__ import main

raise SystemExit(main())
"""
_PYTHON_REMOVED = "smartgw: the Python that it was installed with has been removed. To repair it: "
_OLDEST_PYTHON = (3, 15)
PYTHON_ADVICE = """\
Install Python 3.15 for all users, next to the system's Python, and run this again.
On Ubuntu, as root:
  add-apt-repository -y ppa:deadsnakes/ppa && apt-get install -y python3.15-venv
On Debian and other systems without such a package, as root with micromamba (mamba.readthedocs.io):
  micromamba create -y -p /opt/python3.15 -c conda-forge python=3.15
  ln -s /opt/python3.15/bin/python3.15 /usr/local/bin/
  rm -r /opt/python3.15/ssl/certs && ln -s /etc/ssl/certs /opt/python3.15/ssl/"""
_EXAMPLES = f"""\
examples:
  sudo ./install init --domain apps.example.com   install, and create the first gateway
  sudo ./install                                  upgrade this machine's gateway and hosts
  ./install --role host                           install only the host and the CLI, without root

Root installs into /opt/smartgw, and other users into their home directory. Set
{DIRECTORY_VARIABLE} to choose another directory.
"""


class InstallError(Exception):
    """The message says what failed and how to fix it."""


def write_bundle(source: Path, wheels: Sequence[Path], out: Path) -> None:
    """Write the bundle for a source tree and its wheels into `out`. Raises OSError."""
    locks = [source / "infra/locks" / name for name in LOCKS]
    out.mkdir(parents=True, exist_ok=True)
    files = {}
    for path in (source / "smartgw/base/build" / SCRIPT, *locks, *wheels):
        content = path.read_bytes()
        (out / path.name).write_bytes(content)
        files[path.name] = hashlib.sha256(content).hexdigest()
    manifest = {"version": wheels[0].name.split("-")[1], "files": files}
    (out / MANIFEST).write_bytes(json.dumps(manifest, indent=1, sort_keys=True).encode())


def choose_wheel(names: Iterable[str], *, abi: str, machine: str, glibc: int) -> str:
    """Return the compiled wheel that fits a platform, or else the pure Python wheel.

    Args:
        names: The files of a bundle.
        abi: The interpreter's ABI tag, such as "cp315".
        machine: The processor architecture, such as "x86_64".
        glibc: The minor version of glibc 2, or 0 on a system without it.
    """
    names = sorted(names)
    for name in names:
        tag = re.search(rf"-{abi}-manylinux_2_(\d+)_{re.escape(machine)}\.whl$", name)
        if tag and int(tag[1]) <= glibc:
            return name
    return next(name for name in names if name.endswith("-py3-none-any.whl"))


def wheel_for_this_machine(names: Iterable[str]) -> str:
    """Return the result of `choose_wheel` for this interpreter. The download script uses it too."""
    libc = re.match(r"glibc 2\.(\d+)", " ".join(platform.libc_ver()))
    # `machine` describes the kernel, which may have 64 bits while Python has 32.
    glibc = int(libc[1]) if libc and sys.maxsize > 2**32 else 0
    return choose_wheel(names, abi=_abi(), machine=platform.machine(), glibc=glibc)


def _abi() -> str:
    return f"cp3{sys.version_info[1]}{getattr(sys, 'abiflags', '')}"


def is_older(version: str, other: str) -> bool:
    """Return whether a version precedes another. The commits of one version have no order."""

    def order(text: str) -> tuple[list[int], int, list[int]]:
        release, *suffix = re.split(r"(dev|a|b|rc)", text.partition("+")[0], maxsplit=1)
        phase, number = suffix or ("final", "")
        return _numbers(release), ("dev", "a", "b", "rc", "final").index(phase), _numbers(number)

    return order(version) < order(other)


def _numbers(text: str) -> list[int]:
    return [int(digits) for digits in re.findall(r"\d+", text)]


def is_supported_python() -> bool:
    """Return whether this Python can run Smart Gateway."""
    return sys.version_info >= _OLDEST_PYTHON


def better_python() -> str | None:
    """Return the Python that the installer should run in, unless that is this one or there is none.

    Root avoids one in a home directory, which other users and running services cannot see.
    """

    def is_private(prefix: str) -> bool:
        return sys.platform == "linux" and os.geteuid() == 0 and bool(_python_mounts(Path(prefix)))

    if is_supported_python() and not is_private(sys.base_prefix):
        return None
    private = None
    for python, prefix in _supported_pythons():
        if not is_private(prefix):
            return python
        private = private or python
    return None if is_supported_python() else private


def _supported_pythons() -> Iterator[tuple[str, str]]:
    """Yield each supported `python3.N` that works, and its prefix, starting with the oldest."""
    # The installed version's Python may have been on the path only in a clone, as with pyenv.
    folders = [*_Installation().python_folders(), *os.get_exec_path()]
    script = f"import sys; print(sys.base_prefix); sys.exit(sys.version_info < {_OLDEST_PYTHON})"
    for minor in range(_OLDEST_PYTHON[1], 30):
        for folder in folders:
            if python := shutil.which(f"python3.{minor}", path=folder):
                result = subprocess.run([python, "-Ic", script], capture_output=True)
                # A version manager's shim is on the path even if its version is not selected.
                if result.returncode == 0:
                    yield python, os.fsdecode(result.stdout).strip()


def _python_folder(environment: Path) -> Path | None:
    """Return the directory of the interpreter that created an environment, even if it is gone."""
    with suppress(OSError):
        if home := re.search(r"(?m)^home = (.+)", (environment / "pyvenv.cfg").read_text("utf-8")):
            return Path(home[1])
    return None


def _others_control(folder: Path) -> bool:
    """Return whether a folder is gone, or whether another user could have put it there."""
    try:
        real = folder.resolve(strict=True)
        owners = {path.lstat().st_uid for path in (folder, *folder.parents, real, *real.parents)}
    except OSError:
        return True
    return sys.platform != "win32" and not owners <= {0, os.geteuid()}


def _python_mounts(prefix: Path) -> list[str]:
    """Return the settings that a sandboxed service needs to see a Python."""
    return read_only_mounts((prefix, prefix.resolve()))


def read_only_mounts(paths: Iterable[Path]) -> list[str]:
    """Return the settings that make paths under a home or temporary directory visible to a service.

    Inside the sandbox, the permissions of their parents do not apply.
    """
    hidden = sorted({path for path in paths if is_hidden(path)})
    outermost = [path for path in hidden if not any(parent in hidden for parent in path.parents)]
    return [f"BindReadOnlyPaths={quote(str(path))}" for path in outermost]


def is_hidden(path: Path) -> bool:
    """Return whether a service sees a path only if it is mounted."""
    return any(folder in _HIDDEN for folder in (path, *path.parents))


def quote(word: str) -> str:
    """Quote a word for a unit file."""
    escaped = word.replace("%", "%%")
    return escaped if _SAFE_WORD.fullmatch(escaped) else json.dumps(escaped, ensure_ascii=False)


def _interpreter() -> str:
    """Return this Python by its versioned name, which stays when `python3` moves to a newer one."""
    name = f"python3.{sys.version_info[1]}{getattr(sys, 'abiflags', '')}"
    versioned = Path(sys.base_prefix, "bin", name)
    return str(versioned) if versioned.exists() else sys.executable


class _Bundle:
    """A trusted manifest, and a function that returns the untrusted content of its files."""

    def __init__(
        self, fetch: Callable[[str], bytes], has_file: Callable[[str], bool] = lambda name: True
    ) -> None:
        self._fetch = fetch
        self._manifest = fetch(MANIFEST)
        try:
            document = json.loads(self._manifest)
            self.version: str = document["version"]
            self._files: dict[str, str] = document["files"]
            self.wheel = wheel_for_this_machine(filter(has_file, self._files))
        except (ValueError, LookupError, TypeError, StopIteration):
            raise InstallError(f"{MANIFEST} is damaged; download the release again") from None
        if not all(re.fullmatch(r"\w[\w.+-]*", name) for name in (self.version, *self._files)):
            raise InstallError(f"{MANIFEST} contains an invalid name; download the release again")
        # An environment works only with the interpreter that created it.
        identity = self._manifest + os.fsencode(_abi() + _interpreter())
        self._digest = hashlib.sha256(identity).hexdigest()[:10]

    def environment_name(self, role: str) -> str:
        return f"{self.version}-{self._digest}-{role}"

    def save(self, role: str, out: Path) -> None:
        """Verify and store the files. A gateway keeps every wheel, to serve other machines."""
        out.mkdir(parents=True)
        (out / MANIFEST).write_bytes(self._manifest)
        for name, expected in self._files.items():
            # A host keeps the pure wheel too, because it fits the system's next Python.
            if role == "host" and "-manylinux_" in name and name != self.wheel:
                continue
            content = self._fetch(name)
            if hashlib.sha256(content).hexdigest() != expected:
                raise InstallError(
                    f"{name} does not match its checksum, so it was damaged or tampered with; "
                    "download it again"
                )
            (out / name).write_bytes(content)


def _own_folder() -> Path:
    return Path(__file__).resolve().parent


def _offered_version(fetch: Callable[[str], bytes] | None) -> str:
    """Return the version of the bundle without building it, or "" if it is missing."""
    if fetch:
        return _Bundle(fetch).version
    if (_own_folder() / MANIFEST).exists():
        return _read_bundle(_own_folder()).version
    project = _own_folder().parent.parent.parent / "pyproject.toml"
    text = project.read_text("utf-8") if project.exists() else ""
    return text.partition('\nversion = "')[2].partition('"')[0]


def _local_bundle(work: Path) -> _Bundle:
    """Return the bundle beside this script, or build the bundle of its clone in `work`."""
    folder = _own_folder()
    if not (folder / MANIFEST).exists():
        source = folder.parent.parent.parent
        if not (source / "pyproject.toml").exists():
            raise InstallError(f"{folder} has no {MANIFEST}; run ./install in a clone or a release")
        _say("Building the package ...")
        _create_environment(work / "tools", source / "infra/locks/build.lock")
        python = _program(work / "tools", "python")
        _run(python, "-IBm", "hatchling", "build", "-t", "wheel", "-d", work, cwd=source)
        folder = work / BUNDLE
        write_bundle(source, list(work.glob("*.whl")), folder)
    return _read_bundle(folder)


def _read_bundle(folder: Path) -> _Bundle:
    return _Bundle(lambda name: (folder / name).read_bytes(), lambda name: (folder / name).exists())


def _create_environment(environment: Path, *locks: Path) -> None:
    """Create a virtual environment with the packages of some lock files, in their order."""
    options = ["--without-pip"] if shutil.which("uv") else []
    try:
        _run(_interpreter(), "-Im", "venv", *options, environment)
    except InstallError as error:
        _check_disk_full(error, environment)
        if "ensurepip is not" not in str(error):  # only Debian's packaging leaves it out
            raise
        # A minimal Debian has no sudo.
        is_root = sys.platform == "linux" and os.geteuid() == 0
        sudo = "" if is_root and "SUDO_USER" not in os.environ else "sudo "
        package = f"python3.{sys.version_info[1]}-venv"
        raise InstallError(
            "Python's venv package is missing. Run this, and try again:\n"
            f"  {sudo}apt-get update && {sudo}apt-get install -y {package}"
        ) from None
    # An isolated build would download a build backend without checking its hash.
    sources = ("--only-binary=:all:", f"--no-binary={_SOURCE_ONLY}", "--no-build-isolation")
    for lock in locks:
        try:
            _install_packages(environment, lock, *sources, "--require-hashes", "-r")
        except InstallError as error:
            _check_disk_full(error, environment)
            variable = "UV_DEFAULT_INDEX" if shutil.which("uv") else "PIP_INDEX_URL"
            raise InstallError(
                f"{error}\nThe dependencies could not be installed. This machine must reach a "
                f"package index (set {variable} for a mirror) that has their wheels for Python "
                f"{platform.python_version()} on {platform.system()} {platform.machine()}."
            ) from None


def _check_disk_full(error: InstallError, environment: Path) -> None:
    if "No space left on device" in str(error):
        folders = f"{environment.parent} and {tempfile.gettempdir()}"
        raise InstallError(f"{error}\nThe disk is full. Free some space for {folders}.") from None


def _install_packages(environment: Path, file: Path, *options: str) -> None:
    python = str(_program(environment, "python"))
    if uv := shutil.which("uv"):
        # Hard links would let a change to uv's cache alter the installed files.
        command = [uv, "pip", "install", "--python", python, "--link-mode=copy"]
    else:
        command = [python, "-Im", "pip", "install", "--no-user", "--no-input", "--no-compile"]
    # uv obeys a uv.toml in any parent of its working directory, and anyone can write one in /tmp.
    _run(*command, "--quiet", "--no-deps", *options, file, cwd=Path(file.anchor))


def _populate(environment: Path, bundle: _Bundle, role: str) -> None:
    _say(f"Installing Smart Gateway {bundle.version} into {environment} ...")
    files = environment / BUNDLE
    bundle.save(role, files)
    _create_environment(environment, files / "build.lock", files / f"{role}.lock")
    _install_packages(environment, files / bundle.wheel, "--no-index")
    python = _program(environment, "python")
    added = environment.parents[1] / _ADDED
    added.mkdir(exist_ok=True)  # Python 3.15 warns at every start if it is missing
    for packages in environment.glob("lib/*/site-packages"):
        _write(packages / "smartgw.pth", f"{added}\n", mode=0o644)
    # Services cannot write bytecode, and would take twice as long to start without it.
    tools = r"site-packages.(pip|setuptools|hatchling|mypyc?)\b"
    with suppress(InstallError):  # a package may contain files for other versions of Python
        _run(python, "-Im", "compileall", "-qq", "-x", tools, environment / "lib")
    _verify(environment, fix="Fix the error above, or run the installer with another Python.")
    if sys.platform != "win32":
        _write_scripts(environment, is_root=os.geteuid() == 0)
    if sys.platform == "linux":
        # uv copies the permissions that a file had when it entered the cache.
        _run("chmod", "-R", "a+rX,go-w", environment)
        _run("sync", "-f", environment)


def _verify(environment: Path, *, fix: str) -> None:
    """Raise InstallError unless an environment is intact, and can load what its role needs."""
    try:
        _run(_program(environment, "python"), "-Im", "smartgw", "version", "--verify")
    except InstallError as error:
        raise InstallError(
            f"{error}\n{environment} failed its check, so nothing was switched to it.\n{fix}"
        ) from None


def _verify_existing(environment: Path) -> None:
    """Like `_verify`, for an environment that an earlier run has created."""
    folder = shlex.quote(str(environment))
    command = f"./install --role {_role_of(environment)}"
    _verify(environment, fix=f"Delete {folder}, and run `{command}` in a clone or a release.")


def _write_scripts(environment: Path, *, is_root: bool) -> None:
    """Write the command and the units' check, as shell scripts because they outlive Python."""
    python = shlex.quote(str(_program(environment, "python")))
    launcher = shlex.quote(str(environment.parents[1] / "install"))
    command = f"sudo {launcher}" if is_root else launcher
    text = _COMMAND_SCRIPT.format(python=python, message=shlex.quote(_PYTHON_REMOVED + command))
    _write(_program(environment, "smartgw"), text, mode=0o755)
    message = _PYTHON_REMOVED + (command if is_root else _install_as_root(environment))
    text = _PRESTART_SCRIPT.format(python=python, launcher=launcher, message=shlex.quote(message))
    _write(environment / PRESTART, text, mode=0o755)


def _install_as_root(environment: Path) -> str:
    """Return the command that moves the services from a user's environment to one of root's."""
    script = shlex.quote(str(environment / BUNDLE / SCRIPT))
    return f"sudo python3 {script} --role {_role_of(environment)}"


def _has_lost_python(environment: Path) -> bool:
    python = _program(environment, "python")
    return python.is_symlink() and not python.exists()


def _version_of(environment: Path) -> str:
    return environment.name.rsplit("-", 2)[0]


def _role_of(environment: Path) -> str:
    return "gateway" if _is_gateway(environment) else "host"


def _program(environment: Path, name: str) -> Path:
    return environment / (f"Scripts/{name}.exe" if sys.platform == "win32" else f"bin/{name}")


def _is_gateway(environment: Path) -> bool:
    return environment.name.endswith("-gateway")


class _Installation:
    """The environments of one user. Every change requires `lock`.

    Attributes:
        link: The `smartgw` command, which runs the current environment.
        launcher: A script that runs the current environment's copy of this installer.
        reserved: The environment of the command being run, and those to restore if it fails.
    """

    def __init__(self) -> None:
        if chosen := os.environ.get(DIRECTORY_VARIABLE):
            root = Path(chosen).absolute()
            commands = root / "bin"
        elif sys.platform == "win32":
            root = Path(os.environ["LOCALAPPDATA"], "Programs", "smartgw")
            commands = root / "bin"
        elif os.geteuid() == 0:
            root = _SYSTEM_DIRECTORY
            commands = Path("/usr/local/bin")
        else:
            root = Path.home() / _USER_DIRECTORY
            commands = Path.home() / ".local/bin"
        self.root = root.resolve()
        self.versions = self.root / "versions"
        self.link = commands / ("smartgw.cmd" if sys.platform == "win32" else "smartgw")
        self.launcher = self.root / "install"
        self.reserved: list[Path] = []
        self._history = self.root / "history"

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Exclude other installers. On exit, delete whatever is no longer needed."""
        self._check_directory()
        # Services run as other users, who must be able to read the code.
        umask = os.umask(0o022)
        path = self.root / "install.lock"
        descriptor = _try_lock(path)
        if descriptor is None:
            _say("Waiting for another installation to finish ...")
        while descriptor is None:
            time.sleep(0.2)
            descriptor = _try_lock(path)
        try:
            yield
        finally:
            with _on_signals(lambda number: None):
                self._prune()
                if sys.platform != "win32":
                    path.unlink(missing_ok=True)
                os.close(descriptor)
                for folder in (self.versions, self.root / "bin", self.root):
                    with suppress(OSError):  # it is not empty
                        folder.rmdir()
                os.umask(umask)

    def _check_directory(self) -> None:
        """Raise InstallError if the directory has another owner or another purpose."""
        fix = f"move it away, or set {DIRECTORY_VARIABLE} to a new directory"
        with suppress(FileNotFoundError):
            if sys.platform != "win32" and self.root.stat().st_uid not in (0, os.geteuid()):
                raise InstallError(
                    f"{self.root} belongs to another user, who could replace the code; {fix}"
                )
        # A clone has a script with the launcher's name.
        for path in (self.launcher, self._history):
            if path.exists() and not self.versions.exists():
                raise InstallError(
                    f"{self.root} has a file that would be lost ({path.name}); {fix}"
                )

    def history(self) -> list[Path]:
        """Return the current environment and then the previous one, as far as they exist."""
        names = self._history.read_text("utf-8").split() if self._history.exists() else []
        paths = [self.versions / name for name in names]
        return [path for path in paths if (path / _COMPLETE).exists()]

    def python_folders(self) -> list[str]:
        """Return the directories of the Pythons in `history`, if this user can trust them."""
        with suppress(InstallError, OSError):  # `lock` reports it
            self._check_directory()
            folders = filter(None, map(_python_folder, self.history()))
            return [str(folder) for folder in folders if not _others_control(folder)]
        return []

    def activate(self, environment: Path) -> None:
        """Make an environment the current one, unless it would take commands away."""
        history = self.history()
        if _is_gateway(environment) or not any(map(_is_gateway, history[:1])):
            # The same bundle for another Python must not displace the previous version.
            manifest = (environment / BUNDLE / MANIFEST).read_bytes()
            others = [
                path for path in history if (path / BUNDLE / MANIFEST).read_bytes() != manifest
            ]
            self.set_history([environment, *others][:2])

    def set_history(self, history: Sequence[Path]) -> None:
        """Record the environments to keep, and point the commands at the first."""
        owns_link = (
            sys.platform == "win32"
            or not self.link.exists()
            or self.versions in self.link.resolve().parents
        )
        if not history:
            for path in (self._history, self.launcher, *([self.link] if owns_link else [])):
                path.unlink(missing_ok=True)
            return
        _write(self._history, "".join(f"{path.name}\n" for path in history), mode=0o644)
        lines = ["#!/usr/bin/env python3", "import os, runpy"]
        if os.environ.get(DIRECTORY_VARIABLE):
            lines.append(f"os.environ[{DIRECTORY_VARIABLE!r}] = {str(self.root)!r}")
        elif sys.platform != "win32":
            # For any other user, the installer would act on that user's own directory.
            fix = "run it as that user, without sudo" if os.geteuid() else "run it with sudo"
            error = f"install: {self.launcher} belongs to another user; {fix}"
            lines.append(f"if os.geteuid() != {os.geteuid()}: raise SystemExit({error!r})")
        lines.append(f"runpy.run_path({str(history[0] / BUNDLE / SCRIPT)!r}, run_name='__main__')")
        _write(self.launcher, "\n".join(lines) + "\n", mode=0o755)
        program = _program(history[0], "smartgw")
        self.link.parent.mkdir(parents=True, exist_ok=True)
        if sys.platform == "win32":
            _write(self.link, f'@"%~dp0..\\{program.relative_to(self.root)}" %*\n', mode=0o755)
        elif owns_link:
            staged = self.link.with_name(".smartgw.new")
            staged.unlink(missing_ok=True)
            staged.symlink_to(program)
            staged.replace(self.link)
        else:
            _say(f"{self.link} was installed in another way, so it is unchanged. Use {program}")

    def manages(self, environment: Path) -> bool:
        """Return whether upgrading this machine concerns an environment.

        The default directories count as one, because `sudo` changes which of them is selected.
        """
        if os.environ.get(DIRECTORY_VARIABLE):
            return environment.parent == self.versions
        root = environment.parent.parent
        return root in (self.root, _SYSTEM_DIRECTORY) or root.match(_USER_DIRECTORY)

    def hosts(self) -> dict[Path, Path]:
        """Return the environment of each host unit that upgrading this machine concerns."""
        units = sorted(UNITS.glob("smartgw-host@?*.service"))
        found = {unit: _environment_of(_unit_command(unit)) for unit in units}
        return {unit: path for unit, path in found.items() if self.manages(path)}

    def gateways(self) -> set[tuple[Path, Path]]:
        """Return the machine directory and environment of each running or installed gateway."""
        commands = [words for pid, words in _processes().items() if _is_trusted(pid)]
        commands.append(_unit_command(UNITS / "smartgw.service"))
        found = set()
        for words in commands:
            if not words or self.versions not in Path(words[0]).parents:
                continue
            options = dict(zip(words, words[1:], strict=False))
            environment = Path(words[0]).parents[1]
            if "run" in words and os.path.isabs(options.get("--dir", "")):
                found.add((Path(options["--dir"]), environment))
            elif "--require-ready" in words and "--config" in options:
                # Its supervisor was started by hand, possibly without --dir.
                directory = Path(options["--config"]).parent
                if os.path.exists(directory / "run/supervisor.lock"):
                    found.add((directory, environment))
        return found

    def _prune(self) -> None:
        for environment in set(self.versions.glob("*")) - set(self.history()):
            # The directory may be shared with other software, if the user has chosen it.
            is_ours = re.fullmatch(r".+-[0-9a-f]{10}-(gateway|host)|\.build-.+", environment.name)
            if is_ours and environment not in self.reserved and not _users(environment):
                with suppress(OSError):  # the next run tries again
                    # Windows refuses this first step while the environment is running.
                    _program(environment, "python").unlink(missing_ok=True)
                    (environment / _COMPLETE).unlink(missing_ok=True)
                    shutil.rmtree(environment)
        if not any(self.versions.glob("*")):
            with suppress(OSError):  # the operator has added packages
                (self.root / _ADDED).rmdir()


def _try_lock(path: Path) -> int | None:
    """Return the descriptor of a lock file, or None if another process holds the lock."""
    path.parent.mkdir(parents=True, exist_ok=True)
    if sys.platform == "win32":
        try:
            return os.open(path, os.O_CREAT | os.O_EXCL | os.O_TEMPORARY)
        except FileExistsError:
            with suppress(OSError):  # the file has outlived a power failure, unless it is open
                path.open("rb").close()
                path.unlink()
            return None
    import fcntl

    with ExitStack() as cleanup, suppress(BlockingIOError, FileNotFoundError):
        descriptor = os.open(path, os.O_CREAT | os.O_RDWR, 0o600)
        cleanup.callback(os.close, descriptor)
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        # The previous holder deletes the file.
        if os.path.samestat(os.fstat(descriptor), path.stat()):
            cleanup.pop_all()
            return descriptor
    return None


def _processes() -> dict[str, list[str]]:
    """Return the arguments of each other process by its pid. There are none on Windows."""
    found = {}
    if sys.platform == "darwin":
        # A framework build of Python names its virtual environment only in a variable.
        for line in _run("ps", "-axwwE", "-o", "pid=,command=").splitlines():
            pid, _, command = line.strip().partition(" ")
            found[pid] = [command]
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            found[path.name] = os.fsdecode((path / "cmdline").read_bytes()).split("\0")
            # Valkey overwrites its arguments.
            found[path.name].append(os.readlink(path / "exe"))
    found.pop(str(os.getpid()), None)
    return found


def _is_trusted(pid: str) -> bool:
    """Return whether this user or the gateway's service user started a process.

    Other users and containers must not choose the directories on which root runs an upgrade.
    """
    if sys.platform == "linux":
        import pwd

        with suppress(OSError, LookupError):
            with suppress(PermissionError):  # in a container, root cannot inspect other users
                if not Path("/proc", pid, "root").samefile("/"):
                    return False
            status = Path("/proc", pid, "status").read_bytes()
            uid = int(status.partition(b"\nUid:")[2].split()[0])
            return uid == os.geteuid() or uid == pwd.getpwnam("smartgw").pw_uid
    return False


def _users(folder: Path) -> list[str]:
    """Return the systemd units and the processes that run code from a directory."""
    texts = {}
    for unit in (*UNITS.glob("*.service"), *UNITS.glob("*.service.d/*.conf")):
        with suppress(OSError):
            texts[str(unit.relative_to(UNITS))] = unit.read_text("utf-8", "replace")
    texts.update({f"process {pid}": " ".join(words) for pid, words in _processes().items()})
    return [name for name, text in texts.items() if f"{folder}{os.sep}" in text]


def _unit_command(unit: Path) -> list[str]:
    try:
        line = unit.read_text("utf-8").partition("\nExecStart=")[2].partition("\n")[0]
        return shlex.split(line.replace("%%", "%").replace("$$", "$"))
    except (OSError, ValueError):
        return []


def _upgrade(
    installation: _Installation, environment: Path, role: str, *, rollback: bool = False
) -> None:
    """Move the host services to an environment, and the gateway too if that is the role."""
    _require_root_for_services(installation, environment, role)
    gateways = installation.gateways()
    outdated = {path for path, running in gateways if running != environment and role == "gateway"}
    # An upgrade continues in the supervisor, so stopping here would only lose track of it.
    with _on_signals(lambda number: _say("Finishing the upgrade first ...")):
        for directory in sorted(outdated):
            _say(f"{'Rolling back' if rollback else 'Upgrading'} the gateway in {directory} ...")
            try:
                _say(_run(*_smartgw(environment), "upgrade", "--dir", directory))
            except InstallError:
                if (directory, environment) in installation.gateways():
                    installation.activate(environment)  # so that --rollback undoes this attempt
                raise
        if role == "gateway" or not gateways:
            installation.activate(environment)
        for unit, old in installation.hosts().items():
            if not rollback and is_older(_version_of(environment), _version_of(old)):
                _say(f"{unit.name} keeps its newer version.")
            elif old != environment and os.access(UNITS, os.W_OK):
                _upgrade_host(unit, old, environment)
    # A service's old process exits by itself, once it has finished its requests.
    services = {f"--id={unit.stem.partition('@')[2]}" for unit in installation.hosts()}
    for pid, words in _processes().items():
        old = _environment_of(words)
        if services.isdisjoint(words) and (
            installation.manages(old)
            and old.name != environment.name
            and "host" in words
            and not gateways
        ):
            step = "restart it" if old.parent == environment.parent else "upgrade as its user"
            _say(f"The host with pid {pid} keeps its version until you {step}.")


def _environment_of(command: Sequence[str]) -> Path:
    return Path(*command[:1]).parent.parent


def _require_root_for_services(installation: _Installation, environment: Path, role: str) -> None:
    """Raise InstallError if a service has another version, and this user cannot change it."""
    pattern = "smartgw-host@?*.service" if role == "host" else "smartgw*.service"
    for unit in sorted(UNITS.glob(pattern)):
        old = _environment_of(_unit_command(unit))
        is_outdated = old.name.rpartition("-")[0] != environment.name.rpartition("-")[0]
        if installation.manages(old) and is_outdated and not os.access(UNITS, os.W_OK):
            fix = "put sudo in front of the command"
            if _has_lost_python(old):
                fix = f"run: {_install_as_root(old)}"
            raise InstallError(f"only root can upgrade {unit.name}; {fix}")


def _upgrade_host(unit: Path, old: Path, new: Path) -> None:
    """Move a host service to a new environment, and go back if it does not keep running."""
    _say(f"Moving {unit.name} to version {_version_of(new)} ...")
    text = unit.read_text("utf-8")

    def show(name: str) -> str:
        return _run("systemctl", "show", f"--property={name}", "--value", unit.name)

    old_pid = show("MainPID")
    # A service that waits for a repair has only a control process.
    was_running = old_pid != "0" or show("ControlPID") != "0"
    # An agent reports no status. Any other host without one has never had a request.
    is_agent = not {"docker", "directory"}.isdisjoint(_unit_command(unit))
    may_have_requests = bool(show("StatusText")) or is_agent

    def switch(content: str, *, replace_process: bool) -> None:
        _write(unit, content, mode=0o644)
        _run("systemctl", "daemon-reload")
        if replace_process:
            can_reload = _RELOAD_MODULE in content and may_have_requests and show("MainPID") != "0"
            _run("systemctl", "reload" if can_reload else "restart", unit.name)

    try:
        switch(_moved_unit(unit, text, old, new), replace_process=was_running)
        if was_running:
            pid = show("MainPID")
            time.sleep(_TRIAL_SECONDS)
            if pid == "0" or show("MainPID") != pid:
                raise InstallError("the new version did not keep running")
    except InstallError as error:
        if _has_lost_python(old):
            raise InstallError(f"{error}\nSee: journalctl -u {unit.name}") from None
        is_untouched = old_pid != "0" and show("MainPID") == old_pid
        may_have_requests = False  # the new version has failed, so there is nothing to take over
        switch(text, replace_process=was_running and not is_untouched)
        message = f"{unit.name} is back on its previous version; see: journalctl -u {unit.name}"
        if is_untouched:
            message += "\nTo upgrade a host that cannot reach its gateways, stop its service first."
        raise InstallError(f"{error}\n{message}") from None


def _moved_unit(unit: Path, text: str, old: Path, new: Path) -> str:
    """Return a host's unit for another environment. It can be reloaded if that version can."""
    text = re.sub(rf"(?m)^ExecReload=.* {re.escape(_RELOAD_MODULE)} .*\n", "", text)
    text = _with_environment(text, old, new)
    # Units that `smartgw host --install` has not written keep their settings.
    python = re.search(r"(?m)^ExecStart=(.* -P -m) \w+ host .*--join-file=", text)
    module = f"lib/python*/site-packages/{_RELOAD_MODULE.replace('.', '/')}.py"
    if python is None or not any(new.glob(module)):
        return text
    settings = f"ExecReload={python[1]} {_RELOAD_MODULE} {unit}\nNotifyAccess=all"
    return re.sub(r"(?m)^NotifyAccess=.*", lambda _: settings, text)


def _with_environment(text: str, old: Path, new: Path) -> str:
    """Return a unit that runs in another environment, and whose sandbox shows its Python."""

    def mounts(environment: Path) -> list[str]:
        folder = _python_folder(environment)
        return [f"{line}\n" for line in _python_mounts(folder.parent)] if folder else []

    sandbox = "\nProtectHome=tmpfs\n"
    if sandbox in text and mounts(old) != mounts(new):
        # systemd refuses to start a unit with a mount whose source has been removed.
        lines = (line for line in text.splitlines(keepends=True) if line not in mounts(old))
        text = "".join(lines).replace(sandbox, sandbox + "".join(mounts(new)))
    return text.replace(str(old), str(new))


def _require_visible_python(installation: _Installation) -> None:
    """Raise InstallError if the gateway's service cannot see this Python.

    Its supervisor starts the new version, and so passes on the sandbox that it was started in.
    """
    unit = UNITS / "smartgw.service"
    if _environment_of(_unit_command(unit)).parent != installation.versions:
        return
    if set(_python_mounts(Path(sys.base_prefix))) - set(unit.read_text("utf-8").splitlines()):
        raise InstallError(
            f"the sandbox of {unit.name} hides the Python in {sys.base_prefix}, so nothing was "
            f"changed.\n{PYTHON_ADVICE}"
        )


def _default_role(command: Sequence[str], history: Sequence[Path]) -> str:
    if sys.platform != "linux" or (command and command[0] in ("host", "login")):
        return "host"
    if command and command[0] in ("init", "join"):
        return "gateway"
    return "gateway" if all(map(_is_gateway, history[:1])) else "host"


def _prepare(installation: _Installation, role: str, bundle: _Bundle | None) -> Path:
    """Return an environment with a bundle, by default this script's. Create it if necessary."""
    installation.versions.mkdir(exist_ok=True)
    # /tmp may forbid running programs. Here, the next run also prunes what a killed run has left.
    with tempfile.TemporaryDirectory(prefix=".build-", dir=installation.versions) as work:
        bundle = bundle or _local_bundle(Path(work))
        for candidate in ("gateway", role):  # a gateway has everything that a host needs
            environment = installation.versions / bundle.environment_name(candidate)
            if (environment / _COMPLETE).exists() and _program(environment, "python").exists():
                _verify_existing(environment)
                break
        else:
            shutil.rmtree(environment, ignore_errors=True)
            _populate(environment, bundle, role)
    _write(environment / _COMPLETE, str(os.getpid()), mode=0o644)
    return environment


def _rebuild_if_broken(installation: _Installation, environment: Path) -> Path:
    """Return an environment, or its equivalent for this Python if it has lost its own."""
    if not _has_lost_python(environment):
        return environment
    return _prepare(installation, _role_of(environment), _read_bundle(environment / BUNDLE))


def _repair(installation: _Installation, unit: Path) -> None:
    """Give a unit that is starting a working environment of the same version.

    systemd waits for this, so it must not start or stop anything.
    """
    with installation.lock():
        old = _environment_of(_unit_command(unit))
        if old.parent != installation.versions:
            raise InstallError(f"{unit.name} does not run from {installation.root}")
        try:
            new = _rebuild_if_broken(installation, old)
        except InstallError as error:
            # This is repeated every minute, so leave out most of pip's output.
            raise InstallError("\n".join(str(error).splitlines()[-2:])) from None
        if installation.history()[:1] == [old]:
            installation.activate(new)
        _write(unit, _with_environment(unit.read_text("utf-8"), old, new), mode=0o644)
        _run("systemctl", "daemon-reload")
        _say(f"Repaired {unit.name}, which now uses Python {platform.python_version()}.")


def _newer_version(installation: _Installation, fetch: Callable[[str], bytes] | None) -> str | None:
    """Return a version that the command or a host service uses, if the bundle's is older."""
    current = installation.history()[:1]
    if not fetch and _own_folder().parent in current:
        return None  # a host may be ahead of its machine's gateway
    offered = _offered_version(fetch)
    in_use = map(_version_of, (*current, *installation.hosts().values()))
    return next((version for version in in_use if offered and is_older(offered, version)), None)


def _install(
    installation: _Installation,
    role: str | None,
    command: list[str],
    fetch: Callable[[str], bytes] | None,
) -> int:
    """Install the bundle, and then run a `smartgw` command if there is one."""
    umask = os.umask(0o022)
    with installation.lock():
        before = installation.history()
        role = role or _default_role(command, before)
        machines = [directory for directory, _ in installation.gateways()] if before else []
        if command[:1] == ["join"]:
            # A removed machine keeps its unit, but must return in the installation's version.
            machines = [path for path in machines if not os.path.exists(path / "left")]
        has_gateway = bool(machines)
        wants_help = "--help" in command or "-h" in command
        upgrades = not command or (command[0] == "init" and has_gateway and not wants_help)
        if role == "gateway" and has_gateway and not upgrades:
            _say("This machine already has a gateway, so the command runs in its version.")
            environment = before[0]
        else:
            newer = _newer_version(installation, fetch)
            if newer and (upgrades or role == "gateway"):
                raise InstallError(
                    f"this machine has version {newer}, and this release is older. To replace the "
                    "newer version, run this installer with --rollback and without a command"
                )
            if upgrades and role == "gateway":
                _require_visible_python(installation)
            environment = _prepare(installation, role, _Bundle(fetch) if fetch else None)
            if upgrades:
                _upgrade(installation, environment, role)
            elif not has_gateway and not (newer and before):
                installation.activate(environment)
            _report(installation, environment)
        if not command:
            return 0
        # Once the process exists, no other installer prunes its environment.
        os.umask(umask)
        process = subprocess.Popen([*_smartgw(environment), *command])
        installation.reserved = [environment, *before]
    started = time.monotonic()
    code = _wait(process)
    installation.reserved = []
    if code and not upgrades and time.monotonic() - started < _SETUP_SECONDS:
        with installation.lock():
            if (
                environment not in before
                and installation.history()[:1] == [environment]
                and (environment / _COMPLETE).read_text("utf-8") == str(os.getpid())
                and not _users(environment)
            ):
                installation.set_history([path for path in before if path.exists()])
                _say(f"`smartgw {command[0]}` failed, so the package was removed again.")
    return code


def _wait(process: subprocess.Popen[bytes]) -> int:
    """Wait for a command, which may serve in the foreground. Return its exit code."""

    def forward(number: int) -> None:
        # A terminal sends Ctrl-C to the command too, and a second one would cut its drain short.
        has_terminal = sys.platform == "win32" or any(map(os.isatty, (0, 1, 2)))
        if number != signal.SIGINT or not has_terminal:
            process.send_signal(number)

    with _on_signals(forward):
        code = process.wait()
    return code if code >= 0 else 128 - code


def _report(installation: _Installation, environment: Path) -> None:
    current = installation.history()[0]
    if current != environment:
        _say(f"The `smartgw` command stays on version {_version_of(current)}.")
        if not is_older(_version_of(environment), _version_of(current)):
            _say("To upgrade it and the gateway, run the installer with just `--role gateway`.")
        return
    _say(f"Installed {installation.link}")
    if str(installation.link.parent) not in os.get_exec_path():
        folder = installation.link.parent
        # RHEL's sudo replaces the PATH with one that lacks /usr/local/bin.
        if "SUDO_USER" in os.environ and installation.root == _SYSTEM_DIRECTORY:
            _say(f"To run it as `sudo smartgw`, add {folder} to secure_path with `sudo visudo`.")
        else:
            _say(f"To run it as `smartgw`, add {folder} to your PATH.")
    if _is_gateway(environment):
        module = "smartgw.base.build.compiler"
        script = f"from {module} import installation_note; print(installation_note())"
        if note := _run(_program(environment, "python"), "-Ic", script):
            _say(note)


def _roll_back(
    installation: _Installation, role: str | None, fetch: Callable[[str], bytes] | None
) -> None:
    """Go back to the bundle if it is older than what is installed, or else to the previous one."""
    with installation.lock():
        history = installation.history()
        role = role or _default_role((), history)
        if _newer_version(installation, fetch):
            environment = _prepare(installation, role, _Bundle(fetch) if fetch else None)
        elif len(history) == 2 and _is_gateway(history[0]) == _is_gateway(history[1]):
            environment = _rebuild_if_broken(installation, history[1])
            _verify_existing(environment)
        else:
            raise InstallError(
                f"{installation.root} has no previous version; run ./install --rollback in the "
                "clone or release that you want"
            )
        _upgrade(installation, environment, role, rollback=True)
        _say(f"Rolled back to {environment}")


def _uninstall(installation: _Installation) -> None:
    with installation.lock():
        if not any(installation.versions.glob(f"*/{BUNDLE}")):
            raise InstallError(
                f"nothing is installed in {installation.root}; if root installed it, use sudo"
            )
        if users := _users(installation.versions):
            directories = sorted({str(directory) for directory, _ in installation.gateways()})
            hosts = re.findall(r"smartgw-host@(\S+)\.service", " ".join(users))
            steps = [f"smartgw gateways leave --dir {shlex.quote(path)}" for path in directories]
            steps += [f"smartgw host --uninstall {host_id}" for host_id in hosts]
            fix = "run:\n  " + "\n  ".join(steps) if steps else f"stop {', '.join(users)}"
            raise InstallError(f"Smart Gateway is still in use. First {fix}")
        installation.set_history([])
    if installation.versions.exists():
        raise InstallError(f"cannot delete {installation.versions}; stop smartgw, and delete it")
    if installation.root.exists():
        _say(f"Removed Smart Gateway, and kept the files that you added to {installation.root}")
    else:
        _say(f"Removed {installation.root}")


def _smartgw(environment: Path) -> list[str]:
    return [str(_program(environment, "python")), "-Pm", "smartgw"]


def _run(*command: str | Path, cwd: Path | None = None) -> str:
    """Run a program and return its output. Raises InstallError with the output if it fails."""
    with tempfile.TemporaryDirectory() as scratch, ExitStack() as stack:
        process = None
        try:
            # An interruption inside Popen would leave the program running, with its pid unknown.
            with _defer_signals():
                process = subprocess.Popen(
                    command,
                    cwd=cwd,
                    # The supervisor compiles later, so that the gateway can serve at once.
                    env={**os.environ, "SMARTGW_COMPILE": "0", "TMPDIR": scratch},
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                )
                stack.enter_context(process)
            output = process.communicate()[0].decode(errors="replace").strip()
        except KeyboardInterrupt:
            if process:
                _kill_group(process)
            raise
    if process.returncode:
        raise InstallError(output[-3000:] or f"{command[0]} exited with {process.returncode}")
    return output


def _kill_group(process: subprocess.Popen[bytes]) -> None:
    """Kill a program and its children, which write to a directory that is about to be deleted."""
    if sys.platform != "win32":
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    process.kill()
    process.wait()


def _write(path: Path, text: str, *, mode: int) -> None:
    """Replace a file atomically."""
    staged = path.with_name(f".{path.name}.new")
    try:
        with staged.open("w", encoding="utf-8") as file:
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        staged.chmod(mode)
        staged.replace(path)
    finally:
        staged.unlink(missing_ok=True)


@contextmanager
def _on_signals(handle: Callable[[int], None]) -> Iterator[None]:
    """Call a function for each signal that would end this process."""
    with ExitStack() as restore:
        for name in ("SIGINT", "SIGTERM", "SIGHUP"):
            number = getattr(signal, name, None)
            if number and signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
                previous = signal.signal(number, lambda received, frame: handle(received))
                restore.callback(signal.signal, number, previous)
        yield


@contextmanager
def _defer_signals() -> Iterator[None]:
    """Handle the signals that would end this process only after the block."""
    received: list[int] = []
    try:
        with _on_signals(received.append):
            yield
    finally:
        for number in received:
            signal.raise_signal(number)


def _interrupt(number: int) -> None:
    raise KeyboardInterrupt


def _say(text: str) -> None:
    with suppress(OSError):  # a closed terminal must not stop an upgrade halfway
        print(text, file=sys.stderr, flush=True)


def _parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "install",
        description="Install or upgrade Smart Gateway, and optionally run a `smartgw` command.",
        epilog=_EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    action = parser.add_mutually_exclusive_group()
    parser.add_argument(
        "--role",
        choices=("gateway", "host"),
        help="what to install (default: what the command needs, or what is installed)",
    )
    action.add_argument(
        "--rollback",
        action="store_true",
        help="go back to this release if it is older, or else to the previous version",
    )
    action.add_argument("--repair", metavar="UNIT", help=argparse.SUPPRESS)
    action.add_argument("--uninstall", action="store_true", help="remove every installed version")
    parser.add_argument("command", nargs=argparse.REMAINDER, help="the `smartgw` command to run")
    args = parser.parse_args(argv)
    if args.role and args.uninstall:
        parser.error("--uninstall removes every role")
    if args.command and (args.rollback or args.uninstall):
        parser.error("--rollback and --uninstall take no command")
    if args.command[:1] in (["init"], ["join"]) and sys.platform != "linux":
        parser.error("a gateway requires Linux; this system can run a host and the CLI")
    return args


def _hide_tokens() -> None:
    """Overwrite the tokens in this process's arguments, which every user can list with `ps`.

    The installer waits for its command, which may serve for months. The command hides its own
    arguments in the same way, in `smartgw.base.os.process_list`.
    """
    arguments = b"\0".join(map(os.fsencode, sys.orig_argv))
    masked = _TOKEN.sub(lambda token: b"x" * len(token[0]), arguments)
    if masked == arguments or sys.platform == "win32":
        return
    with suppress(ImportError, OSError, ValueError):
        import ctypes

        library = ctypes.CDLL(None)
        if sys.platform == "darwin":
            library._NSGetArgv.restype = ctypes.POINTER(ctypes.POINTER(ctypes.c_void_p))
            start = library._NSGetArgv()[0][0]
        else:
            start = ctypes.c_void_p.in_dll(library, "program_invocation_name").value
        if start and ctypes.string_at(start, len(arguments)) == arguments:
            ctypes.memmove(start, masked, len(masked))


def main(argv: Sequence[str], fetch: Callable[[str], bytes] | None = None) -> int:
    """Run the installer, and return its exit code.

    Args:
        argv: The arguments, without the program name.
        fetch: Returns a file of the bundle by name, or raises OSError or InstallError. It must
            authenticate the manifest. The default is the release or clone that has this script.
    """
    if not is_supported_python():
        found = platform.python_version()
        _say(f"install: needs Python 3.15 or newer on the PATH, but this is {found}")
        _say(PYTHON_ADVICE)
        return 1
    _hide_tokens()
    args = _parse(argv)
    installation = _Installation()
    try:
        with _on_signals(_interrupt):
            if args.rollback:
                _roll_back(installation, args.role, fetch)
            elif args.repair:
                _repair(installation, UNITS / args.repair)
            elif args.uninstall:
                _uninstall(installation)
            else:
                return _install(installation, args.role, args.command, fetch)
    except KeyboardInterrupt:
        _say("install: interrupted; any incomplete files were removed")
        return 130
    except (InstallError, OSError) as error:
        _say(f"install: {error}")
        return 1
    return 0


if __name__ == "__main__":
    if better := better_python():
        os.execv(better, [better, "-I", __file__, *sys.argv[1:]])
    sys.exit(main(sys.argv[1:]))
