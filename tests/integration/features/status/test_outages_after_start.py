"""Outages are right while a gateway with many customers has yet to evaluate their apps."""

import asyncio

from smartgw.base import startup
from smartgw.features.status.feature import StatusFeature
from smartgw.features.status.outages import periods, service
from tests.support.gateways.features import find_feature
from tests.support.in_process.gateway import in_process_gateway
from tests.support.in_process.local_plane import until
from tests.support.processes.servers import WAIT_TIMEOUT, Nats
from tests.support.samples.customers import Customer, add_customers, connect_hosts

CUSTOMERS = 30
"""More than a gateway evaluates ahead of their turn."""
MAINTENANCE = {"plugins": [{"respond": {"body": "Back soon"}}]}
LARGE_MAINTENANCE = {"plugins": [{"respond": {"body": "Back soon. " * 30}}]}
PAUSED, RESUMED, DELETED, LARGE, UNSEEN = map(Customer, range(5))


async def outages(gateway, query=""):
    """Return each app's outages as their label, and whether they are over."""
    async with asyncio.timeout(WAIT_TIMEOUT):
        while not (body := await gateway.ok(f"GET outages?{query}"))["recorded_since"]:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    rows = (row for row in body["outages"] if row["app_id"])
    return sorted((row["app_id"], row["label"], bool(row["end"])) for row in rows)


def forget_saved_state(folder):
    """Otherwise, what changed during the stop would be a small change, which is evaluated first."""
    for saved in folder.glob("desired*"):
        saved.unlink()


async def test_an_outage_stays_open_until_its_subject_is_evaluated(tmp_path, monkeypatch):
    monkeypatch.setattr(periods, "BRIEF_SECONDS", 0.0)
    monkeypatch.setattr(periods, "STARTUP_SECONDS", 3600.0)
    monkeypatch.setattr("smartgw.features.status.apps.tracker._MAX_INLINE_RULES_BYTES", 250)
    shared = {"domains.probe": False}
    state = {"bucket": "smartgw", "replicas": 1, "dir": str(tmp_path)}
    ongoing = [
        (PAUSED.app, "Paused", False),
        (RESUMED.app, "Suspended", False),
        (DELETED.app, "Paused", False),
        (LARGE.app, "Suspended", False),
    ]
    with Nats(jetstream=True) as nats:
        async with in_process_gateway(shared, server=nats, state=state) as gateway:
            await add_customers(gateway, range(CUSTOMERS))
            for each in (PAUSED, DELETED):
                await gateway.ok(f"PUT apps/{each.app}/domains/{each.domain}", {"mapped": False})
            await gateway.ok(f"PUT apps/{LARGE.app}/rules?force=true", LARGE_MAINTENANCE)
            for each in (RESUMED, LARGE):
                await gateway.ok(f"PATCH apps/{each.app}", {"state": "suspended"})
            async with asyncio.timeout(WAIT_TIMEOUT):
                while await outages(gateway) != ongoing:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)

        async with in_process_gateway(shared, server=nats, gateway="g2") as other:
            await other.ok(f"PATCH apps/{RESUMED.app}", {"state": "active"})
            await other.ok(f"DELETE apps/{DELETED.app}?force=true")
            await other.ok(f"PATCH apps/{UNSEEN.app}", {"state": "suspended"})

        forget_saved_state(tmp_path)
        with startup.starting():
            async with in_process_gateway(shared, server=nats, state=state) as gateway:
                with monkeypatch.context() as patch:
                    patch.setattr(service, "_MAX_EVALUATED", 0)
                    assert {ongoing[0], ongoing[1], ongoing[3]} <= {*await outages(gateway)}
                for customer, label, is_over in (
                    (PAUSED, "Paused", False),
                    (RESUMED, "Suspended", True),
                    (DELETED, "Paused", True),
                    (LARGE, "Suspended", False),
                    (UNSEEN, "Suspended", False),
                ):
                    listed = await outages(gateway, f"tenant={customer.tenant}")
                    assert listed == [(customer.app, label, is_over)]


async def test_what_changes_during_a_start_is_noticed_without_being_asked_for():
    with startup.starting():
        async with in_process_gateway({}) as gateway:
            await add_customers(gateway, range(CUSTOMERS))
            statuses, seen = find_feature(gateway.core.features, StatusFeature), {}
            statuses.subscribe(lambda change: seen.update({change.name: change.after}))
            changed, connected = Customer(0), Customer(1)
            assert statuses.app(connected.app).reason == "no_hosts"

            await gateway.ok(f"PUT apps/{changed.app}/rules?force=true", MAINTENANCE)
            await until(lambda: changed.app in seen and seen[changed.app].is_maintenance)
            connect_hosts(gateway, [connected.number])
            await until(lambda: connected.app in seen and seen[connected.app].live)
