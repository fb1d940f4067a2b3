"""Runs every scenario against the controller, with a real API server and real pods."""

from collections.abc import Iterator

import pytest

from tests.support.kubernetes.node_targets import ControllerTarget
from tests.support.kubernetes.runner import run_scenario
from tests.support.kubernetes.scenarios import Scenario, all_scenarios
from tests.support.kubernetes.stack import run_stack

pytestmark = [pytest.mark.external, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def target() -> Iterator[ControllerTarget]:
    with run_stack(settings={"processes": {"workers": 2, "shutdown_delay": 0}}) as stack:
        yield ControllerTarget(stack)


@pytest.mark.parametrize("scenario", all_scenarios(), ids=lambda scenario: scenario.name)
def test_scenario(target: ControllerTarget, scenario: Scenario) -> None:
    run_scenario(scenario, target)
