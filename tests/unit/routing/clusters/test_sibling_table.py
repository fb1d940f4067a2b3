"""4.20: which siblings a request may be forwarded to."""

import json
from types import SimpleNamespace
from typing import Any

from smartgw.routing.clusters.siblings import MAX_BYTES, SiblingTable, summarize
from smartgw.routing.rules.document import HostSubset


def host(app_id: str, version: str = "", deployment: str = "") -> Any:
    return SimpleNamespace(apps=(app_id,), version=version, region="", deployment=deployment)


def test_only_siblings_with_a_matching_host_are_chosen() -> None:
    table = SiblingTable(
        {
            "a": summarize([host("shop", "1"), host("blog", "2")]),
            "b": summarize([host("shop", "2"), host("gpu", deployment="big")]),
        }
    )
    assert table.serving("shop") == {"a", "b"}
    assert table.serving("shop", HostSubset(version=(b"2",))) == {"b"}
    assert table.serving("gpu", deployment="big") == {"b"}
    assert not table.serving("gpu", deployment="")
    assert not table.serving("wiki")


def test_a_summary_fits_in_a_report() -> None:
    summary = summarize(host(f"app-{number}", str(number % 300)) for number in range(10_000))
    assert len(json.dumps(summary, separators=(",", ":"))) <= MAX_BYTES + len("[]")
    assert SiblingTable({"a": summary}).serving("app-1000")
