"""No sequence of steps exposes an app, affects another tenant or revives a credential."""

from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.stateful import run_state_machine_as_test

from tests.support.gateways.gateway import wait_until
from tests.support.lifecycle.machine import Lifecycle
from tests.support.lifecycle.site import Site, running_site
from tests.support.plugins.searches import Search

# Shrinking would take hundreds of runs of several seconds each.
_SEARCH = settings(
    phases=[Phase.generate],
    derandomize=False,
    report_multiple_bugs=False,
    suppress_health_check=list(HealthCheck),
)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with running_site(tmp_path_factory.mktemp("lifecycle")) as site:
        yield site


@pytest.fixture
def state(site: Site) -> Iterator[Lifecycle]:
    state = Lifecycle(site)
    try:
        state.start(grants=("wildcard", "app"), guards=(None, None))
        yield state
    finally:
        state.teardown()


def test_a_host_does_not_reopen_an_app_that_a_restore_removed(state: Lifecycle) -> None:
    state.label("acme", "spare", age=0)
    state.wait_served("acme", "spare")
    state.protect("acme", "spare", "login")
    state.restore()
    state.label("acme", "spare", age=0)
    *_, agent = state.hosts.values()
    app = state.app_id("acme", "spare")
    wait_until(lambda: agent.problems or state.site.visit(app).status == 200)
    state.protected_apps_never_answer_strangers()


def test_a_restore_does_not_readmit_a_revoked_host_that_joined_later(state: Lifecycle) -> None:
    state.join("zeta", "own", age=0)
    state.revoke("zeta", "host", age=0, by="owner")
    state.restore()
    assert state.credentials[-1].is_revoked
    state.revoked_credentials_stay_dead()


def test_a_revoked_api_key_stops_opening_an_app(state: Lifecycle) -> None:
    """The short searches are unlikely to draw this sequence."""
    state.protect("acme", "own", "keys")
    key = next(each for each in state.credentials if each.kind == "API key")
    assert key.works()
    state.revoke("acme", "API key", age=0, by="owner")
    assert key.is_revoked
    state.revoked_credentials_stay_dead()


@pytest.mark.slow
def test_a_short_search_with_a_fixed_seed(site: Site) -> None:
    limits = settings(_SEARCH, max_examples=8, stateful_step_count=20)
    run_state_machine_as_test(seed(1)(lambda: Lifecycle(site)), settings=limits)  # type: ignore[arg-type]


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.timeout(900)
def test_random_sequences(site: Site, search: Search) -> None:
    # Each example uses a subset of the rules. With the fixed seed, twelve examples use every rule.
    limits = settings(
        _SEARCH, max_examples=search.length(short=12, long=50), stateful_step_count=50
    )
    run_state_machine_as_test(seed(search.seed)(lambda: Lifecycle(site)), settings=limits)  # type: ignore[arg-type]
