"""With many apps, small rules are compiled at their first use."""

import pytest

from smartgw.features.apps.records import register
from smartgw.proxy.worker import change_queue
from tests.support.in_process.local_plane import app_with_rules, local_plane, static_response_rules

GUARDED = {
    "routes": [
        {
            "name": "admin",
            "match": [{"prefix": "/admin"}],
            "plugins": [{"ip_filter": {"allow": ["192.0.2.0/24"]}}],
        },
        {"name": "rest", **static_response_rules("public")},
    ]
}


@pytest.fixture
async def started(monkeypatch):
    """A data plane that has loaded three apps at startup, and the IDs of those it has compiled."""
    compiled, compile_rules = [], change_queue.with_compiled_rules

    def record(update, encryptor):
        compiled.append(update.app_id)
        return compile_rules(update, encryptor)

    monkeypatch.setattr(change_queue, "with_compiled_rules", record)
    monkeypatch.setattr(change_queue, "_MAX_COMPILED_AT_START", 0)
    async with local_plane(monkeypatch) as local:
        local.plane.worker.routes.changes.loaded = False
        await local.apply(
            app_with_rules("shop", "acme", GUARDED),
            app_with_rules("blog", "acme", static_response_rules("old")),
            app_with_rules("large", "acme", static_response_rules("x" * 2_100)),
        )
        yield local, compiled


async def test_the_first_request_gets_the_rules_and_their_guards(started):
    local, compiled = started
    assert compiled == ["large"]
    assert (await local.get("shop", "/admin")).status == 403
    assert await local.get("shop") == (200, "public")
    assert compiled == ["large", "shop"]
    snapshot = local.plane.worker.routes.snapshot
    assert snapshot.app("shop") is snapshot.lookup(b"shop.apps.test")
    assert snapshot.app("shop").config.protection is not None


async def test_a_change_replaces_rules_that_were_never_used(started):
    local, _ = started
    before = local.plane.worker.routes.snapshot
    await local.apply(app_with_rules("blog", "acme", static_response_rules("new")))
    assert before.app("blog").config.rules.readable  # as for a request that began earlier
    assert await local.get("blog") == (200, "new")
    await local.apply([register(app_id="blog", tenant="acme", limit=50)])
    assert await local.get("blog") == (200, "new")


async def test_a_suspension_applies_before_the_first_use(started):
    local, _ = started
    routes = local.plane.worker.routes
    routes.force_suspended(["blog"], forced=True)
    assert (await local.get("blog")).status == 503
    routes.force_suspended(["blog"], forced=False)
    assert await local.get("blog") == (200, "old")
