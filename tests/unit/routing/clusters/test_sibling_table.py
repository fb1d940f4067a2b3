"""Which siblings a request may be forwarded to."""

import json

from smartgw.routing.clusters.siblings import MAX_BYTES, LabeledApps, SiblingTable, summarize
from smartgw.routing.rules.document import HostSubset


def host(app_id: str, version: str = "", deployment: str = "") -> LabeledApps:
    return (version, "", deployment), (app_id,)


def tenant_of(app_id: str) -> str:
    return app_id.partition("-")[0]


def test_only_siblings_with_a_matching_host_are_chosen() -> None:
    table = SiblingTable(
        {
            "a": summarize([host("shop", "1"), host("blog", "2")], tenant_of).groups,
            "b": summarize([host("shop", "2"), host("gpu", deployment="big")], tenant_of).groups,
        }
    )
    assert table.serving("shop") == {"a", "b"}
    assert table.serving("shop", HostSubset(version=(b"2",))) == {"b"}
    assert table.serving("gpu", deployment="big") == {"b"}
    assert not table.serving("gpu", deployment="")
    assert not table.serving("wiki")


def test_a_summary_fits_in_a_report() -> None:
    hosts = [host(f"app-{number}", str(number % 300)) for number in range(10_000)]
    summary = summarize(hosts, tenant_of).groups
    assert len(json.dumps(summary, separators=(",", ":"))) <= MAX_BYTES + len("[]")
    assert SiblingTable({"a": summary}).serving("app-1000")


def test_a_tenant_with_many_versions_crowds_out_only_itself() -> None:
    greedy = [host("greedy-app", str(number).ljust(64, '"')) for number in range(300)]
    modest = [host(f"modest-{number}") for number in range(500)]
    summary = summarize(greedy + modest, tenant_of).groups
    assert len(json.dumps(summary, separators=(",", ":"))) <= MAX_BYTES + len("[]")
    assert SiblingTable({"a": summary}).serving("modest-499")
