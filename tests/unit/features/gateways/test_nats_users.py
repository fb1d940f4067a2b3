"""Tests which NATS users of hosts are revoked."""

from dataclasses import replace

from smartgw.features.gateways.nats_users import MAX_REVOKED, revocation
from smartgw.features.gateways.records import INSTALLATION_KEY, Installation, NatsUser
from smartgw.state.config_state import ConfigState
from smartgw.state.kinds import Record, decode, encode, key_of
from smartgw_hosts.protocol.enrollment import Enrollment
from tests.support.gateways.gateway import identity_of

INSTALLATION = Installation(id="i", domain="test", nats_account="", nats_system_account="")
HOST = Enrollment("shop-1", identity_of("shop-1").public_key, "east", ("shop",), expires=100)
USER = NatsUser(key="U1", cluster="east", host_id="shop-1", host_key=HOST.key.text)


def state_of(*records: Record) -> ConfigState:
    return ConfigState().with_change({key_of(item): item for item in (INSTALLATION, *records)})[0]


def test_a_user_ends_when_its_enrollment_expires_or_gets_another_key() -> None:
    assert not revocation(state_of(HOST, USER), now=99)
    assert key_of(USER) in revocation(state_of(HOST, USER), now=100)
    rekeyed = replace(HOST, key=identity_of("other").public_key)
    assert key_of(USER) in revocation(state_of(rekeyed, USER), now=99)


def test_the_list_always_fits_in_its_record() -> None:
    count = 3 * MAX_REVOKED
    state = state_of(*(replace(USER, key=f"U{number:055}") for number in range(count)))
    while change := revocation(state, now=0):
        state, _ = state.with_change(change)
    stored = decode(INSTALLATION_KEY, encode(state.record(INSTALLATION_KEY)))
    assert isinstance(stored, Installation)
    assert (len(stored.revoked_users), stored.revocation_count) == (MAX_REVOKED, count)
