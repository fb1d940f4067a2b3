"""Tests for domain claims in the shared state: encoding, ownership and routing."""

import dataclasses
import json
from functools import partial
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.features.apps.domain_keys import domain_key
from smartgw.features.apps.queries import changed_apps, name_holder, routing_update
from smartgw.features.apps.records import app_key, register
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.proofs import DomainProof, ProofFailure, ProofFinding, ProofVerdict
from smartgw.features.domains.records import MAX_SEEN_CHARS, ClusterCheck, DomainClaim
from smartgw.proxy.worker.topics import APPS, partition
from smartgw.routing.snapshot import Snapshot
from smartgw.routing.table import RoutingTable, domain_id
from smartgw.state.config_state import ConfigState, Draft, KeyValueEntry
from smartgw.state.interface import NameTaken
from smartgw.state.kinds import Record, UnreadableRecord, decode, describe_key, encode, key_of
from tests.support.processes.servers import Nats
from tests.support.state.state_stores import StoreGroup

TOKEN = "k5h2m7q4x6w3t2r7n5p4b6c3d2f7g5j4"
SHOP = DomainClaim("shop.example.com", "shop", TOKEN, ClaimState.ACTIVE, True, 5.0, 5.0)


def claim(domain: str, app_id: str, state: ClaimState = ClaimState.ACTIVE) -> DomainClaim:
    """Build an app's claim to a domain."""
    return dataclasses.replace(SHOP, domain=domain, app_id=app_id, state=state)


findings = st.builds(
    ProofFinding,
    st.sampled_from(ProofVerdict),
    st.none() | st.sampled_from(ProofFailure),
    st.text(st.characters(codec="utf-8"), max_size=MAX_SEEN_CHARS),
)
claims = st.builds(
    DomainClaim,
    st.sampled_from(["shop.example.com", "*.example.com", "xn--bcher-kva.example"]),
    st.sampled_from(["shop", "an app", "\u00e4"]),
    st.sampled_from(["", TOKEN]),
    st.sampled_from(ClaimState),
    st.booleans(),
    st.floats(0, 4e9),
    st.floats(0, 4e9),
    st.none() | st.sampled_from(DomainProof),
    st.sampled_from(["", "example.com"]),
    st.dictionaries(
        st.sampled_from(["eu-1", "us-1"]),
        st.builds(ClusterCheck, st.floats(0, 4e9), st.sampled_from(DomainProof), findings),
    ).map(lambda checks: tuple(sorted(checks.items()))),
)


@given(claims)
def test_a_claim_round_trips(record: DomainClaim) -> None:
    """All gateways decode a claim identically."""
    assert decode(key_of(record), encode(record)) == record


@pytest.mark.parametrize(
    "change",
    [
        {"domain": "Shop.example.com"},
        {"domain": "com"},
        {"token": "SHORT"},
        {"state": "served"},
        {"mapped": 1},
        {"since": -1},
        {"requested_at": "now"},
        {"proof": "http"},
        {"checks": []},
        {"checks": {"eu-1": {}}},
        {"checks": {"eu.1": None}},
        {"more": 1},
    ],
)
def test_a_malformed_claim_is_not_decoded(change: dict[str, object]) -> None:
    """A record in an unknown format is never partially read."""
    fields = json.loads(encode(SHOP)) | change
    with pytest.raises(UnreadableRecord):
        decode(key_of(SHOP), json.dumps(fields).encode())


def test_a_claim_description_names_the_domain() -> None:
    """Control plane: a message about a record says what the record refers to."""
    assert describe_key(domain_key("shop.example.com", "shop")) == "domain shop.example.com"


class RoutingHarness:
    """A routing table that receives each change as a worker would."""

    def __init__(self) -> None:
        self.state = ConfigState()
        self.table = RoutingTable(["smart-app.test"], ["api.example.com"])
        self.revision = 0

    def write(self, record: Record | str) -> Snapshot:
        """Store a record, or delete the record with this key, and return the resulting table."""
        self.revision += 1
        key, value = (record, None) if isinstance(record, str) else (key_of(record), encode(record))
        draft = Draft(self.state)
        draft.apply_entry(KeyValueEntry(key, value, self.revision, 1.0))
        self.state, diff = draft.build(self.revision, "b")
        for part in APPS.split(changed_apps(diff), partial(routing_update, self.state)):
            self.table.register(*partition(cast("Any", part)))
        return self.table.publish()

    def app(self, hostname: str) -> str | None:
        """Return the ID of the app that serves a hostname."""
        route = self.table.snapshot.lookup(hostname.encode())
        return None if route is None else route.app_id


def test_a_domain_is_served_while_its_claim_is_active() -> None:
    """`active` and `failing` are served, no other state is."""
    routing = RoutingHarness()
    routing.write(register(app_id="shop"))
    for state in ClaimState:
        routing.write(claim("shop.example.com", "shop", state))
        served = state in (ClaimState.ACTIVE, ClaimState.FAILING)
        assert routing.app("shop.example.com") == ("shop" if served else None), state
        assert name_holder(routing.state, "shop.example.com") == ("shop" if served else None)
    routing.write(SHOP)
    assert changed_apps(routing.state.full_diff()) == {"shop", domain_id("shop.example.com")}
    routing.write(app_key("shop"))
    assert routing.app("shop.example.com") is None
    routing.write(register(app_id="shop"))
    routing.write(key_of(SHOP))
    assert routing.app("shop.example.com") is None


def test_exact_names_take_precedence_over_a_wildcard() -> None:
    """`*.` matches one label, unless an app has that exact name."""
    routing = RoutingHarness()
    for app_id in ("shop", "blog"):
        routing.write(register(app_id=app_id))
    routing.write(claim("*.example.com", "shop"))
    routing.write(claim("blog.example.com", "blog"))
    assert routing.app("any.example.com") == "shop"
    assert routing.app("blog.example.com") == "blog"
    assert routing.app("example.com") is None
    assert routing.app("a.b.example.com") is None
    routing.write(key_of(claim("blog.example.com", "blog")))
    assert routing.app("blog.example.com") == "shop"


def test_a_wildcard_does_not_match_a_base_domain() -> None:
    """The gateways' own hostnames take precedence over those of any app."""
    table = RoutingTable(["apps.example.com"], [])
    routing = RoutingHarness()
    routing.table = table
    routing.write(register(app_id="shop"))
    routing.write(claim("*.example.com", "shop"))
    assert routing.app("apps.example.com") is None
    assert routing.app("www.example.com") == "shop"


def test_a_domain_moves_between_apps() -> None:
    """The previous app loses the domain, in whatever order a gateway sees the two records."""
    routing = RoutingHarness()
    for app_id in ("one", "two"):
        routing.write(register(app_id=app_id))
    routing.write(claim("shop.example.com", "one"))
    routing.write(claim("shop.example.com", "two"))
    assert routing.app("shop.example.com") == "one"
    assert routing.state.contested == 1
    routing.write(claim("shop.example.com", "one", ClaimState.RELEASED))
    assert routing.app("shop.example.com") == "two"
    assert routing.state.contested == 0


async def test_a_name_has_one_owner_across_record_kinds() -> None:
    """Domains and app hostnames share one namespace."""
    async with Nats(jetstream=True) as server:
        gateways = StoreGroup(server)
        try:
            first_gateway, second_gateway = await gateways.add(), await gateways.add()
            await first_gateway.store.write(register(app_id="old", hostnames=["shop.example.com"]))
            await second_gateway.store.write(claim("shop.example.com", "shop", ClaimState.PENDING))
            with pytest.raises(NameTaken) as exc_info:
                await second_gateway.store.write(SHOP)
            assert exc_info.value.holder == "old"
            await first_gateway.store.write(register(app_id="old"))
            await second_gateway.store.write(SHOP)
            for conflicting in (
                register(app_id="old", hostnames=["shop.example.com"]),
                claim("shop.example.com", "old"),
            ):
                with pytest.raises(NameTaken) as exc_info:
                    await first_gateway.store.write(conflicting)
                assert exc_info.value.holder == "shop"
        finally:
            await gateways.stop()
