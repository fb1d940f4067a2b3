"""Ordered, uploaded and file certificates as one resource, and the encryption of their keys."""

import json
import ssl
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli.main import main
from smartgw.control.health.heartbeat import HEARTBEAT_SECONDS
from smartgw.features.certificates.api.models import CertificateList
from tests.support.api.issuer import token
from tests.support.certs.acme2certifier import EXTERNAL_KEY, Acme2Certifier
from tests.support.clients.tls import TlsDownstream, shared_ca, write_certificate
from tests.support.gateways.gateway import BASE_DOMAIN, seed_file, wait_until
from tests.support.gateways.tenant_gateways import Platform, run_platform
from tests.support.processes.servers import free_port
from tests.support.state.shared_state import SecretReference

SHOP = f"shop.{BASE_DOMAIN}"
FILED = f"filed.{BASE_DOMAIN}"


def https() -> dict[str, Any]:
    return {
        "listen": {"https": [f"127.0.0.1:{free_port()}"]},
        "hostnames": [],
        "acme": {"directories": ["local"]},
        "processes": {"shutdown_delay": 0},
    }


def wait_for_order(platform: Platform) -> None:
    wait_until(lambda: platform.call("GET", f"certificates/{BASE_DOMAIN}").body.get("not_after"))
    wait_until(lambda: served(platform, SHOP))


@pytest.fixture(scope="module")
def platform(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Platform]:
    """An ordered wildcard certificate, and two files for the same name."""
    files = [write_certificate(tmp_path_factory.mktemp("files"), names=[FILED])] * 2
    with run_platform(**https(), certs={"files": files}) as instance:
        wait_for_order(instance)
        yield instance


def served(platform: Platform, name: str) -> bytes | None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    port = int(platform.settings["listen"]["https"][0].rpartition(":")[2])
    try:
        with TlsDownstream(("127.0.0.1", port), name, context=context) as client:
            return client.socket.getpeercert(binary_form=True)
    except ssl.SSLError:
        return None


def body_for(hostname: str, days_old: int = 0, **fields: object) -> dict[str, Any]:
    chain, key = shared_ca().sign([hostname], time.time() - days_old * 86_400)
    return {"certificate": chain.decode(), "key": key.decode(), "renew": False, **fields}


def upload(platform: Platform, name: str, body: dict[str, Any]) -> bytes:
    platform.call_ok("PUT", f"certificates/{name}?wait=30", body)
    return ssl.PEM_cert_to_DER_cert("".join(body["certificate"].partition(ssl.PEM_FOOTER)[:2]))


def test_sni_prefers_valid_then_own_then_exact_then_latest(platform: Platform) -> None:
    ordered, filed = served(platform, SHOP), served(platform, FILED)
    assert filed not in (None, ordered)
    wildcard = f"*.{BASE_DOMAIN}"
    upload(platform, SHOP, body_for(SHOP, days_old=400))
    upload(platform, "named", body_for(SHOP, hostnames=[SHOP], listener="red"))
    assert served(platform, SHOP) == ordered

    own = upload(platform, "all", body_for(wildcard, days_old=1, hostnames=[wildcard]))
    assert (served(platform, SHOP), served(platform, FILED)) == (own, filed)
    exact = upload(platform, SHOP, body_for(SHOP, days_old=3))
    assert served(platform, SHOP) == exact
    platform.call_ok("DELETE", f"certificates/{SHOP}?wait=30")
    assert served(platform, SHOP) == own
    platform.call_ok("DELETE", "certificates/all?wait=30")
    assert served(platform, SHOP) == ordered

    upload(platform, SHOP, body_for(SHOP, days_old=3))
    later = upload(platform, SHOP, body_for(SHOP, days_old=2, renew=True, hostnames=[SHOP]))
    wait_until(lambda: served(platform, SHOP) == later)


def test_pages_cover_every_source_once(platform: Platform) -> None:
    upload(platform, "paged", body_for("a.test", hostnames=["a.test"]))
    listed = CertificateList.model_validate_json(
        json.dumps(platform.call_ok("GET", "certificates"))
    )
    everything = [(row.name, row.source) for row in listed.certificates]
    assert {(BASE_DOMAIN, "ordered"), ("paged", "uploaded")} < set(everything)
    assert everything.count((FILED, "file")) == 2
    paged = []
    cursor = ""
    while cursor is not None:
        page = platform.call_ok("GET", f"certificates?limit=1&cursor={cursor}")
        paged += [(row["name"], row["source"]) for row in page["certificates"]]
        cursor = page["next_cursor"]
    assert paged == everything
    assert platform.call_ok("GET", f"certificates/{FILED}")["source"] == "file"
    for name in (FILED, BASE_DOMAIN):
        assert "certs renew" in str(platform.call("DELETE", f"certificates/{name}").body)


def test_orders_for_custom_domains_can_be_turned_off() -> None:
    name = "shop.example.com"
    settings = https()
    settings["acme"]["custom_domains"] = False
    with run_platform(**settings) as platform:
        platform.call_ok("PUT", "apps/shop?wait=30", {"hostnames": [name]})
        wait_for_order(platform)

        def status() -> str:
            return str(platform.call("GET", f"certificates/{name}").body)

        wait_until(lambda: "acme.custom_domains is turned off" in status(), description=status)
        assert served(platform, name) is None
        platform.gateway.change_settings({"acme": {"custom_domains": True}})
        wait_until(lambda: served(platform, name), description=status)


def test_an_external_account_is_bound_at_a_ca_that_requires_it() -> None:
    with Acme2Certifier(external=True) as ca:
        key = SecretReference.to("acme-eab", EXTERNAL_KEY)
        bindings = [{"directory": ca.directory, "key_id": "smartgw", "key": key}]
        settings = https()
        settings["acme"] = {"directories": [ca.directory], "external_accounts": bindings}
        with run_platform(**settings) as platform:
            wait_until(
                lambda: platform.call_ok("GET", "certificates")["accounts"].get(ca.directory),
                description=platform.gateway.log,
            )


def api_token(platform: Platform, **fields: object) -> str:
    status, body = platform.gateway.internal("/api/v3/tokens", "POST", fields)
    assert status == 201, body
    return str(json.loads(body)["token"])


def test_only_the_platform_and_the_tenants_controller_have_access(platform: Platform) -> None:
    body = body_for("a.test", hostnames=["*"], listener="acme", tenant="acme")
    upload(platform, "private", body)
    controller = ["read", "write", "controller"]
    for bearer in (
        token(tenants=["acme"]),
        api_token(platform, name="rival", tenant=["rival"], permissions=controller),
        api_token(platform, name="domains", permissions=["domains"]),
    ):
        assert platform.call_ok("GET", "certificates?renew=false", token=bearer)["found"] == 0
        assert platform.call("PUT", "certificates/private", body, bearer).status == 403
        for method, name in (("GET", "private"), ("GET", FILED), ("DELETE", "private")):
            assert platform.call(method, f"certificates/{name}", token=bearer).status in (403, 404)
    own = api_token(platform, name="acme", tenant=["acme"], permissions=controller)
    rows = platform.call_ok("GET", "certificates", token=own)["certificates"]
    assert [row["name"] for row in rows] == ["private"]

    # A tenant's choice of name must not hide the certificate of someone else's hostname.
    for name in (BASE_DOMAIN, BASE_DOMAIN.replace(".", "=")):
        assert platform.call("PUT", f"certificates/{name}", body, own).status == 400
    assert platform.call_ok("GET", f"certificates/{BASE_DOMAIN}")["source"] == "ordered"


@pytest.mark.parametrize("hostname", ["twin.a.test", f"{'a' * 60}.{'b' * 20}.test"])
def test_an_upload_is_named_after_its_hostname(platform: Platform, hostname: str) -> None:
    upload(platform, "twin_a_test", body_for("b.test", hostnames=["b.test"]))
    upload(platform, hostname.upper(), body_for(f"*.{hostname.partition('.')[2]}"))
    assert platform.call_ok("GET", "certificates/twin_a_test")["hostnames"] == ["b.test"]
    assert platform.call_ok("GET", f"certificates/{hostname}")["name"] == hostname
    platform.call_ok("DELETE", f"certificates/{hostname}")
    platform.call_ok("DELETE", "certificates/twin_a_test")


def test_an_upload_can_be_deleted_when_the_wildcard_covers_its_hostname(platform: Platform) -> None:
    name = f"blog.{BASE_DOMAIN}"
    path = f"certificates/{name}"
    wildcard = served(platform, name)
    own = upload(platform, name, body_for(name, renew=True))
    wait_until(lambda: served(platform, name) == own)
    permissions = ["read", "write", "controller"]
    tenant = api_token(platform, name="other", tenant=["other"], permissions=permissions)
    assert platform.call("DELETE", path, token=tenant).status == 404
    assert platform.call("DELETE", f"{path}?dry_run=true").status != 204
    assert platform.call("DELETE", path).status == 204
    wait_until(lambda: served(platform, name) == wildcard)


def test_commands_accept_the_hostname(
    platform: Platform, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def certs(action: str, *options: str) -> int:
        target = ["--endpoint", platform.url, "--token", token()]
        return main(["certs", action, "cli.test", *options, *target])

    files = write_certificate(tmp_path, names=["cli.test"])
    options = ("--certificate", files["certificate"], "--key", files["key"])
    assert certs("upload", "--no-renew", *options) == certs("show") == 0
    assert "manual" in capsys.readouterr().out
    assert certs("upload", *options) == 1
    assert certs("delete") == 0
    assert certs("show") == 1


@pytest.mark.slow
def test_every_kind_of_secret_is_converted_once_all_gateways_have_switched() -> None:
    with run_platform(**https(), gateway="first") as old:
        wait_for_order(old)
        certificates = [served(old, SHOP), upload(old, FILED, body_for(FILED))]
        secret = old.call_ok("PUT", "secrets/stripe", {"value": "hush"})
        new_key = {"key_file": str(seed_file(old.folder / "new.seed", "new"))}
        both = new_key | {"secondary_key_file": old.encryption["key_file"]}

        new = Platform(old.cluster, **https(), encryption=both)
        time.sleep(3 * HEARTBEAT_SECONDS)  # nothing may happen, so there is nothing to poll for
        assert "waits" in new.gateway.problems()["rotation_unfinished"]["message"]
        assert new.call_ok("GET", "secrets")["secrets"] == [secret]

        old.gateway.stop()
        switched = Platform(old.cluster, **https(), encryption=both, gateway="first")
        wait_until(lambda: "no secrets need" in str(switched.gateway.problems()))
        assert secret["encryption_key_id"] not in str(new.stored_values())
        final = Platform(old.cluster, **https(), encryption=new_key)
        wait_until(lambda: [served(final, SHOP), served(final, FILED)] == certificates)
