"""Processes do not import large libraries that they have no use for."""

import subprocess
import sys

import pytest

CONTROL_PLANE = {"acme", "aiohttp", "dns", "prometheus_client", "smartgw.app"}
OPTIONAL = {"jwt", "lexicon", "opentelemetry", "publicsuffixlist", "yaml"}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("code", "unwanted"),
    [
        pytest.param(
            "import smartgw.cli.host.main, smartgw_hosts.tunnel.agent",
            CONTROL_PLANE | {"cryptography", "pydantic", "redis"},
            id="host",
        ),
        pytest.param(
            "from smartgw.cli.main import main; main(['run', '--dir', '/nonexistent']);"
            "assert 'smartgw.machine.supervisor.main' in sys.modules",
            CONTROL_PLANE,
            id="supervisor",
        ),
        pytest.param("import smartgw.proxy.worker.main", CONTROL_PLANE | {"redis"}, id="worker"),
        pytest.param(
            "import smartgw.app; smartgw.app.load_kinds()", {"redis", "tomlkit"}, id="gateway"
        ),
        pytest.param(
            "from smartgw.cli import backup, restore; backup.prepare_for_records()",
            {"acme", "redis", "smartgw.app", "smartgw.control.core"},
            id="backup",
        ),
    ],
)
def test_unused_libraries_are_not_imported(code: str, unwanted: set[str]) -> None:
    command = [sys.executable, "-c", f"import sys; {code}; print(*sys.modules)"]
    loaded = subprocess.check_output(command, text=True).split()
    assert not (unwanted | OPTIONAL).intersection(loaded)
