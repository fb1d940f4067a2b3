"""Which join tokens end with their cluster's key, and that a restore leaves them ended."""

from dataclasses import replace

import pytest

from smartgw.features.changes.backup.archive import BucketSnapshot, Records
from smartgw.features.changes.backup.restore import without_ended_invitations
from smartgw.features.gateways.records import CLUSTERS, Cluster
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.state.config_state import KeyValueEntry, StateChange
from smartgw.state.interface import BY_GATEWAY
from smartgw.state.kinds import Record, encode, key_of
from tests.support.gateways.gateway import identity_of
from tests.unit.features.gateways.test_nats_users import state_of

OLD, NEW = (identity_of(name).public_key.text for name in ("old", "new"))
EAST = Cluster(id="east", keys=(OLD,))
ROTATING = replace(EAST, keys=(OLD, NEW))
ROTATED = replace(EAST, keys=(NEW,))
WEST = replace(EAST, id="west")
HOSTS = (("laptop", identity_of("host").public_key),)
UNUSED = EnrollmentToken("unused", "0" * 64, ("shop",), uses=2, expires=100, cluster="east")
FLEET = replace(UNUSED, token_id="fleet", ephemeral=True)
PARTLY_USED = replace(UNUSED, token_id="partly-used", hosts=HOSTS, last_used=50.5)
EXPIRED = replace(PARTLY_USED, expires=50)
UNAFFECTED = (
    replace(UNUSED, token_id="elsewhere", cluster="west"),
    replace(PARTLY_USED, token_id="full", uses=1),
    replace(FLEET, token_id="connected", hosts=HOSTS),
    replace(FLEET, token_id="offline", ended=1),
    replace(FLEET, token_id="local", local_to="east-1"),
    replace(FLEET, token_id="managed-0123456789ab"),
)
TOKENS = (UNUSED, FLEET, PARTLY_USED, *UNAFFECTED)


def implied(before: Cluster, after: Cluster | None) -> StateChange:
    assert CLUSTERS.implied is not None
    return CLUSTERS.implied(state_of(before, *TOKENS), {key_of(before): after}, BY_GATEWAY)


def stored(*records: Record) -> Records:
    return {key_of(each): KeyValueEntry(key_of(each), encode(each), 1, 1.0) for each in records}


@pytest.mark.parametrize("after", [ROTATING, None])
def test_a_new_key_or_a_removal_ends_only_open_invitations(after: Cluster | None) -> None:
    expected = {key_of(UNUSED): None, key_of(FLEET): None, key_of(PARTLY_USED): EXPIRED}
    assert implied(EAST, after) == expected


def test_invitations_that_contain_the_new_key_survive_the_rest_of_the_rotation() -> None:
    assert not implied(ROTATING, replace(ROTATING, locked_out=("laptop",)))
    assert not implied(ROTATING, ROTATED)


@pytest.mark.parametrize("clusters", [(ROTATING, WEST), (ROTATED, WEST), (WEST,)])
def test_a_restore_leaves_invitations_ended(clusters: tuple[Cluster, ...]) -> None:
    backup = BucketSnapshot(stored(EAST, WEST, *TOKENS))
    restored = without_ended_invitations(backup, stored(*clusters))
    assert restored.records == stored(EAST, WEST, EXPIRED, *UNAFFECTED)


@pytest.mark.parametrize(
    "current",
    [(EAST,), (ROTATED, replace(FLEET, hosts=HOSTS)), (WEST, FLEET)],
    ids=["same key", "used since the backup", "cluster not yet rebuilt"],
)
def test_a_restore_keeps_a_token_that_no_new_key_has_ended(current: tuple[Record, ...]) -> None:
    backup = BucketSnapshot(stored(EAST, FLEET))
    assert without_ended_invitations(backup, stored(*current)) == backup
