"""What a platform's backend does with a domains-only token."""

import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from datetime import datetime
from typing import Any

import pytest

from tests.support.api.issuer import token
from tests.support.domains.site import Site, run_site
from tests.support.gateways.gateway import wait_until


class Backend:
    """Calls the API for the tenant `acme`."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.platform = site.platform
        self.platform.call_ok("PUT", "tenants/acme", {})
        body = {"name": "backend", "tenant": "acme", "permissions": ["domains"]}
        _, text = self.platform.gateway.internal("/api/v3/tokens", "POST", body)
        self.token = json.loads(text)["token"]

    def call(self, method: str, path: str, body: object = None) -> Any:
        return self.platform.call_ok(method, path, body, self.token)

    def create_app(self, app: str) -> None:
        self.platform.call_ok("PUT", f"apps/{app}", {"tenant": "acme"})

    def share(self, app: str, *, enabled: bool = True) -> str:
        return str(self.call("PUT", f"apps/{app}/domain-target", {"enabled": enabled})["target"])

    def verifies(self, app: str, name: str, target: str) -> bool:
        """Point a name at a target, and return whether that verifies it for an app."""
        self.site.set_record("CNAME", name, f"{target}.")
        path = f"apps/{app}/domains/{name}.example.com"
        self.platform.call_ok("PUT", path, {})
        return bool(self.platform.call_ok("POST", f"{path}/check")["state"] == "active")


@pytest.fixture(scope="module")
def backend() -> Iterator[Backend]:
    with run_site() as site:
        instance = Backend(site)
        instance.create_app("shop")
        site.platform.cluster.host(app="shop")
        yield instance


def test_the_required_records_make_an_apex_live(backend: Backend) -> None:
    """HTTPS works once the domain is reported as live."""
    path = "apps/shop/domains/example.com"
    records = backend.call("PUT", path, {})["records"]
    ownership, routing = (record for record in records if record["required"])
    assert (ownership["type"], routing["type"]) == ("TXT", "A")
    assert not backend.call("GET", f"{path}?wait=1")["status"]["live"]
    for record in (ownership, routing):
        backend.site.set_record(record["type"], record["host"], record["value"])
    backend.call("POST", f"{path}/check")
    wait_until(lambda: backend.call("GET", f"{path}?wait=3")["status"]["live"], timeout=60)
    wait_until(lambda: backend.site.is_trusted("example.com", backend.site.pebble.root()))


@pytest.mark.slow
def test_a_check_ends_the_backoff_of_the_certificate(backend: Backend) -> None:
    """Only a check by the app that holds the domain has this effect."""
    domain = "late.example.com"
    path = f"apps/shop/domains/{domain}"
    records = backend.call("PUT", path, {})["records"]
    record = next(record for record in records if record["proof"] == "txt")
    backend.site.set_record("TXT", record["host"], record["value"])
    backend.call("POST", f"{path}/check")

    def backoff() -> float:
        due = backend.platform.call("GET", f"certificates/{domain}").body.get("next_order_at")
        return datetime.fromisoformat(due).timestamp() - time.time() if due else 0

    wait_until(lambda: 35 < backoff() < 41, timeout=90)
    backend.create_app("stranger")
    backend.call("PUT", f"apps/stranger/domains/{domain}", {})
    backend.call("POST", f"apps/stranger/domains/{domain}/check")
    assert backoff() > 10
    backend.site.set_record("A", "late", "127.0.0.1")
    backend.call("POST", f"{path}/check")
    wait_until(lambda: backend.call("GET", path)["status"]["live"], timeout=25)


def test_labels_are_bounded_kept_and_filtered(backend: Backend) -> None:
    path = "apps/shop/domains/labeled.example.com"
    backend.call("PUT", path, {"labels": {"customer": "42"}})
    assert backend.call("PUT", path, {})["labels"] == {"customer": "42"}
    for query, count in (
        ("label=customer", 1),
        ("label=customer=4", 0),
        ("label=customer=42&status=pending", 1),
        ("label=customer=42&status=live", 0),
    ):
        assert len(backend.call("GET", f"domains?{query}")["domains"]) == count, query
    too_many = {"labels": {f"key{number}": "" for number in range(17)}}
    assert backend.platform.call("PUT", path, too_many).status == 400
    cleared = backend.call("PUT", f"{path}?wait=3&force=true", {"labels": {}})
    assert cleared["labels"] == {}
    backend.platform.call_ok("POST", "rollbacks", {"generation": cleared["generation"]})
    assert backend.call("GET", path)["labels"] == {"customer": "42"}


def test_a_shared_target_verifies_only_its_app(backend: Backend) -> None:
    """Not even a move gives another app of the tenant the benefit of the target."""
    backend.create_app("saas")
    target = backend.share("saas")
    backend.site.set_record("CNAME", "customers", f"{target}.")
    assert not backend.verifies("shop", "chained", "customers.example.com")
    assert backend.verifies("saas", "chained", "customers.example.com")
    move = backend.platform.call("PUT", "apps/shop/domains/chained.example.com", {"from": "saas"})
    assert move.outcome == (409, "name_taken")
    path = "apps/saas/domains/new.example.com"
    assert backend.call("PUT", path, {})["records"][0]["value"] == target
    wait_until(lambda: target in backend.call("GET", path)["status"]["next_step"])
    rival = token(tenants=["rival"])
    assert backend.platform.call("GET", "apps/saas/domain-target", token=rival).status == 404


def test_a_disabled_target_keeps_only_its_verified_domains(backend: Backend) -> None:
    backend.create_app("paused")
    target = backend.share("paused")
    backend.site.set_record("CNAME", "early", f"{target}.")
    path = "apps/paused/domains/early.example.com"
    wait_until(lambda: backend.call("PUT", path, {})["state"] == "active")
    backend.share("paused", enabled=False)
    (check,) = backend.call("POST", f"{path}/check")["checks"].values()
    assert check["verdict"] == "proven"
    assert not backend.verifies("paused", "refused", target)
    assert backend.share("paused") == target


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_target_returns_only_with_its_own_app(backend: Backend, is_replaced: bool) -> None:
    """A new app with the same ID does not get the target, even by a forced rollback."""
    app = "replaced" if is_replaced else "restored"
    backend.create_app(app)
    target = backend.share(app)
    deletion = backend.platform.call_ok("DELETE", f"apps/{app}?force=true&wait=3")
    if is_replaced:
        backend.create_app(app)
    rollback = {"generation": deletion["generation"], "force": is_replaced}
    backend.platform.call_ok("POST", "rollbacks", rollback)
    backend.share(app)
    assert backend.verifies(app, app, target) is not is_replaced


def test_a_target_does_not_follow_its_app_to_another_tenant(backend: Backend) -> None:
    backend.create_app("sold")
    target = backend.share("sold")
    assert backend.platform.call("PUT", "apps/sold", {"tenant": "buyer"}).status == 409
    assert backend.call("GET", "apps/sold/domain-target")["target"] == target
    backend.platform.call_ok("PUT", "apps/sold?force=true", {"tenant": "buyer"})
    assert not backend.verifies("sold", "dangling", target)
    backend.platform.call_ok("PUT", "apps/sold?force=true", {"tenant": "acme"})
    assert backend.share("sold") != target


@pytest.mark.parametrize("is_reassigned", [False, True])
def test_reaching_the_gateways_keeps_a_domain_unless_dns_names_another_app(
    backend: Backend, is_reassigned: bool
) -> None:
    """Every app's target leads to the gateways, so a probe cannot tell them apart."""
    name = "reassigned" if is_reassigned else "hidden"
    backend.create_app(name)
    backend.site.set_record("CNAME", name, f"{backend.share(name)}.")
    path = f"apps/{name}/domains/{name}.example.com"
    wait_until(lambda: backend.call("PUT", path, {})["state"] == "active")
    # Once this later change is applied, so is the domain.
    backend.platform.call_ok("PUT", f"apps/{name}-2?wait=20", {"tenant": "acme"})
    backend.site.set_record("A", "edge", "127.0.0.1")
    target = backend.share(f"{name}-2") if is_reassigned else "edge.example.com"
    backend.site.set_record("CNAME", name, f"{target}.")
    state = backend.call("POST", f"{path}/check")["state"]
    assert state == ("failing" if is_reassigned else "active")


def test_waiting_requests_leave_room_in_the_tenants_quota(backend: Backend) -> None:
    path = "apps/shop/domains/awaited.example.com"
    backend.call("PUT", path, {})
    with ThreadPoolExecutor(33) as pool:
        waits = [
            pool.submit(backend.platform.call, "GET", f"{path}?wait=20", token=backend.token)
            for _ in range(33)
        ]
        try:
            assert next(as_completed(waits)).result().status == 429
            wait_until(lambda: sum(wait.done() for wait in waits) == 17)
            backend.call("POST", f"{path}/check")
        finally:
            backend.platform.call("DELETE", path)
