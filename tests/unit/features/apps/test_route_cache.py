"""The cached summaries of routes follow the rules that are in use."""

import gc
import json
import tracemalloc

import pytest

from smartgw.features.apps import exposure
from smartgw.features.apps.records import App, RulesHead, app_key, rules_key
from smartgw.state.config_state import ConfigState


def with_rules(state: ConfigState, app_id: str, version: int) -> ConfigState:
    routes = [
        {"name": f"r{number}", "match": [{"prefix": f"/{app_id}/{version}/{number}"}]}
        for number in range(20)
    ]
    rules = RulesHead(app_id, json.dumps({"routes": routes}).encode())
    return state.with_change({app_key(app_id): App(app_id), rules_key(app_id): rules})[0]


@pytest.mark.extended
def test_old_versions_are_dropped_and_rules_in_use_are_kept() -> None:
    state = with_rules(ConfigState(), "stable", 0)
    document = exposure._document(state, "stable")
    stable = exposure._routes(state, "stable", document)
    tracemalloc.start()
    try:
        for version in range(300):
            state = with_rules(state, "shop", version)
            assert exposure.direct_access(state, "shop").is_open
        assert exposure._routes(state, "stable", document) is stable
        gc.collect()
        with_cache, _ = tracemalloc.get_traced_memory()
        exposure._ROUTES._remove_unused(state)
        gc.collect()
        unused = with_cache - tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert unused <= exposure.MAX_UNUSED_BYTES
