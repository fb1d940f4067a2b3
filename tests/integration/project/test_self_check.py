"""The check that an environment must pass before the installer switches to it."""

import subprocess
import sys

import pytest

from tests.support.paths import REPO


def failure_without(role: str, *modules: str, setup: str = "") -> str:
    script = (
        f"{setup}\nimport sys; sys.modules.update(dict.fromkeys({modules!r}))\n"
        f"from smartgw.cli.self_check import find_failure; print(find_failure({role!r}) or '')"
    )
    return subprocess.check_output([sys.executable, "-c", script], cwd=REPO, text=True).strip()


@pytest.mark.extended
def test_a_complete_gateway_passes() -> None:
    assert failure_without("gateway") == ""


@pytest.mark.extended
@pytest.mark.parametrize("system", ["darwin", "win32"])
def test_a_host_passes_on_other_systems_and_without_a_gateways_packages(system: str) -> None:
    setup = f"from tests.support.processes.other_system import imitate; imitate({system!r})"
    assert failure_without("host", "acme", "requests", setup=setup) == ""


@pytest.mark.extended
@pytest.mark.parametrize(("role", "module"), [("host", "aiosignal"), ("gateway", "redis")])
def test_a_missing_dependency_is_named(role: str, module: str) -> None:
    assert module in failure_without(role, module)
