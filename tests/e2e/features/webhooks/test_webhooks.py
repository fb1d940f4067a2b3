"""Webhooks on real gateways."""

import json
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest
from standardwebhooks import Webhook

from smartgw.cli.main import main
from tests.support.api import issuer
from tests.support.apps.upstreams import Connection, Request, per_request
from tests.support.gateways.gateway import seed_file, wait_until
from tests.support.gateways.tenant_gateways import Platform, run_platform
from tests.support.processes.servers import Valkey

pytestmark = pytest.mark.extended

URL = "https://hooks.invalid/events"


class Receiver(ThreadingHTTPServer):
    """A webhook's endpoint, which responds with `status`."""

    def __init__(self, platform: Platform, status: int, **fields: object) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.status = status
        self.requests: list[tuple[bytes, dict[str, str]]] = []
        url = f"http://localhost:{self.server_port}/hooks/"
        self.webhook = platform.call_ok("POST", "webhooks", {"url": url, **fields})
        self.path = f"webhooks/{self.webhook['id']}"

    def events(self, event_type: str, **fields: object) -> list[Any]:
        """Verify all requests, and return the data of the matching events."""
        events = [Webhook(self.webhook["secret"]).verify(*request) for request in self.requests]
        found = (event["data"] for event in events if event["type"] == event_type)
        return [data for data in found if fields.items() <= data.items()]


class Handler(BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests.append((body, dict(self.headers)))
        self.send_response(self.server.status)
        self.send_header("Location", "/elsewhere")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def receiving(platform: Platform, status: int = 204, **fields: object) -> Iterator[Receiver]:
    with Receiver(platform, status, **fields) as receiver:
        threading.Thread(target=receiver.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield receiver
        finally:
            receiver.shutdown()


def add_tenant(platform: Platform, name: str, *networks: str) -> None:
    platform.call_ok("PUT", f"tenants/{name}", {"networks": networks})
    platform.call_ok("PUT", f"apps/{name}", {"tenant": name})
    platform.call_ok("PUT", f"apps/{name}/domains/{name}.example.com", {"labels": {"plan": "pro"}})


def has_queue_bucket(platform: Platform) -> bool:
    return any(
        name.endswith("-webhooks") for _, names, _ in os.walk(platform.folder) for name in names
    )


def delivery(platform: Platform, receiver: Receiver) -> Any:
    return platform.call_ok("GET", receiver.path)["delivery"]


@contextmanager
def platform_with_zone() -> Iterator[Platform]:
    with run_platform() as running:
        running.call_ok("PUT", "dns/zones/example.com", {"nameservers": ["ns1.example.com."]})
        yield running


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with platform_with_zone() as running:
        yield running


def test_each_owner_receives_its_own_events_at_allowed_addresses(platform: Platform) -> None:
    add_tenant(platform, "acme", "127.0.0.1/32")
    add_tenant(platform, "beta")
    assert not has_queue_bucket(platform)
    with (
        receiving(platform) as operator,
        receiving(platform, tenant="acme") as acme,
        receiving(platform, tenant="beta") as beta,
    ):
        wait_until(lambda: operator.events("domain.pending", tenant="beta"))
        wait_until(lambda: acme.events("domain.pending", labels={"plan": "pro"}))
        platform.call_ok("DELETE", "apps/acme/domains/acme.example.com")
        wait_until(lambda: acme.events("domain.deleted", labels={"plan": "pro"}))
        wait_until(lambda: "--networks" in str(delivery(platform, beta)["error"]))
    assert has_queue_bucket(platform)
    assert not beta.requests
    assert not any(b"beta" in body for body, _ in acme.requests)
    assert "smartgw-tenant" in acme.requests[0][1]["Via"]
    exposed = f"{platform.call_ok('GET', 'webhooks')} {platform.gateway.log()}"
    assert acme.webhook["secret"].removeprefix("whsec_") not in exposed


def test_a_tenant_receives_the_problems_of_its_domains(platform: Platform) -> None:
    record = {"ttl": 60, "rdata": ["nobody.example.com."]}
    platform.call_ok("PUT", "dns/zones/example.com/rrsets/typo.example.com./CNAME", record)
    add_tenant(platform, "typo", "127.0.0.1/32")
    with receiving(platform, tenant="typo", events=["problem.opened"]) as receiver:
        wait_until(
            lambda: receiver.events("problem.opened", id="hostname_misconfigured", gateways=[])
        )
    assert not receiver.events("domain.pending")


def test_a_failure_is_visible_until_a_retry_succeeds(platform: Platform) -> None:
    add_tenant(platform, "retry", "127.0.0.1/32")
    with receiving(platform, 307, tenant="retry", events=["domain"]) as receiver:
        wait_until(lambda: "responded with 307" in str(delivery(platform, receiver)["error"]))
        receiver.status = 200
        wait_until(lambda: delivery(platform, receiver)["error"] is None)
    assert len({headers["webhook-id"] for _, headers in receiver.requests[:2]}) == 1


@pytest.mark.parametrize(
    "fields",
    [
        {"url": "http://hooks.invalid"},
        {"url": "https://169.254.169.254/"},
        {"url": "https://127.1/"},
        {"url": "https://[::1]/"},
        {"url": "https://user:password@hooks.invalid/"},
        {"events": ["domain.alive"]},
    ],
)
def test_invalid_webhooks_are_rejected(platform: Platform, fields: dict[str, object]) -> None:
    token = issuer.token(tenants=["other"])
    assert platform.call("POST", "webhooks", {"url": URL, **fields}, token).outcome == (
        400,
        "bad_body",
    )


def test_webhooks_have_a_quota_and_end_with_their_tenant(platform: Platform) -> None:
    blind = issuer.token(tenants=["brief"], permissions=["write"])
    assert platform.call("POST", "webhooks", {"url": URL}, blind).status == 403
    token = issuer.token(tenants=["brief"])
    assert platform.call("POST", "webhooks", {"url": URL, "tenant": "acme"}, token).status == 404
    responses = [platform.call("POST", "webhooks", {"url": URL}, token) for _ in range(6)]
    assert [response.status for response in responses] == [201] * 5 + [403]
    assert len(platform.call_ok("GET", "webhooks", token=token)["webhooks"]) == 5
    platform.call_ok("DELETE", "tenants/brief")
    assert platform.call("GET", f"webhooks/{responses[0].body['id']}").status == 404


def test_commands(platform: Platform, capsys: pytest.CaptureFixture[str]) -> None:
    def run(*words: str) -> str:
        assert (
            main(["webhooks", *words, "--endpoint", platform.url, "--token", issuer.token()]) == 0
        )
        return capsys.readouterr().out

    created = json.loads(run("create", URL, "--tenant", "cli", "--event", "problem", "--json"))
    assert created["id"] in run("list")
    assert "nothing delivered yet" in run("show", created["id"])
    run("delete", created["id"])
    assert created["id"] not in run("list")


@pytest.mark.slow
def test_a_failing_webhook_is_a_problem_until_it_recovers() -> None:
    with platform_with_zone() as platform:
        add_tenant(platform, "acme")
        with receiving(platform, 500, events=["domain"]) as broken, receiving(platform) as pager:
            wait_until(lambda: pager.events("problem.opened", id="webhook_failing"), 90)
            broken.status = 204
            wait_until(lambda: pager.events("problem.resolved", id="webhook_failing"), 90)


@pytest.mark.slow
def test_a_successor_with_a_new_key_reports_what_the_killed_gateway_missed() -> None:
    with platform_with_zone() as first, receiving(first, events=["domain"]) as receiver:
        add_tenant(first, "stays")
        add_tenant(first, "goes")
        wait_until(lambda: receiver.events("domain.pending", tenant="goes"))
        new_key = str(seed_file(first.folder / "new.seed", "new"))
        keys = {"key_file": new_key, "secondary_key_file": first.encryption["key_file"]}
        second = Platform(first.cluster, encryption=keys)
        Platform(first.cluster, encryption=keys)
        first.gateway.kill()
        second.call_ok("DELETE", "apps/goes/domains/goes.example.com")
        wait_until(lambda: receiver.events("domain.deleted"), 60)
        add_tenant(second, "late")
        wait_until(lambda: receiver.events("domain.pending", tenant="late"))
    assert len(receiver.events("domain.deleted")) == 1
    reasons = [
        data["status"]["reason"] for data in receiver.events("domain.pending", tenant="stays")
    ]
    assert len(reasons) == len(set(reasons)) > 0


def _use_850_tokens(connection: Connection, request: Request) -> None:
    connection.read_body(request)
    usage = b'{"usage": {"prompt_tokens": 50, "completion_tokens": 800}}'
    connection.reply(usage, "200 OK", "Content-Type: application/json")


@pytest.mark.slow
def test_budgets_report_each_threshold_once_across_a_change_of_leader() -> None:
    with (
        Valkey() as valkey,
        run_platform(redis={"servers": [valkey.url]}, processes={"workers": 2}) as first,
    ):
        for tenant in ("acme", "beta"):
            first.call_ok("PUT", f"tenants/{tenant}", {"networks": ["127.0.0.1/32"]})
        first.call_ok("PUT", "budget-groups/lab?tenant=acme", {"month": 1000})
        fields = {"tenant": "acme", "apps": ["*"]}
        member = first.call_ok("POST", "keys", {**fields, "budget_group": "lab"})
        thrifty = first.call_ok("POST", "keys", {**fields, "budget": {"month": 5000}})
        host = first.cluster.host(per_request(_use_850_tokens))
        app = {"tenant": "acme", "protocol": "llm", "callers": ["keys"]}
        first.call_ok("PUT", f"apps/{host.app}?wait=30&force=true", app)

        def call(platform: Platform, key: dict[str, str], max_tokens: int) -> int:
            body = b'{"max_tokens": %d}' % max_tokens
            request = (host.hostname, "/v1/chat/completions", "POST", f"X-Api-Key: {key['key']}")
            return platform.gateway.request(*request, body=body).status

        with (
            receiving(first, tenant="acme", events=["budget"]) as acme,
            receiving(first, tenant="beta", events=["budget"]) as beta,
        ):
            assert call(first, thrifty, 4900) == 200  # most of this reservation is refunded
            assert call(first, member, 800) == 200
            wait_until(lambda: acme.events("budget.low", group="lab", state="low"), 60)
            wait_until(lambda: delivery(first, acme)["last_success_at"])
            second = Platform(first.cluster, redis={"servers": [valkey.url]})
            first.gateway.kill()
            wait_until(lambda: call(second, member, 800) == 429)
            wait_until(lambda: acme.events("budget.exhausted", group="lab", remaining=150), 60)
        assert (len(acme.requests), len(beta.requests)) == (2, 0)

        def listed(tenant: str, query: str = "") -> list[tuple[str, int]]:
            report = second.call_ok("GET", f"budgets?{query}", token=issuer.token(tenants=[tenant]))
            return [(row["state"], row["remaining"]) for row in report["budgets"]]

        assert listed("acme", f"app={host.app}") == [("exhausted", 150), ("ok", 4150)]
        assert listed("acme", f"caller={member['id']}") == [("exhausted", 150)]
        assert listed("beta") == listed("beta", "tenant=acme") == []


def test_an_expiry_is_reported_but_a_deletion_is_not(platform: Platform) -> None:
    with receiving(platform, events=["app"]) as receiver:
        for app_id, seconds in (("deleted", 3_600), ("expired", 1)):
            app = {"expire_after": seconds, "labels": {"branch": app_id}}
            platform.call_ok("PUT", f"apps/{app_id}", app)
        platform.call_ok("DELETE", "apps/deleted")
        wait_until(lambda: receiver.events("app.expired"))
        facts = {"app_id": "expired", "tenant": "default", "reason": "expire_after"}
        assert receiver.events("app.expired") == [{**facts, "labels": {"branch": "expired"}}]
