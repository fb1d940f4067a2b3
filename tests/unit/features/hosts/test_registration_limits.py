"""The bounds on automatic records and on deletion markers."""

from dataclasses import replace

import pytest

from smartgw.features.apps.deleted import DeletedApp, evict_markers
from smartgw.features.apps.records import REGISTERED_BY, App, app_key
from smartgw.features.domains.api.claims import restored_claim
from smartgw.features.domains.lifecycle import DAY, ClaimState
from smartgw.features.domains.records import DomainClaim
from smartgw.features.hosts.registration import check_limits
from smartgw.state.config_state import ConfigState
from smartgw.state.interface import ChangeRefused
from smartgw.state.kinds import key_of


def state_of(*records: object) -> ConfigState:
    return ConfigState().with_change({key_of(record): record for record in records})[0]


def test_a_token_registers_a_limited_number_of_apps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("smartgw.features.hosts.registration.MAX_APPS_PER_GRANTOR", 2)
    first, forged, *new = (App(name, labels=((REGISTERED_BY, "join-1"),)) for name in "abcd")
    state = state_of(first, replace(forged, tenant="acme"))
    check_limits(state, new[:1])
    with pytest.raises(ChangeRefused, match="already registered 2 apps"):
        check_limits(state, new)
    check_limits(state.with_change({app_key("a"): None})[0], new)


def test_eviction_spares_other_tenants_and_announced_apps() -> None:
    unused = DeletedApp("c", "busy")
    state = state_of(DeletedApp("a", "quiet"), DeletedApp("b", "busy", announced=True), unused)
    assert evict_markers(state, count=1, limit=3) == {}
    assert evict_markers(state, count=1, limit=2) == {unused.key: None}


def test_eviction_spares_an_invited_app_that_had_a_policy() -> None:
    state = state_of(DeletedApp("a", "busy", policy="staff"), other := DeletedApp("b", "busy"))
    assert evict_markers(state, count=2, limit=1, invited={"a"}) == {other.key: None}


def test_a_restored_domain_needs_a_new_check_if_it_is_stale_or_taken() -> None:
    claim = DomainClaim("a.example", "shop", "a" * 32, ClaimState.ACTIVE, True, 0, 0)
    taken = state_of(replace(claim, app_id="other"))
    for state, age, served in ((state_of(), 1, True), (state_of(), DAY, False), (taken, 1, False)):
        restored = restored_claim(state, claim, age=age, now=DAY)
        assert (restored.served, restored.token) == (served, claim.token)


def test_one_namespace_cannot_use_up_a_tokens_apps() -> None:
    labels = ((REGISTERED_BY, "join-1"),)
    state = state_of(*(App(f"web{number}--rival", labels=labels) for number in range(1_000)))
    check_limits(state, [App("web--shop", labels=labels)])
    with pytest.raises(ChangeRefused, match="namespace rival"):
        check_limits(state, [App("web--rival", labels=labels)])
