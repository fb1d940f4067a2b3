"""Checks that the examples in infra/ use commands, settings, files and metrics that exist.

Behavior that requires a Docker engine is tested in tests/e2e/hosts/test_docker.py.
"""

import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from infra.generate import chart_schema
from smartgw.cli.main import make_parser
from smartgw.settings.sections.processes import ProcessesConfig
from smartgw.telemetry.problem import Severity
from tests.support.gateways.exposition import exposition
from tests.support.paths import REPO
from tests.support.processes.servers import find_binary

INFRA = REPO / "infra"
UNITS = sorted((INFRA / "systemd").glob("*.service"))


def check_arguments(argv: list[str]) -> None:
    """Parse `argv` (without `smartgw`) with the real CLI, raising SystemExit if invalid."""
    make_parser().parse_args(argv)


@pytest.mark.parametrize("unit", UNITS, ids=lambda path: path.name)
def test_units_call_commands_that_exist(unit: Path) -> None:
    """`smartgw` accepts every command that the systemd units run."""
    lines = re.findall(
        r"^Exec(?:Start|StartPre|Reload)=(?!/bin/kill)(.+)$", unit.read_text(), re.MULTILINE
    )
    assert lines
    for line in lines:
        program, *argv = shlex.split(line.replace("%i", "x"))
        assert program.endswith("/bin/smartgw")
        check_arguments(argv)


@pytest.mark.parametrize("unit", UNITS, ids=lambda path: path.name)
def test_units_pass_systemd_verification(unit: Path, tmp_path: Path) -> None:
    """`systemd-analyze verify` only complains that smartgw is not installed."""
    verify = find_binary("systemd-analyze")
    instance = tmp_path / unit.name.replace("@", "@x")
    shutil.copy(unit, instance)
    result = subprocess.run(
        [verify, "verify", "--man=no", str(instance)],
        capture_output=True,
        text=True,
        env=os.environ | {"SYSTEMD_LOG_LEVEL": "warning"},
    )
    warnings = [line for line in result.stderr.splitlines() if unit.name.partition("@")[0] in line]
    assert [line for line in warnings if "is not executable" not in line] == []


@pytest.mark.parametrize("unit", UNITS, ids=lambda path: path.name)
def test_units_are_hardened(unit: Path) -> None:
    """`systemd-analyze security` gives each unit an exposure of at most 2.0 of 10."""
    analyze = find_binary("systemd-analyze")
    argv = [analyze, "security", "--offline=yes", "--threshold=20", "--no-pager", str(unit)]
    result = subprocess.run(argv, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout[-2000:] + result.stderr


def test_chart_schema_matches_the_settings() -> None:
    """The chart rejects unknown settings, using the schema from infra/generate."""
    assert chart_schema.SHARED_SETTINGS.read_text() == chart_schema.shared_settings()
    assert chart_schema.SCHEMA.read_text() == chart_schema.schema()


COMPOSE = (INFRA / "docker/compose.yaml").read_text()


def test_stop_timeouts_cover_graceful_shutdown() -> None:
    """systemd and Docker wait longer than the shutdown delay plus the drain."""
    processes = ProcessesConfig()
    text = (INFRA / "systemd/smartgw@.service").read_text()
    timeouts = re.findall(r"(?:TimeoutStopSec=|stop_grace_period: )(\d+)", text + COMPOSE)
    assert len(timeouts) == 2
    assert min(map(int, timeouts)) > processes.shutdown_delay + processes.drain_timeout
    # Unlike the gateway in the Compose file, the unit's gateway may have siblings.
    assert int(timeouts[0]) > processes.shutdown_delay + processes.stream_drain_timeout


def test_compose_commands_are_accepted() -> None:
    """`smartgw` accepts the commands in compose.yaml and the Dockerfile."""
    gateway, agent = re.findall(r"(?m)^ +command: (.+)$", COMPOSE)
    check_arguments(shlex.split(re.sub(r"\$\{\w+:-(.+?)\}", r"\1", gateway)))
    check_arguments(shlex.split(agent))
    dockerfile = (INFRA / "docker/Dockerfile").read_text()
    assert 'CMD ["serve", "--config", "/etc/smartgw/smartgw.toml"]' in dockerfile


def test_compose_allows_no_hostnames_in_labels() -> None:
    """Containers inherit labels, so the author of any image could otherwise claim a hostname."""
    assert "--agent-hostname" not in COMPOSE


def test_dockerfile_copies_only_existing_files() -> None:
    dockerfile = (INFRA / "docker/Dockerfile").read_text()
    copied = [line.split()[1:-1] for line in dockerfile.splitlines() if line.startswith("COPY ")]
    names = [name for line in copied for name in line if not name.startswith(("--", "/"))]
    assert [name for name in names if not (REPO / name).exists()] == []
    assert "pyproject.toml" in names


def test_image_installs_only_hash_pinned_packages() -> None:
    """pip either checks lock file hashes or runs without an index."""
    dockerfile = (INFRA / "docker/Dockerfile").read_text().replace("\\\n", "")
    calls = re.findall(r"/pip [^&\n]+", dockerfile)
    assert calls
    assert [
        call for call in calls if not re.search("--require-hashes|--no-index| uninstall ", call)
    ] == []


def test_alerts_and_dashboards_query_existing_metrics() -> None:
    """Alerts and dashboards use real metrics, labels and label values."""
    families = {family.name: family for family in exposition()}
    files = [INFRA / "prometheus/rules.yml", *(INFRA / "grafana").glob("*.json")]
    text = "".join(path.read_text().replace('\\"', '"') for path in files)
    queries = re.findall(
        r"\b((?:smartgw|gen_ai_(?:server|client))_\w+?)(?:_bucket|_sum|_count)?\b(?:\{([^}]+)\})?",
        text,
    )
    assert len(queries) > 30
    values = {*Severity, "5xx"}
    for name, selector in queries:
        assert name in families
        for label, pattern in re.findall(r'(\w+)=~?"([^"]+)"', selector):
            # Prometheus adds the cluster label, and the dashboard user selects the app.
            if label not in ("cluster", "app", "gen_ai_request_model"):
                assert label in families[name].labels
                assert any(re.fullmatch(pattern, value) for value in values), pattern
