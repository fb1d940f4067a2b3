"""Random sequences of operations on a real gateway, with real requests as the oracle."""

import contextlib
import itertools
import logging
from collections import Counter
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.stateful import run_state_machine_as_test

from tests.support.gateways.gateway import Cluster
from tests.support.plugins.searches import Search
from tests.support.sequences.machine import GatewayMachine
from tests.support.sequences.model import GUARDS, App, Rules
from tests.support.sequences.site import API_HOSTNAME, Site

STEPS_PER_EXAMPLE = 50

_log = logging.getLogger(__name__)


@pytest.fixture(scope="module")
def site(cluster: Cluster) -> Site:
    return Site(cluster.gateway({"hostnames": [API_HOSTNAME]}))


def run_steps(site: Site, steps: int, *, first_seed: int) -> Counter[str]:
    """Run rounds of examples until they have taken enough steps, and return the counts."""
    counts = Counter[str]()
    # Shrinking would repeat a failing sequence for many minutes.
    options = settings(
        max_examples=min(steps // STEPS_PER_EXAMPLE + 1, 100),
        stateful_step_count=STEPS_PER_EXAMPLE,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    seeds = itertools.count(first_seed)
    with contextlib.closing(site):
        while counts["steps"] < steps:
            number = next(seeds)
            _log.info("repeat from this round with --search --seed %d", number)
            factory = seed(number)(lambda: GatewayMachine(site, counts))
            run_state_machine_as_test(factory, settings=options)  # type: ignore[arg-type]
    _log.info("passed %s", dict(counts))
    return counts


@pytest.mark.smoke
def test_a_short_sequence_keeps_the_invariants(site: Site) -> None:
    assert run_steps(site, 1, first_seed=0)["accepted"]


def test_short_sequences_keep_the_invariants(site: Site) -> None:
    counts = run_steps(site, 200, first_seed=0)
    # A gateway that refused every change would also keep the invariants.
    assert counts["accepted"] > counts["refused: needs_force"] > counts["forced"] > 0


@pytest.fixture
def machine(site: Site) -> Iterator[GatewayMachine]:
    """A machine whose last change deleted the app `shop`. Its host is still running."""
    machine = GatewayMachine(site, Counter())
    try:
        machine.set_up(policies=(GUARDS[:1],) * 2, rules=(Rules(),) * 2, invited_with=None)
        machine.after_each_step()
        machine.delete_app(app="shop", force=True)
        yield machine
    finally:
        machine.teardown()
        site.close()


def test_a_session_follows_the_policy_and_its_users(machine: GatewayMachine) -> None:
    only_anna, both = (guard for guard in GUARDS if guard.form_users and not guard.has_exceptions)
    apps = {"apps/shop": App("staff"), "apps/blog": App("staff")}
    machine.apply(
        change={"policies/staff": (both,), "policies/office": (both,), **apps}, force=True
    )
    machine.browse(path="/", user="bo")
    machine.expire_cookies(app="shop")
    machine.browse(path="/", user="bo")
    assert machine.counts["passwords"] == 1
    machine.set_app_policy(app="blog", policy="office", force=True)
    machine.replace_policy(name="staff", guards=(only_anna,), force=True)
    machine.browse(path="/", user="anna")
    assert machine.counts["passwords"] == 3
    machine.sign_out()
    machine.roll_back(age=1, force=True)
    machine.browse(path="/", user="")


def test_rolling_back_a_creation_deletes_the_app(machine: GatewayMachine) -> None:
    machine.apply(change={"apps/shop": App(needs_key=True)}, force=True)
    machine.roll_back(age=1, force=True)
    assert machine.config.app("shop") is None


def test_rolling_back_a_creation_keeps_an_app_with_later_callers(machine: GatewayMachine) -> None:
    rules = Rules(plugins=("staff",))
    machine.apply(change={"apps/shop": App(needs_key=True), "rules/shop": rules}, force=True)
    body = {"generation": machine.history[-1].generation, "force": True, "dry_run": True}
    machine.set_callers(app="shop", needs_key=False, force=True)
    (warning,) = machine.site.call("POST", "rollbacks", body).body["warnings"]
    assert warning["code"] == "ineffective"
    assert "smartgw apps delete" in warning["message"]
    machine.roll_back(age=2, force=True)
    assert (machine.config.app("shop"), machine.config.rules("shop")) == (App(), rules)


def test_rolling_back_a_deletion_keeps_later_callers(machine: GatewayMachine) -> None:
    machine.apply(change={"apps/shop": App(needs_key=True)}, force=True)
    machine.roll_back(age=2, force=True)
    assert machine.config.app("shop") == App(needs_key=True)


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.timeout(900)
def test_long_sequences_keep_the_invariants(
    site: Site, search: Search, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "tests")
    run_steps(site, search.length(short=1_000, long=20_000), first_seed=search.seed)
