"""The estimate of what rules take in a worker, compared with what they do take."""

import gc
import json
import tracemalloc

import pytest

from smartgw.features.apps.rules_memory import rules_memory
from smartgw.proxy.app_rules import with_compiled_rules
from smartgw.routing.app_config import AppConfig
from smartgw.routing.table import AppUpdate

GUARD = {"ip_filter": {"allow": ["10.0.0.0/8"]}}
HEADERS = {"headers": {"response": {"set": {"X-Customer": "acme"}}}}
NAMES = [f"h{number}" for number in range(30)]
NETWORKS = [f"::/{length}" for length in range(128)]


def routes(count, fields):
    return {"routes": [{"name": f"r{n}", "priority": n, **fields(n)} for n in range(count)]}


def guarded(match):
    """Return two routes, for which a worker needs all of its indexes."""
    selective = {**match, "headers": {"a": "b"}}
    return routes(2, lambda n: {"match": [selective], **({"plugins": [GUARD]} if n else {})})


ORDINARY = {
    "one plugin": {"plugins": [HEADERS]},
    "a guarded route": {
        "plugins": [HEADERS],
        "routes": [{"name": "a", "match": [{"prefix": "/a"}], "plugins": [GUARD]}, {"name": "b"}],
    },
    "21 routes": routes(21, lambda n: {"match": [{"prefix": f"/api/v1/thing{n}"}]}),
    "21 routes with plugins": routes(
        21, lambda n: {"match": [{"prefix": f"/t{n}", "methods": ["GET"]}], "plugins": [HEADERS]}
    ),
}
EXPANDING = {
    "routes": routes(200, lambda _: {}),
    "a long path": routes(1, lambda _: {"match": [{"prefix": "/a" * 3_000}]}),
    "a long guarded path": guarded({"prefix": "/Ab" * 2_000}),
    "variables": guarded({"prefix": "".join(f"/A{{{n}}}" for n in range(500))}),
    "hostnames": guarded({"prefix": "/A", "hostnames": [f"h{n}" for n in range(500)]}),
    "hostnames times SNI names": guarded({"prefix": "/A" * 100, "hostnames": NAMES, "sni": NAMES}),
    "criteria": guarded({"query": dict.fromkeys(map(str, range(500)), "")}),
    "globs": guarded({"query": {"a": "*ab" * 2_000}}),
    "clients": guarded({"clients": NETWORKS}),
    "networks": {"plugins": [{"ip_filter": {"allow": NETWORKS}}] * 5},
    "URLs of many routes": {
        "upstreams": {name: {"urls": [f"http://{name}{n}" for n in range(100)]} for name in "abc"},
        **routes(50, lambda n: {"to": dict.fromkeys("abc", n + 1)}),
    },
    "placeholders": {"plugins": [{"headers": {"request": {"set": {"a": "{host}ab" * 500}}}}]},
    "headers": {"plugins": [{"headers": {"request": {"set": dict.fromkeys(NAMES, "a")}}}] * 5},
    "statuses": {"plugins": [{"headers": {"response": {"status": ["4xx"], "remove": ["a"]}}}] * 9},
    "a rewrite of many routes": {
        "plugins": [{"rewrite": {"to": "/ab" * 600}}],
        **routes(20, lambda n: {"match": [{"prefix": f"/{n}"}], "plugins": [GUARD]}),
    },
    "login services": {"plugins": [{"forward_auth": {"url": "https://a"}}] * 20},
    "error pages": {"plugins": [{"error": {str(n): "a" for n in range(400, 418)}}] * 9},
}


def encoded(rules):
    return json.dumps(rules, separators=(",", ":")).encode()


def load(rules):
    config = with_compiled_rules(AppUpdate("a", None, (), AppConfig(), encoded(rules))).config
    assert config.rules.readable
    return config


@pytest.fixture(scope="module", autouse=True)
def _settled_object_sizes():
    """Python gives the first 30 instances of a class spare room, which later apps don't pay for."""
    for rules in [*ORDINARY.values()] * 32:
        load(rules)


def measure(rules):
    """Return the bytes that loaded rules take, and those that stay without a collection."""
    load(rules)  # fills the caches and imports the modules
    gc.collect()
    gc.disable()
    tracemalloc.start()
    try:
        config = load(rules)
        gc.freeze()  # as a gateway does after a large change
        gc.collect()  # empties the interpreter's free lists
        loaded = tracemalloc.get_traced_memory()[0]
        del config
        gc.collect()
        return loaded, tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
        gc.enable()


@pytest.mark.parametrize("name", [*ORDINARY, *EXPANDING])
def test_rules_take_no_more_than_is_charged_and_are_freed_when_dropped(name):
    rules = (ORDINARY | EXPANDING)[name]
    loaded, left = measure(rules)
    assert loaded <= rules_memory(encoded(rules))
    assert left <= 2_000 + loaded // 10


def test_an_ordinary_app_is_charged_little():
    assert rules_memory(encoded(ORDINARY["a guarded route"])) < 14 << 10
    assert rules_memory(encoded(ORDINARY["21 routes"])) < 50 << 10


def test_an_expression_whose_states_can_explode_is_charged_in_full():
    def cost(text):
        return rules_memory(encoded(routes(1, lambda _: {"match": [{"regex": text}]})))

    assert cost("/api/v[0-9]+/(.*)") < 24 << 10
    assert min(map(cost, ("/.*a.{20}", "/.*a" + "." * 12, "/[a-z]{900}"))) > 100 << 10


@pytest.mark.parametrize("document", [b"", b"[]", b'{"routes":[1]}', b'{"plugins":[{"a":1}]}'])
def test_unreadable_rules_have_a_cost_too(document):
    assert rules_memory(document) > 0
