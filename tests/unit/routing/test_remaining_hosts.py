"""What `hosts` means beside upstreams with weight 0, for gateways, siblings and the status."""

import json

from smartgw.features.apps.records import register
from smartgw.features.status.apps.routes import destinations
from smartgw.routing.clusters.siblings import SiblingTable, summarize
from smartgw.routing.rules.document import HostSubset
from smartgw.routing.rules.weights import remaining_hosts

VERSIONS = {f"v{number}": HostSubset(version=(b"%d." % number, b"")) for number in range(2, 12)}


def test_every_version_of_a_large_split_is_excluded():
    to = [("hosts", 1), *((name, int(index < 4)) for index, name in enumerate(VERSIONS))]
    remaining = remaining_hosts(to, VERSIONS)
    assert remaining.selects(b"1.0", b"")
    assert not any(remaining.selects(b"%d.0" % number, b"") for number in range(2, 12))


def test_a_sibling_with_only_an_excluded_version_is_not_tried():
    siblings = SiblingTable(
        {
            url: summarize([((version, "", ""), ["shop"])], lambda _: "").groups
            for url, version in (("old", "1.0"), ("new", "2.0"))
        }
    )
    remaining = remaining_hosts([("hosts", 100), ("v2", 0)], VERSIONS)
    assert siblings.serving("shop", remaining) == {"old"}


def test_the_status_does_not_count_an_excluded_version():
    rules = {
        "routes": [{"name": "everyone", "to": {"hosts": 100, "v2": 0}}],
        "upstreams": {"v2": {"hosts": {"version": "2.*"}}},
    }
    (route,) = destinations(register(app_id="shop"), json.dumps(rules).encode())
    (target,) = route.targets
    assert target.subset.selects(b"1.0", b"")
    assert not target.subset.selects(b"2.0", b"")


def test_an_upstream_of_all_hosts_excludes_none():
    to = [("hosts", 100), ("all", 0)]
    assert remaining_hosts(to, {"all": HostSubset()}).selects(b"1.0", b"")
