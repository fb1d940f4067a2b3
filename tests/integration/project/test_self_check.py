"""The check that an environment must pass before the installer switches to it."""

import subprocess
import sys

import pytest

from tests.support.lock_files import pins

ONLY_FOR_GATEWAYS = ("acme", "cryptography", "pydantic", "redis", "requests")


def failure_without(role: str, *modules: str) -> str:
    script = (
        f"import sys; sys.modules.update(dict.fromkeys({modules!r}))\n"
        f"from smartgw.cli.self_check import find_failure; print(find_failure({role!r}) or '')"
    )
    return subprocess.check_output([sys.executable, "-c", script], text=True).strip()


def test_a_complete_gateway_passes() -> None:
    assert failure_without("gateway") == ""


def test_a_host_passes_without_the_packages_of_a_gateway() -> None:
    assert pins("infra/locks/host.lock").keys().isdisjoint(ONLY_FOR_GATEWAYS)
    assert failure_without("host", *ONLY_FOR_GATEWAYS) == ""


@pytest.mark.parametrize(("role", "module"), [("host", "aiosignal"), ("gateway", "redis")])
def test_a_missing_dependency_is_named(role: str, module: str) -> None:
    assert module in failure_without(role, module)
