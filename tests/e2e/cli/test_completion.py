"""Shell tab completion for commands, options and IDs."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from smartgw.cli import completion
from tests.support.apps.upstreams import serve
from tests.support.gateways.gateway import Gateway, MakeHost
from tests.support.processes.servers import WAIT_TIMEOUT, find_binary

TAB = """
COMP_WORDS=("$@") COMP_CWORD=$(($# - 1))
_shtab_smartgw
printf '%s\\n' "${COMPREPLY[@]}"
"""


def test_bash_completion(gateway: Gateway, make_host: MakeHost, tmp_path: Path) -> None:
    """Tab completes actions, options and current IDs, omitting shell-unsafe IDs."""
    host = make_host(serve, (app := gateway.cluster.new_app(), f"{app}$(reboot)", f"{app} b"))
    (tmp_path / "script").write_text(completion.script("bash") + TAB)
    environment = os.environ | {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "SMARTGW_ENDPOINT": f"127.0.0.1:{gateway.internal_port}",
        "SMARTGW_TOKEN": gateway.operator_token(),
    }

    def complete(*words: str) -> list[str]:
        argv = ["bash", "--norc", str(tmp_path / "script"), "smartgw", *words]
        result = subprocess.run(
            argv, capture_output=True, text=True, env=environment, timeout=WAIT_TIMEOUT
        )
        assert result.stderr == ""
        return result.stdout.split("\n")[:-1]

    assert complete("apps", "su") == ["suspend"]
    assert complete("status", "--ho") == ["--hosts"]
    assert complete("apps", "show", app) == [app]
    assert complete("hosts", "drain", host.host_id) == [host.host_id]


@pytest.mark.parametrize("shell", completion.SHELLS)
def test_completion_script_has_valid_syntax(shell: str) -> None:
    """Each installed shell can parse its completion script."""
    script = completion.script(shell)
    assert "smartgw completion apps" in script
    program = find_binary(shell)
    result = subprocess.run([program, "-n"], input=script, capture_output=True, text=True)
    assert (result.returncode, result.stderr) == (0, "")
