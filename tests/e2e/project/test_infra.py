"""Checks that the examples in infra/ use commands, settings, files and metrics that exist.

Behavior that requires a Docker engine is not tested here, as the files themselves note.
"""

import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from smartgw.base.settings.core import Settings
from smartgw.base.telemetry.problem import Severity
from smartgw.commands.config import load_config
from smartgw.commands.main import _parser
from tests.e2e.drills import chart
from tests.support.generate_docs import exposition
from tests.support.nats_keys import make_key
from tests.support.paths import REPO
from tests.support.servers import find_binary

INFRA = REPO / "infra"
UNITS = sorted((INFRA / "systemd").glob("*.service"))


def accepts(argv: list[str]) -> None:
    """Parse `argv` (without `smartgw`) with the real CLI, raising SystemExit if invalid."""
    _parser(argv[0]).parse_args(argv)


@pytest.mark.parametrize("unit", UNITS, ids=lambda path: path.name)
def test_units_call_commands_that_exist(unit: Path) -> None:
    """Operations: `smartgw` accepts every command that the systemd units run."""
    lines = re.findall(r"^ExecStart(?:Pre)?=(.+)$", unit.read_text(), re.MULTILINE)
    assert lines
    for line in lines:
        program, *argv = shlex.split(line.replace("%i", "x"))
        assert program.endswith("/bin/smartgw")
        accepts(argv)


@pytest.mark.parametrize("unit", UNITS, ids=lambda path: path.name)
def test_units_are_systemds(unit: Path, tmp_path: Path) -> None:
    """Operations: `systemd-analyze verify` only complains that smartgw is not installed."""
    verify = find_binary("systemd-analyze")
    instance = tmp_path / unit.name.replace("@", "@x")
    shutil.copy(unit, instance)
    done = subprocess.run(
        [verify, "verify", "--man=no", str(instance)],
        capture_output=True,
        text=True,
        env=os.environ | {"SYSTEMD_LOG_LEVEL": "warning"},
    )
    said = [line for line in done.stderr.splitlines() if unit.name.partition("@")[0] in line]
    assert [line for line in said if "is not executable" not in line] == []


@pytest.mark.parametrize("unit", UNITS, ids=lambda path: path.name)
def test_units_are_closed(unit: Path) -> None:
    """17.28: `systemd-analyze security` gives each unit an exposure of at most 2.0 of 10."""
    analyze = find_binary("systemd-analyze")
    argv = [analyze, "security", "--offline=yes", "--threshold=20", "--no-pager", str(unit)]
    done = subprocess.run(argv, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr


def test_the_charts_schema_is_that_of_the_settings() -> None:
    """17.28: the chart rejects unknown settings, using the schema from generate_docs.py."""
    assert chart.SCHEMA.read_text() == chart.schema()


def composed(folder: Path) -> Settings:
    """Return the settings from compose.yaml's variables, with its volumes in `folder`."""
    for name in ("secrets", "var/lib/smartgw"):
        (folder / name).mkdir(parents=True)
    (folder / "secrets/enrollment.toml").touch()
    make_key(folder / "secrets/gw-1.nkey")
    return load_config(None, {k: re.sub("^/", f"{folder}/", v) for k, v in ENVIRONMENT.items()})


def test_a_unit_waits_until_the_gateway_has_ended(tmp_path: Path) -> None:
    """11.1: systemd and Docker wait longer than the shutdown delay plus the stream drain."""
    processes = composed(tmp_path).processes
    text = (INFRA / "systemd/smartgw@.service").read_text()
    found = re.findall(r"(?:TimeoutStopSec=|stop_grace_period: )(\d+)", text + COMPOSE)
    assert len(found) == 2
    assert min(map(int, found)) > processes.shutdown_delay + processes.stream_drain_timeout


COMPOSE = (INFRA / "docker/compose.yaml").read_text()
ENVIRONMENT = dict(re.findall(r"^ +(SMARTGW_\w+): (\S+)$", COMPOSE, re.MULTILINE))


def test_the_composed_gateways_settings_are_accepted(tmp_path: Path) -> None:
    """11.5: the variables in compose.yaml form a valid configuration."""
    settings = composed(tmp_path)
    assert settings.cluster == "eu-1"
    assert len(ENVIRONMENT) == 12


def test_the_composed_commands_are_accepted() -> None:
    """12.4: `smartgw` accepts the commands in compose.yaml and the Dockerfile."""
    accepts(["serve", "--json"])
    assert 'command: ["serve", "--json"]' in COMPOSE
    _, _, shop = COMPOSE.partition("      - host\n")
    accepts(["host", *re.findall(r"^      - (--\S+)$", shop.partition("    healthcheck")[0], re.M)])
    found = re.search(r"^#     (keypairs create .+)$", COMPOSE, re.MULTILINE)
    assert found is not None
    accepts(shlex.split(found[1]))
    dockerfile = (INFRA / "docker/Dockerfile").read_text()
    assert 'CMD ["serve", "--config", "/etc/smartgw/smartgw.toml"]' in dockerfile


def test_the_image_is_made_of_files_that_exist() -> None:
    dockerfile = (INFRA / "docker/Dockerfile").read_text()
    copied = [line.split()[1:-1] for line in dockerfile.splitlines() if line.startswith("COPY ")]
    names = [name for line in copied for name in line if not name.startswith(("--", "/"))]
    assert [name for name in names if not (REPO / name).exists()] == []
    assert "pyproject.toml" in names


def test_the_image_takes_no_package_without_its_hash() -> None:
    """17.34: pip either checks lock file hashes or runs without an index."""
    dockerfile = (INFRA / "docker/Dockerfile").read_text().replace("\\\n", "")
    calls = re.findall(r"/pip [^&\n]+", dockerfile)
    assert calls
    assert [call for call in calls if not re.search("--require-hashes|--no-index", call)] == []


def test_alerts_and_dashboards_ask_for_metrics_that_exist() -> None:
    """11.3, 17.26: alerts and dashboards use real metrics, labels and label values."""
    families = {family.name: family for family in exposition()}
    files = [INFRA / "prometheus/rules.yml", *(INFRA / "grafana").glob("*.json")]
    text = "".join(path.read_text().replace('\\"', '"') for path in files)
    asked = re.findall(
        r"\b((?:smartgw|gen_ai_(?:server|client))_\w+?)(?:_bucket|_sum|_count)?\b(?:\{([^}]+)\})?",
        text,
    )
    assert len(asked) > 30
    values = {*Severity, "5xx"}
    for name, selector in asked:
        assert name in families
        for label, pattern in re.findall(r'(\w+)=~?"([^"]+)"', selector):
            # Prometheus adds the cluster label, and the dashboard user selects the app.
            if label not in ("cluster", "app", "gen_ai_request_model"):
                assert label in families[name].labels
                assert any(re.fullmatch(pattern, value) for value in values), pattern
