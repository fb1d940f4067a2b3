"""Tests for the problem that reports a production gateway without compiled code."""

from pathlib import Path
from typing import Any

import pytest

from smartgw.control.health.compiled import compilation_findings, is_build_running
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.machine.supervisor.native import announce_build
from smartgw.settings.sections.listen import ListenConfig
from smartgw.telemetry.problem import Problem, Subject, render_finding

LOCAL = {"http": ["127.0.0.1:80", "[::1]:81", "localhost:82"]}
PUBLIC = {"http": ["0.0.0.0:80"]}


def problems(listen: dict[str, list[str]], **overrides: Any) -> list[Problem]:
    state: dict[str, Any] = {
        "compiled": False,
        "building": False,
        "disabled": False,
        "checkout": True,
        "has_memory": True,
        "platform": "linux",
        "missing_prerequisite": lambda: "no C compiler found",
    }
    findings = compilation_findings(ListenConfig.model_validate(listen), **state | overrides)
    return [render_finding(finding, Subject("gateway", "east/gw-1")) for finding in findings]


@pytest.mark.parametrize(
    ("listen", "overrides", "reported"),
    [
        (PUBLIC, {}, True),
        ({"http": ["gateway.example:80"]}, {}, True),
        (LOCAL | {"https": ["[::]:443"]}, {}, True),
        (LOCAL | {"private": ["10.0.0.2:8082"]}, {}, True),
        (LOCAL, {"checkout": False}, True),
        (LOCAL, {}, False),
        (PUBLIC, {"compiled": True}, False),
        (PUBLIC, {"has_memory": False}, False),
        (PUBLIC, {"platform": "darwin"}, False),
    ],
)
def test_only_an_uncompiled_production_gateway_is_reported(
    listen: dict[str, list[str]], overrides: dict[str, Any], reported: bool
) -> None:
    """A checkout that only local clients can reach is not production."""
    assert bool(problems(listen, **overrides)) == reported


def test_the_fix_matches_the_cause() -> None:
    """Compiling again does not help while compiled code is turned off."""
    (missing,) = problems(PUBLIC)
    (disabled,) = problems(PUBLIC, disabled=True)
    assert "smartgw compile" in missing.next
    assert "SMARTGW_NATIVE=off" in disabled.next
    assert "smartgw compile" not in disabled.next
    assert "`./run smartgw compile` in the checkout" in missing.next
    assert "in a manual setup, also `smartgw compile`" in problems(PUBLIC, checkout=False)[0].next


@pytest.mark.parametrize("checkout", [True, False])
def test_installed_build_tools_are_not_asked_for(checkout: bool) -> None:
    (problem,) = problems(PUBLIC, checkout=checkout, missing_prerequisite=lambda: None)
    assert "gcc" not in problem.next
    assert "smartgw compile" in problem.next


def test_a_running_build_is_named_instead_of_the_compiler(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SMARTGW_NATIVE", str(tmp_path))
    with announce_build(MachineDirectory(tmp_path)):
        (during,) = problems(PUBLIC, building=is_build_running())
    (after,) = problems(PUBLIC, building=is_build_running())
    assert "is compiling" in during.message
    assert "gcc" not in during.next
    assert "gcc" in after.next
