"""A stopping host has a substitute only if every route that leads to it also leads elsewhere."""

import json
from types import SimpleNamespace

import pytest

from smartgw.features.apps.parsed import parse_rules
from smartgw.features.hosts.tunnels.substitutes import has_substitute

BETA = {
    "upstreams": {"beta": {"hosts": {"version": "2.*"}}},
    "routes": [
        {"name": "beta", "match": [{"prefix": "/beta"}], "to": "beta"},
        {"name": "rest", "to": "hosts"},
    ],
}


def host(version):
    return SimpleNamespace(version=version, region="", deployment="")


@pytest.mark.parametrize(
    ("rules", "version", "others", "expected"),
    [
        ({}, "1.0", [], False),
        ({}, "1.0", ["2.0"], True),
        (BETA, "1.0", ["2.0"], True),
        (BETA, "2.0", ["1.0"], False),
        (BETA, "2.0", ["1.0", "2.1"], True),
    ],
)
def test_the_only_host_of_an_upstream_has_no_substitute(rules, version, others, expected):
    parsed = parse_rules(json.dumps(rules).encode())
    assert has_substitute(host(version), [*map(host, others)], parsed) == expected
