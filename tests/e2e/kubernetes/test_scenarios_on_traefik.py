"""Checks the Gateway API scenarios themselves, by running them against another implementation."""

import contextlib
from collections.abc import Iterator

import pytest

from tests.support.kubernetes.api import Api
from tests.support.kubernetes.node import conda_program, run_node
from tests.support.kubernetes.node_targets import TraefikTarget
from tests.support.kubernetes.runner import run_scenario
from tests.support.kubernetes.scenarios import Scenario, all_scenarios
from tests.support.kubernetes.stack import crd_folder, install_crds

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

SCENARIOS = [scenario for scenario in all_scenarios() if scenario.level in ("core", "extended")]
EXPECTED_FAILURE_TIMEOUT = 4.0


@pytest.fixture(scope="module")
def target() -> Iterator[TraefikTarget]:
    definitions = "".join(path.read_text() for path in crd_folder().glob("*.yaml"))
    if "name: tlsroutes." not in definitions:
        pytest.skip("Traefik needs all CRDs of the standard channel; see docs/internals/testing.md")
    binary = conda_program("traefik", "traefik", "traefik=3.7.1")
    with run_node() as node, node.network.inside(), contextlib.closing(Api(node)) as api:
        install_crds(api)
        yield TraefikTarget(api, binary)


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.name)
def test_scenario(
    target: TraefikTarget,
    scenario: Scenario,
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    if reason := scenario.traefik_differs:
        request.applymarker(pytest.mark.xfail(reason=reason, raises=AssertionError, strict=True))
        monkeypatch.setattr(target, "timeout", EXPECTED_FAILURE_TIMEOUT)
    run_scenario(scenario, target)
