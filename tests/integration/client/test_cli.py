"""Tests for the CLI's help, exit codes and handling of missing extras."""

import os
import re
import subprocess
import sys
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest

from smartgw.cli import main
from tests.support.processes.servers import WAIT_TIMEOUT


def smartgw(*argv: str, without: tuple[str, ...] = ()) -> subprocess.CompletedProcess[str]:
    """Run the command in a subprocess, as if the modules in `without` were not installed."""
    blocked = "".join(f"sys.modules[{name!r}] = None; " for name in without)
    program = f"import sys; {blocked}from smartgw.__main__ import main; sys.exit(main())"
    return subprocess.run(
        [sys.executable, "-c", program, *argv], capture_output=True, text=True, timeout=WAIT_TIMEOUT
    )


def test_help_lists_public_commands_in_50_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    """`smartgw --help` groups all public commands by task, and imports none of them."""
    monkeypatch.setenv("COLUMNS", "80")
    modules = tuple(entry.location.partition(":")[0] for entry in main.COMMANDS.values())
    result = smartgw("--help", without=modules)
    assert result.returncode == 0
    lines = result.stdout.splitlines()
    assert len(lines) <= 50
    assert max(map(len, lines)) <= 80
    sections = dict(re.findall(r"^(\w.*):\n((?:  .*\n)+)", result.stdout, re.MULTILINE))
    assert next(iter(sections)) == "Get started"
    for name, entry in main.COMMANDS.items():
        if entry.group is main.Group.HIDDEN:
            assert f"\n  {name} " not in result.stdout
        else:
            assert f"  {name:<10} {entry.summary}\n" in sections[entry.group.value]


@pytest.mark.parametrize(
    "argv", [[], ["nothing"], ["config", "check", "--nothing"], ["debug", "keypairs", "create"]]
)
def test_usage_errors_exit_with_code_2(argv: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    """Usage errors are printed to stderr."""
    with pytest.raises(SystemExit) as exc_info:
        main.main(argv)
    assert exc_info.value.code == 2
    assert (": error: " if argv else "usage: smartgw") in capsys.readouterr().err


@pytest.mark.extended
@pytest.mark.parametrize("argv", [["serve"], ["config", "check"]])
def test_a_bare_install_names_the_missing_extra(argv: list[str]) -> None:
    """A command that needs an extra prints one line that says what to install."""
    result = smartgw(*argv, without=("pydantic", "aiohttp", "uvloop", "idna"))
    assert result.returncode == 1
    assert re.search(r"; run: .*pip install .*\[gateway\]", result.stderr)
    assert result.stderr.count("\n") == 1


@pytest.mark.extended
def test_a_bare_install_runs_commands_that_need_no_extra(tmp_path: Path) -> None:
    """The sidecar and the API clients need only the base SDK."""
    base_modules = {
        "nats",
        "nkeys",
        "nacl",
        "cffi",
        "_cffi_backend",
        "smartgw",
        *sys.stdlib_module_names,
    }
    extra_modules = tuple(packages_distributions().keys() - base_modules)
    program = (
        f"import sys; sys.modules.update(dict.fromkeys({extra_modules!r}));"
        "from smartgw.cli.main import make_parser;"
        "[print(p.get_default('command')) for p in make_parser().walk() if p.loader]"
    )
    missing = subprocess.check_output([sys.executable, "-c", program], text=True).splitlines()
    assert "demo" in missing
    assert [name for name in missing if not (main.COMMANDS | main.SUBCOMMANDS)[name].extras] == []
    assert (
        smartgw(
            "debug", "keypairs", "create", str(tmp_path / "a.seed"), without=extra_modules
        ).returncode
        == 0
    )


def test_version() -> None:
    """`smartgw --version` prints the package version."""
    assert smartgw("--version").stdout.startswith("smartgw 0.")


@pytest.mark.extended
def test_a_closed_pipe_causes_no_traceback() -> None:
    """The command exits silently when its output pipe is closed."""
    program = "import sys; from smartgw.__main__ import main; sys.exit(main())"
    with subprocess.Popen(
        [sys.executable, "-uc", program, "config", "check"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.close()
        assert "Traceback" not in process.stderr.read()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("argument", "program", "unbuffered"),
    [
        ("version", "smartgw version", ""),
        ("version", "smartgw version", "1"),
        ("-h", "smartgw", ""),
    ],
)
def test_output_to_a_full_disk_is_an_error(argument: str, program: str, unbuffered: str) -> None:
    with open("/dev/full", "w") as full:
        result = subprocess.run(
            [sys.executable, "-m", "smartgw", argument],
            env={**os.environ, "PYTHONUNBUFFERED": unbuffered},
            stdout=full,
            stderr=subprocess.PIPE,
            text=True,
            timeout=WAIT_TIMEOUT,
        )
    assert result.returncode == 1
    assert result.stderr == (
        f"{program}: cannot write the output: No space left on device. The command may have "
        "taken effect, so check before you repeat it\n"
    )


def test_an_os_error_that_may_be_a_bug_keeps_its_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("smartgw.client.parser.Parser.parse_args", lambda *_: os.close(-1))
    with pytest.raises(OSError, match="Bad file descriptor"):
        main.main(["version"])


@pytest.mark.parametrize("argv", [["apps", "show"], ["apps", "suspend"], ["explain"]])
def test_a_non_utf8_argument_is_a_usage_error(
    argv: list[str], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Invalid UTF-8 causes a usage error, not a traceback."""
    monkeypatch.setenv("SMARTGW_ENDPOINT", "127.0.0.1:1")
    assert main.main([*argv, "sh\udcffop"]) == 2
    assert "not valid UTF-8" in capsys.readouterr().err
