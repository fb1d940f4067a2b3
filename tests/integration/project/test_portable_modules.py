"""The portable modules leave everything that depends on the system to one module.

`mypy --platform` rejects the calls that a system lacks, unless a condition hides them. These tests
reject such conditions, and the calls that exist on Windows but fail there.
"""

import configparser
import re
from pathlib import Path

from smartgw.cli.main import COMMANDS, SUBCOMMANDS, needs_linux
from tests.support.paths import REPO

FORBIDDEN = re.compile(
    r"sys\.platform|os\.name\b|platform\.system|(?:has|get)attr\((?:os|select|signal|socket),"
    r"|^ *(?:import|from) (?:ctypes|fcntl|grp|msvcrt|pwd|resource|select|termios)\b"
    r"|\.(?:add_signal_handler|add_reader|add_writer|symlink|symlink_to)\(",
    re.MULTILINE,
)


def portable_files() -> set[Path]:
    config = configparser.ConfigParser()
    config.read(REPO / "infra/portable.ini")
    patterns = config["mypy"]["files"].split(",")
    paths = [path for pattern in patterns for path in REPO.glob(pattern.strip())]
    return {file for path in paths for file in (path.rglob("*.py") if path.is_dir() else [path])}


def test_only_the_system_module_depends_on_the_system() -> None:
    found = {
        str(file.relative_to(REPO)): matches
        for file in portable_files()
        # The installer runs before the package exists, so it cannot import that module.
        if file.parent.name != "build" and (matches := FORBIDDEN.findall(file.read_text()))
    }
    assert found.pop("hosts/smartgw_hosts/system.py")
    assert not found


def test_every_portable_command_is_checked() -> None:
    commands = {
        REPO / (entry.location.partition(":")[0].replace(".", "/") + ".py")
        for name, entry in (COMMANDS | SUBCOMMANDS).items()
        if entry.location and not needs_linux(name)
    }
    assert not commands - portable_files()
