"""A remote gateway receives its tenants' certificates and reports its usage."""

import contextlib
import json
import ssl
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from smartgw.base.encryption import RemoteEncryptor
from smartgw.features.certificates.data.records import certificate_key
from smartgw.features.certificates.remote.messages import CertificateResponse
from smartgw.features.usage.remote_api import DOCUMENTS_PER_GATEWAY, DOCUMENTS_PER_TENANT
from smartgw.features.usage.service import today
from smartgw_hosts import keyfile
from tests.support.api import issuer as issuing
from tests.support.apps.upstreams import per_request
from tests.support.certs.pebble import Pebble
from tests.support.clients.tls import TlsDownstream, shared_ca, write_certificate
from tests.support.dns.provider import PdnsProvider
from tests.support.gateways.budget_gateway import CHAT, model
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, identity_of, wait_until
from tests.support.gateways.tenant_gateways import SIGNER, Platform, PlatformResponse, run_platform
from tests.support.processes.servers import free_port

pytestmark = pytest.mark.slow

ZONE = "customer.test"
ORDERED = f"www.{ZONE}"
NONCE = "5a" * 16


class Site:
    """A source, and a remote gateway of `acme` with two workers. Pebble reaches only the latter."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        dns = stack.enter_context(PdnsProvider(ZONE, f"x.{ZONE}", standard_port=False))
        http_port = free_port()
        self.port = free_port()
        self.pebble = Pebble(dns_port=dns.port)
        self.pebble.set_http01_port(http_port)
        stack.enter_context(self.pebble)
        acme = {
            "directories": [self.pebble.directory],
            "tls_ca": self.pebble.ca_file.read_text(),
            "http_port": http_port,
        }
        self.platform: Platform = stack.enter_context(
            run_platform(
                listen={"https": [f"127.0.0.1:{free_port()}"]},
                acme=acme,
                certs={"redirect": False},
                domains={
                    "private_networks": ["127.0.0.0/8"],
                    "resolvers": [f"127.0.0.1:{dns.port}"],
                },
            )
        )
        self.listen = {"https": [f"127.0.0.1:{self.port}"], "http": [f"127.0.0.1:{http_port}"]}
        self.edge: Gateway = self.platform.remote_gateway(
            "edge-1",
            "acme",
            "http://127.0.0.1:9",
            self.platform.url,
            listen=self.listen,
            processes={"workers": 2, "shutdown_delay": 0},
        )
        self.edge.port = http_port
        self.platform.cluster.start(self.edge)

    def served(self, hostname: str, port: int = 0) -> bytes | None:
        """Return the trusted certificate that the remote gateway presents for a name, if any."""
        context = ssl.create_default_context(
            cadata=(self.pebble.root() + shared_ca().root).decode()
        )
        with (
            contextlib.suppress(ssl.SSLError, ConnectionError),
            TlsDownstream(("127.0.0.1", port or self.port), hostname, context=context) as client,
        ):
            return client.socket.getpeercert(binary_form=True)
        return None

    def upload(self, app_id: str, tenant: str, *names: str) -> bytes:
        """Give an app the first name, upload a certificate for all of them, and return its key."""
        self.platform.call_ok("PUT", f"apps/{app_id}", {"tenant": tenant, "hostnames": names[:1]})
        chain, key = shared_ca().sign(names, time.time())
        body = {"certificate": chain.decode(), "key": key.decode()}
        wait_until(lambda: self.platform.call("PUT", f"certificates/{names[0]}", body).status < 300)
        return key

    def poll(self, name: str, token: str, recipient: str, *names: str) -> PlatformResponse:
        """Request certificates as the remote gateway `name`, retrying while the source is busy."""
        body = {"public_key": recipient, "nonce": NONCE, "names": names}
        responses: list[PlatformResponse] = []

        def is_answered() -> bool:
            responses.append(
                self.platform.call("POST", f"gateways/{name}/certificates", body, token)
            )
            return responses[-1].status != 503

        wait_until(is_answered)
        return responses[-1]

    def register(self, name: str, tenant: str) -> str:
        """Register a remote gateway and return its token."""
        registration = self.platform.call_ok("PUT", f"gateways/{name}", {"tenants": [tenant]})
        return str(registration["token"])


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with contextlib.ExitStack() as stack:
        yield Site(stack)


def test_a_certificate_is_ordered_through_the_remote_gateway_and_renewed(site: Site) -> None:
    """The CA validates at the remote gateway, which has neither ACME settings nor a shared key."""
    site.platform.call_ok(
        "PUT", "apps/shop", {"tenant": "acme", "hostnames": [ORDERED], "acme": True}
    )
    wait_until(
        lambda: site.served(ORDERED), description=lambda: site.platform.call("GET", "certificates")
    )
    first = site.served(ORDERED)
    wait_until(lambda: site.platform.call("POST", f"certificates/{ORDERED}/renew").status == 204)
    wait_until(lambda: site.served(ORDERED) not in (None, first))
    assert "cannot obtain a certificate for " + ORDERED not in site.platform.gateway.log()
    assert "certificate_sync_failing" not in site.edge.problems()


def test_only_certificates_of_its_own_tenants_are_sent(site: Site) -> None:
    site.upload("bank", "beta", "bank.test")
    site.upload("mixed", "gamma", "mixed.test", "bank.test")
    site.upload("wide", "gamma", "wide.test", f"*.{BASE_DOMAIN}")
    key = site.upload("own", "gamma", "own.test")
    token = site.register("curious", "gamma")
    recipient = identity_of("curious")
    wanted = ("bank.test", "mixed.test", "wide.test", "own.test", BASE_DOMAIN)
    data = site.poll("curious", token, recipient.public_key.text, *wanted).body
    response = CertificateResponse.verified(
        data, [SIGNER.public_key], gateway="curious", nonce=NONCE
    )
    assert [*(response.index or ())] == ["own.test"]
    (certificate,) = response.certificates
    assert (
        RemoteEncryptor(recipient).open(certificate_key("own.test"), certificate.sealed_key) == key
    )
    assert b"PRIVATE KEY" not in data
    assert site.poll("edge-1", token, recipient.public_key.text).status == 401
    assert site.poll("curious", issuing.token(), recipient.public_key.text).status == 401


def test_a_stolen_token_cannot_change_the_recipient(site: Site) -> None:
    old = site.register("robbed", "gamma")
    own = identity_of("robbed").public_key.text
    other = identity_of("other").public_key.text
    assert site.poll("robbed", old, "00" * 32).status == 400
    assert site.poll("robbed", old, own).status == 200
    assert site.poll("robbed", old, other).outcome == (409, "key_mismatch")
    new = site.platform.call_ok("POST", "gateways/robbed/rotate")["token"]
    assert site.poll("robbed", old, other).status == 409
    assert site.poll("robbed", new, other).status == 200
    assert site.poll("robbed", new, own).status == 409


def test_a_certificate_is_withdrawn_when_its_app_leaves(site: Site) -> None:
    site.upload("leaving", "acme", "leaving.test")
    wait_until(lambda: site.served("leaving.test"))
    site.platform.call_ok(
        "PUT", "apps/leaving?force=true", {"tenant": "beta", "hostnames": ["leaving.test"]}
    )
    wait_until(lambda: "the certificate for leaving.test was withdrawn" in site.edge.log())


def test_files_take_precedence_and_a_lost_key_is_reported(site: Site) -> None:
    site.upload("filed", "delta", "filed.test")
    site.upload("unfiled", "delta", "unfiled.test")
    port = free_port()
    files = write_certificate(site.platform.folder, "filed", ["filed.test"], time.time() - 86_400)
    edge = site.platform.remote_gateway(
        "edge-2", "delta", listen={"https": [f"127.0.0.1:{port}"]}, certs={"files": [files]}
    )
    with edge:
        wait_until(lambda: site.served("unfiled.test", port))
        wait_until(lambda: "received the certificate for filed.test" in edge.log())
        leaf = (site.platform.folder / "filed.pem").read_text().partition("-----END")[0]
        expected = ssl.PEM_cert_to_DER_cert(f"{leaf}-----END CERTIFICATE-----")
        assert site.served("filed.test", port) == expected
        edge.kill()
        key_file = edge.folder / "state/remote.seed"
        key_file.unlink()
        keyfile.generate(key_file)
        edge.start()
        wait_until(lambda: "certificate_sync_failing" in edge.problems())
        assert "rotate-token edge-2" in edge.problems()["certificate_sync_failing"]["message"]
        token = site.platform.call_ok("POST", "gateways/edge-2/rotate")["token"]
        (edge.folder / "token").write_text(token)
        wait_until(lambda: site.served("unfiled.test", port))
        wait_until(lambda: "certificate_sync_failing" not in edge.problems())


def usage_of(site: Site, query: str, token: str = "") -> dict[str, Any]:
    total: dict[str, Any] = site.platform.call_ok("GET", f"usage?{query}", token=token)["total"]
    return total


def test_usage_is_reported_by_the_timer_and_at_shutdown(site: Site) -> None:
    site.platform.call_ok("PUT", "apps/chat?wait=30", {"tenant": "acme", "protocol": "llm"})
    site.platform.cluster.host(per_request(model), "chat")
    body = json.dumps({"model": "big", "messages": [{"role": "user", "content": "hi"}]}).encode()

    def call_model() -> None:
        assert site.edge.request(f"chat.{BASE_DOMAIN}", CHAT, "POST", body=body).status == 200

    call_model()
    wait_until(lambda: usage_of(site, "app=chat")["calls"] == 1)
    call_model()
    site.edge.terminate()
    site.edge.start()
    total = usage_of(site, "app=chat", issuing.token(tenants=["acme"]))
    assert (total["calls"], total["input"], total["output"]) == (2, 4, 6)
    assert usage_of(site, "app=chat", issuing.token(tenants=["beta"]))["calls"] == 0


def test_the_use_of_a_key_at_a_remote_gateway_is_recorded(site: Site) -> None:
    platform = site.platform
    platform.call_ok("PUT", "apps/keyed", {"tenant": "acme", "callers": ["keys"]})
    key = platform.call_ok("POST", "keys?wait=30", {"tenant": "acme", "apps": ["keyed"]})
    platform.cluster.host(app="keyed")
    header = f"Authorization: Bearer {key['key']}"
    assert site.edge.request(f"keyed.{BASE_DOMAIN}", "/", "GET", header).status == 200
    wait_until(lambda: platform.call_ok("GET", f"keys/{key['id']}")["last_used"])


def test_submitted_usage_is_validated_and_limited(site: Site) -> None:
    site.platform.call_ok("PUT", "apps/victim", {"tenant": "beta"})
    token = site.register("liar", "epsilon")

    def submit(*rows: tuple[str, str, object], number: int = 0, day: object = today()) -> int:
        document = {
            "v": 1,
            "rows": [
                [app_id, "liar", "", tenant, "", calls, *[0] * 7] for app_id, tenant, calls in rows
            ],
        }
        path = f"gateways/liar/usage?day={day}&run={'a' * 16}&number={number}"
        return site.platform.call("POST", path, document, token).status

    rows = (("gone", "epsilon", 3), ("victim", "epsilon", 50), ("gone", "beta", 700))
    assert [submit(*rows), submit(*rows)] == [204, 204]
    assert submit(("gone", "epsilon", -1)) == submit(("gone", "epsilon", [])) == 400
    assert submit(day="2001-01-01") == 400
    # This is tomorrow, except shortly before midnight.
    assert submit(day=(datetime.now(UTC) + timedelta(days=1, minutes=5)).date()) == 400
    assert usage_of(site, "caller=liar")["calls"] == 3
    limit = DOCUMENTS_PER_TENANT + DOCUMENTS_PER_GATEWAY
    assert {submit(number=number) for number in range(limit)} == {204}
    assert submit(number=limit) == 409
    assert submit(*rows) == 204


def test_certificates_survive_a_restart_without_sources(site: Site) -> None:
    """This test stops the source, so it must be the last one."""
    key = site.upload("durable", "acme", "durable.test")
    wait_until(lambda: site.served("durable.test"))
    site.platform.call_ok("PUT", "tenants/acme?wait=30", {})
    site.platform.gateway.kill()
    site.edge.kill()
    stored = b"".join(path.read_bytes() for path in site.edge.folder.glob("state/certificates.db*"))
    assert b"durable.test" in stored
    assert key.splitlines()[1] not in stored
    site.edge.start()
    wait_until(lambda: site.served("durable.test"))
