"""Finding records by tenant and by app."""

import random

import pytest

from smartgw.features.apps.records import App, app_key, register
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.state import lookups
from smartgw.state.config_state import ConfigState
from smartgw.state.kinds import key_of
from smartgw.state.lookups import BY_APP, BY_TENANT

TENANTS = ("acme", "other", "default")
APP_IDS = [f"app{number}" for number in range(12)]


@pytest.mark.parametrize("max_tuple", [3, 1_024])
def test_lookups_match_a_scan_in_every_version_of_the_state(monkeypatch, max_tuple):
    monkeypatch.setattr(lookups, "_MAX_TUPLE", max_tuple)
    rng = random.Random(1)
    versions = [ConfigState()]
    for _ in range(60):
        change = {}
        for _ in range(rng.randrange(1, 12)):
            app_id, tenant = rng.choice(APP_IDS), rng.choice(TENANTS)
            apps = tuple(rng.sample(APP_IDS[:3], rng.randrange(1, 3)))
            key = ApiKey(f"k{rng.randrange(9):011}", "0" * 64, apps, tenant=tenant)
            record = rng.choice([register(app_id=app_id, tenant=tenant), key])
            change[key_of(record)] = record if rng.random() < 0.6 else None
        versions.append(versions[-1].with_change(change)[0])

    for state in versions:
        apps, keys = [*state.all_of(App)], [*state.all_of(ApiKey)]
        for tenant in TENANTS:
            expected = [app_key(app.app_id) for app in apps if app.effective_tenant == tenant]
            assert sorted(map(key_of, state.find(App, BY_TENANT, tenant))) == sorted(expected)
        for app_id in APP_IDS[:3]:
            expected = [key_of(key) for key in keys if app_id in key.apps]
            assert sorted(map(key_of, state.find(ApiKey, BY_APP, app_id))) == sorted(expected)
