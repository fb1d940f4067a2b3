"""A link outlasts neither its revocation nor its app."""

from smartgw.base.creator import OPERATOR
from smartgw.features.apps.records import App, app_key
from smartgw.features.changes.backup.archive import BucketSnapshot
from smartgw.features.changes.backup.restore import with_membership_of
from smartgw.features.sign_in.links.records import Link, find_link, secret_digest
from smartgw.state.config_state import ConfigState, KeyValueEntry
from smartgw.state.decision import implied_records
from smartgw.state.interface import BY_GATEWAY
from smartgw.state.kinds import encode

LINK = Link(
    app_id="shop",
    link_id="4f1c9ab2d7e0",
    tenant="acme",
    digest=secret_digest("secret"),
    name="",
    hostname="shop.example.com",
    path="/",
    expires=100.0,
    creator=OPERATOR,
)


def test_a_restore_keeps_the_current_links_and_no_others() -> None:
    records = {LINK.key: KeyValueEntry(LINK.key, encode(LINK), 1, 0.0)}
    assert with_membership_of(BucketSnapshot(records), {}).records == {}
    assert with_membership_of(BucketSnapshot({}), records).records == records


def test_a_link_whose_app_a_restore_has_removed_opens_no_namesake() -> None:
    orphaned, _ = ConfigState().with_change({LINK.key: LINK})
    namesake = {app_key("shop"): App("shop", tenant="acme")}
    assert find_link(orphaned, "secret", now=0) is None
    assert implied_records(orphaned, namesake, BY_GATEWAY) == {LINK.key: None}
    assert find_link(orphaned.with_change(namesake)[0], "secret", now=0) == LINK
