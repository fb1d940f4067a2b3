"""Tests for domain claims in the shared state: encoding, ownership and routing."""

import dataclasses
import json
from functools import partial
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.features.apps.queries import changed_apps, name_holder, routing_update
from smartgw.features.apps.records import app_key, register
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.proofs import DomainProof, ProofFailure, ProofFinding, ProofVerdict
from smartgw.features.domains.records import MAX_SEEN_CHARS, ClusterCheck, DomainClaim, domain_key
from smartgw.proxy.worker.topics import APPS, partition
from smartgw.routing.snapshot import Snapshot
from smartgw.routing.table import RoutingTable, domain_id
from smartgw.state.config_state import ConfigState, Draft, KeyValueEntry
from smartgw.state.interface import NameTaken
from smartgw.state.kinds import Record, UnreadableRecord, decode, describe_key, encode, key_of
from tests.support.servers import Nats
from tests.support.state_stores import Gateways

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
    ).map(lambda looks: tuple(sorted(looks.items()))),
)


@given(claims)
def test_a_claim_is_read_as_it_was_written(record: DomainClaim) -> None:
    """7.5: all gateways decode a claim identically."""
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
        {"asked": "now"},
        {"proof": "http"},
        {"looks": []},
        {"looks": {"eu-1": {}}},
        {"looks": {"eu.1": None}},
        {"more": 1},
    ],
)
def test_what_is_no_claim_is_left_alone(change: dict[str, object]) -> None:
    """7.5: a record in an unknown format is never partially read."""
    members = json.loads(encode(SHOP)) | change
    with pytest.raises(UnreadableRecord):
        decode(key_of(SHOP), json.dumps(members).encode())


def test_people_are_told_which_domain() -> None:
    """Control plane: a message about a record says what the record refers to."""
    assert describe_key(domain_key("shop.example.com", "shop")) == "domain shop.example.com"


class Routed:
    """A routing table that receives each change as a worker would."""

    def __init__(self) -> None:
        self.desired = ConfigState()
        self.table = RoutingTable(["smart-app.test"], ["api.example.com"])
        self.revision = 0

    def write(self, record: Record | str) -> Snapshot:
        """Store a record, or delete the record with this key, and return the resulting table."""
        self.revision += 1
        key, value = (record, None) if isinstance(record, str) else (key_of(record), encode(record))
        draft = Draft(self.desired)
        draft.apply_entry(KeyValueEntry(key, value, self.revision, 1.0))
        self.desired, difference = draft.build(self.revision, "b")
        for part in APPS.split(changed_apps(difference), partial(routing_update, self.desired)):
            self.table.register(*partition(cast("Any", part)))
        return self.table.publish()

    def app(self, hostname: str) -> str | None:
        """Return the ID of the app that serves a hostname."""
        route = self.table.snapshot.lookup(hostname.encode())
        return None if route is None else route.app_id


def test_a_domain_is_served_while_its_claim_is_active() -> None:
    """7.1, 7.4: `active` and `failing` are served, no other state is."""
    routed = Routed()
    routed.write(register(app_id="shop"))
    for state in ClaimState:
        routed.write(claim("shop.example.com", "shop", state))
        served = state in (ClaimState.ACTIVE, ClaimState.FAILING)
        assert routed.app("shop.example.com") == ("shop" if served else None), state
        assert name_holder(routed.desired, "shop.example.com") == ("shop" if served else None)
    routed.write(SHOP)
    assert changed_apps(routed.desired.full_diff()) == {"shop", domain_id("shop.example.com")}
    routed.write(app_key("shop"))
    assert routed.app("shop.example.com") is None
    routed.write(register(app_id="shop"))
    routed.write(key_of(SHOP))
    assert routed.app("shop.example.com") is None


def test_a_wildcard_is_served_below_its_exact_names() -> None:
    """7.2: `*.` matches one label, unless an app has that exact name."""
    routed = Routed()
    for app_id in ("shop", "blog"):
        routed.write(register(app_id=app_id))
    routed.write(claim("*.example.com", "shop"))
    routed.write(claim("blog.example.com", "blog"))
    assert routed.app("any.example.com") == "shop"
    assert routed.app("blog.example.com") == "blog"
    assert routed.app("example.com") is None
    assert routed.app("a.b.example.com") is None
    routed.write(key_of(claim("blog.example.com", "blog")))
    assert routed.app("blog.example.com") == "shop"


def test_a_base_domain_is_no_name_of_a_wildcard() -> None:
    """3.3: the gateways' own hostnames take precedence over those of any app."""
    table = RoutingTable(["apps.example.com"], [])
    routed = Routed()
    routed.table = table
    routed.write(register(app_id="shop"))
    routed.write(claim("*.example.com", "shop"))
    assert routed.app("apps.example.com") is None
    assert routed.app("www.example.com") == "shop"


def test_a_domain_goes_from_one_app_to_another() -> None:
    """7.8: the previous app loses the domain, in whatever order a gateway sees the two records."""
    routed = Routed()
    for app_id in ("one", "two"):
        routed.write(register(app_id=app_id))
    routed.write(claim("shop.example.com", "one"))
    routed.write(claim("shop.example.com", "two"))
    assert routed.app("shop.example.com") == "one"
    assert routed.desired.contested == 1
    routed.write(claim("shop.example.com", "one", ClaimState.RELEASED))
    assert routed.app("shop.example.com") == "two"
    assert routed.desired.contested == 0


async def test_a_name_has_one_holder_whoever_asked() -> None:
    """7.8: domains and app hostnames share one namespace."""
    async with Nats(jetstream=True) as server:
        gateways = Gateways(server)
        try:
            one, other = await gateways.add(), await gateways.add()
            await one.store.write(register(app_id="old", hostnames=["shop.example.com"]))
            await other.store.write(claim("shop.example.com", "shop", ClaimState.PENDING))
            with pytest.raises(NameTaken) as refused:
                await other.store.write(SHOP)
            assert refused.value.holder == "old"
            await one.store.write(register(app_id="old"))
            await other.store.write(SHOP)
            for taken in (
                register(app_id="old", hostnames=["shop.example.com"]),
                claim("shop.example.com", "old"),
            ):
                with pytest.raises(NameTaken) as refused:
                    await one.store.write(taken)
                assert refused.value.holder == "shop"
        finally:
            await gateways.stop()
