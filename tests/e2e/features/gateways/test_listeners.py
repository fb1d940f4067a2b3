"""Named listeners and supplied certificates on real gateways."""

import json
import ssl
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli.main import main
from smartgw_hosts import keyfile
from tests.support.api import issuer as issuing
from tests.support.clients.http2 import Http2Client
from tests.support.clients.raw_http import Downstream, RawResponse
from tests.support.clients.tls import TlsDownstream, https_settings, shared_ca, write_certificate
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, seed_file, wait_until
from tests.support.gateways.generations import Successor, exit_code, gateway_with_handover
from tests.support.gateways.tenant_gateways import Platform, run_platform
from tests.support.processes.servers import free_port_range

SHOP = "shop.example.test"
API_HOSTNAME = "api.own.test"
PROXY_HEADER = b"PROXY TCP4 192.0.2.7 192.0.2.1 1234 80\r\n"


def pool_of(ports: range) -> str:
    return f"127.0.0.1:{ports[0]}-{ports[-1]}"


@pytest.fixture(scope="module")
def ports() -> range:
    return free_port_range(4)


@pytest.fixture(scope="module")
def platform(ports: range, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Platform]:
    """Two workers, and a default app with its own host on the listeners `red` and `blue`."""
    _, https = https_settings(tmp_path_factory.mktemp("listeners"), redirect=True, hsts_max_age=600)
    with run_platform(
        hostnames=[API_HOSTNAME],
        listen={**https["listen"], "pool": pool_of(ports)},  # type: ignore[dict-item]
        certs=https["certs"],
        processes={"workers": 2, "shutdown_delay": 0},
    ) as instance:
        for name in ("red", "blue"):
            rules = {"plugins": [{"headers": {"response": {"set": {"X-App": name}}}}]}
            app = {"listener": name, "hostnames": ["*"], "tenant": "acme"}
            instance.call_ok("POST", "changes", {"apps": {name: app}, "rules": {name: rules}})
        instance.call_ok("PUT", "apps/shared", {"hostnames": [SHOP]})
        instance.cluster.host(app=["red", "blue", "shared"])
        yield instance


@pytest.fixture(autouse=True)
def _delete_records(platform: Platform) -> Iterator[None]:
    yield
    for row in platform.call_ok("GET", "listeners")["listeners"]:
        platform.call_ok("DELETE", f"listeners/{row['cluster']}/{row['port']}?wait=30")
    for row in platform.call_ok("GET", "certificates?renew=false")["certificates"]:
        if row["source"] == "uploaded":
            platform.call_ok("DELETE", f"certificates/{row['name']}?wait=30")


def smartgw(platform: Platform, *words: object) -> int:
    return main([*map(str, words), "--endpoint", platform.url, "--token", issuing.token()])


def assign(platform: Platform, port: int, listener: str, *, tls: bool = False) -> None:
    platform.call_ok("PUT", f"listeners/c1/{port}?wait=30", {"listener": listener, "tls": tls})


def certificate_body(
    listener: str | None, hostnames: Sequence[str], names: Sequence[str] = (SHOP,), age: float = 0
) -> dict[str, Any]:
    chain, key = shared_ca().sign(names, time.time() - age)
    return {
        "listener": listener,
        "hostnames": hostnames,
        "renew": False,
        "certificate": chain.decode(),
        "key": key.decode(),
    }


def supply(platform: Platform, name: str, listener: str | None, *hostnames: str) -> bytes:
    """Store a new certificate for `SHOP`, and return it as a client receives it."""
    body = certificate_body(listener, hostnames)
    platform.call_ok("PUT", f"certificates/{name}?wait=30", body)
    return ssl.PEM_cert_to_DER_cert(
        body["certificate"].partition(ssl.PEM_FOOTER)[0] + ssl.PEM_FOOTER
    )


def connect_tls(port: int, name: str, preamble: bytes = b"") -> TlsDownstream:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return TlsDownstream(("127.0.0.1", port), name, context=context, preamble=preamble)


def served_certificate(port: int, name: str) -> bytes | None:
    """Return the certificate for an SNI name, or None after an `unrecognized_name` alert."""
    try:
        with connect_tls(port, name) as client:
            return client.socket.getpeercert(binary_form=True)
    except ssl.SSLError as error:
        if "UNRECOGNIZED_NAME" not in error.reason:
            raise
        return None


def get(client: Downstream, hostname: str = SHOP, path: str = "/") -> RawResponse:
    client.send(f"GET {path} HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
    return client.read_response()


def apps_at(port: int, hostname: str = SHOP, path: str = "/") -> set[str]:
    """Return the apps that answer many simultaneous connections, which reach every worker."""
    with ExitStack() as stack:
        clients = [stack.enter_context(Downstream(("127.0.0.1", port))) for _ in range(20)]
        return {get(client, hostname, path).header("x-app") for client in clients}


def is_closed(port: int) -> bool:
    with Downstream(("127.0.0.1", port)) as client:
        return client.closed()


@pytest.mark.smoke
def test_ports_follow_their_assignments(platform: Platform, ports: range) -> None:
    assert is_closed(ports[0])
    assign(platform, ports[0], "red")
    assign(platform, ports[1], "blue")
    assert (apps_at(ports[0]), apps_at(ports[1])) == ({"red"}, {"blue"})

    with Downstream(("127.0.0.1", ports[0])) as opened_before:
        get(opened_before)
        assign(platform, ports[0], "blue")
        assert apps_at(ports[0]) == {"blue"}
        assert get(opened_before).header("x-app") == "red"

    platform.call_ok("DELETE", f"listeners/c1/{ports[0]}?wait=30")
    assert all(is_closed(ports[0]) for _ in range(10))


def test_a_named_listener_serves_only_its_own_apps(platform: Platform, ports: range) -> None:
    """The second hostname has a certificate, so the shared listener would redirect it to HTTPS."""
    assign(platform, ports[0], "red")
    assert apps_at(ports[0], SHOP, "/api/v3/whoami") == {"red"}
    assert apps_at(ports[0], f"shared.{BASE_DOMAIN}") == {"red"}
    assert platform.gateway.request(SHOP).header("x-app") == ""


def test_no_app_gets_the_cookies_of_the_api_hostname(platform: Platform, ports: range) -> None:
    assign(platform, ports[0], "red")
    with Downstream(("127.0.0.1", ports[0])) as client:
        response = get(client, API_HOSTNAME, "/api/v3/whoami")
    assert (response.status, response.header("x-app")) == (404, "")
    refusal = platform.call("PUT", "apps/thief", {"listener": "red", "hostnames": [API_HOSTNAME]})
    assert API_HOSTNAME in refusal.body["error"]["message"]


def test_the_most_specific_certificate_of_the_listener_is_served(
    platform: Platform, ports: range
) -> None:
    assign(platform, ports[0], "red", tls=True)
    assign(platform, ports[1], "blue", tls=True)
    exact = supply(platform, "exact", "red", SHOP)
    wildcard = supply(platform, "wildcard", "red", "*.example.test")
    assert served_certificate(ports[0], "") is None
    default = supply(platform, "default", "red", "*")
    expected = {SHOP: exact, "a.b.example.test": wildcard, "example.test": default, "": default}
    assert {name: served_certificate(ports[0], name) for name in expected} == expected
    assert served_certificate(ports[1], SHOP) is None

    with connect_tls(ports[0], "a.example.test") as client:
        assert get(client, "a.example.test").header("strict-transport-security") == "max-age=600"
        assert get(client, "b.c.example.test").header("x-app") == "red"
        assert get(client, "other.test").status == 421
    with Http2Client(platform.gateway, SHOP, ports[0]) as http2:
        assert http2.read_response(http2.request()).header("x-app") == "red"

    renewed = supply(platform, "exact", "red", SHOP)
    assert {served_certificate(ports[0], SHOP) for _ in range(10)} == {renewed}
    moved = supply(platform, "exact", "blue", SHOP)
    assert [served_certificate(port, SHOP) for port in ports[:2]] == [wildcard, moved]


def test_the_shared_listener_serves_a_certificate_only_for_its_hostnames(
    platform: Platform,
) -> None:
    port = int(platform.settings["listen"]["https"][0].rpartition(":")[2])
    labeled = f"shared.{BASE_DOMAIN}"
    before = served_certificate(port, labeled)
    supply(platform, "named", "red", SHOP)
    assert served_certificate(port, SHOP) is None

    body = certificate_body(None, [SHOP], names=[SHOP, labeled])
    platform.call_ok("PUT", "certificates/shop?wait=30", body)
    with TlsDownstream(("127.0.0.1", port), SHOP) as client:
        assert get(client).status == 200
        assert get(client, labeled).status == 421
    assert served_certificate(port, labeled) == before

    platform.call_ok("DELETE", "certificates/shop?wait=30")
    assert served_certificate(port, SHOP) is None


def test_invalid_records_are_rejected(platform: Platform, ports: range) -> None:
    valid = certificate_body("red", ["*"])
    rejected: list[tuple[str, dict[str, Any], str]] = [
        (f"listeners/c1/{ports[-1] + 1}", {"listener": "red"}, "not in this gateway's listen.pool"),
        (f"listeners/c1/0{ports[0]}", {"listener": "red"}, "must be a port number"),
        (f"listeners/c2/{ports[0]}", {"listener": "red"}, "a gateway of cluster c2"),
    ]
    rejected += [
        ("certificates/a", valid | changes, message)
        for changes, message in (
            ({"key": certificate_body("red", [])["key"]}, "does not match"),
            ({"certificate": "text"}, "no valid PEM certificate"),
            ({"hostnames": ["a*.example.test"]}, "wildcard"),
            ({"listener": None}, "only a named listener"),
            ({"listener": None, "hostnames": ["other.test"]}, "does not cover other.test"),
            ({"listener": None, "hostnames": ["*.own.test"]}, "the gateway's own hostname"),
        )
    ]
    for path, body, message in rejected:
        response = platform.call("PUT", path, body)
        assert response.status == 400, path
        assert message in response.body["error"]["message"]

    tenant = issuing.token(tenants=["acme"])
    for method, path, tenant_body in (
        ("PUT", f"listeners/c1/{ports[0]}", {"listener": "red"}),
        ("PUT", "certificates/a", valid),
        ("DELETE", "certificates/a", None),
        ("GET", "listener-pool", None),
    ):
        assert platform.call(method, path, tenant_body, tenant).status == 403


def test_private_keys_never_leave_unencrypted(platform: Platform, tmp_path: Path) -> None:
    """The chain is a combined PEM file that contains the key as well."""
    body = certificate_body("red", ["*"])
    body["certificate"] += body["key"]
    created = platform.call_ok("PUT", "certificates/a", body)
    assert platform.call_ok("PUT", "certificates/a", body)["etag"] == created["etag"]
    registration = platform.call_ok("PUT", "gateways/edge", {"tenants": ["acme"]})
    remote_bundle = platform.bundle("edge", registration["token"])
    platform.call_ok("DELETE", "gateways/edge")
    stored = platform.stored_values()
    assert "supplied_certificates.a" in stored
    assert b"supplied_certificates" not in remote_bundle

    listed = platform.call_ok("GET", "certificates?renew=false")
    outputs = (created, listed, stored, platform.call_ok("GET", "changes"), platform.gateway.log())
    assert body["key"].splitlines()[1] not in str(outputs)


def test_an_expired_certificate_is_reported(platform: Platform) -> None:
    body = certificate_body("red", ["*"], age=400 * 86_400)
    platform.call_ok("PUT", "certificates/old", body)
    message = b"A new certificate is needed for old. The certificate expired at"
    wait_until(lambda: message in platform.gateway.internal("/api/v3/problems")[1])


def test_commands(
    platform: Platform, ports: range, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    files = write_certificate(tmp_path, names=[SHOP])
    options = ("--certificate", files["certificate"], "--key", files["key"], "--hostname", "*")
    assert smartgw(platform, "gateways", "listeners", "set", ports[0], "red", "--tls") == 0
    assert (
        smartgw(platform, "certs", "upload", "a", "--no-renew", "--listener", "red", *options) == 0
    )
    # Omitted options keep their values.
    assert smartgw(platform, "gateways", "listeners", "set", ports[0], "red") == 0
    assert smartgw(platform, "certs", "upload", "a", "--no-renew", *options[:4]) == 0
    capsys.readouterr()
    assert smartgw(platform, "gateways", "listeners") == smartgw(platform, "certs") == 0
    output = " ".join(capsys.readouterr().out.split())
    assert f"c1 {ports[0]} red https" in output
    assert "a valid uploaded" in output
    assert smartgw(platform, "certs", "show", "a") == 0
    assert "listener red" in " ".join(capsys.readouterr().out.split())
    assert smartgw(platform, "gateways", "listeners", "delete", ports[0]) == 0
    assert smartgw(platform, "certs", "delete", "a") == 0
    assert platform.call_ok("GET", "listeners")["listeners"] == []


@pytest.mark.slow
def test_a_handover_keeps_the_largest_pool(platform: Platform) -> None:
    """This gateway also requires the PROXY protocol, and has no `listen.https`."""
    pool = free_port_range(200)
    settings = {
        "encryption": platform.encryption,
        "listen": {"pool": pool_of(pool), "proxy_protocol": True},
        "proxy": {"trusted_proxies": ["127.0.0.1/32"]},
        "processes": {"workers": 2, "shutdown_delay": 0},
    }
    supply(platform, "shop", "blue", SHOP)

    def check() -> None:
        with Downstream(("127.0.0.1", pool[0])) as plain:
            plain.send(PROXY_HEADER)
            response = get(plain)
            assert response.header("x-app") == "red"
            assert "192.0.2.7" in str(json.loads(response.body)["headers"])
        with connect_tls(pool[-1], SHOP, PROXY_HEADER) as client:
            assert get(client).header("x-app") == "blue"
        # On a new connection, because the previous generation closes those that are idle.
        with connect_tls(pool[-1], SHOP, PROXY_HEADER) as client:
            assert get(client, "other.test").status == 421

    with ExitStack() as stack:
        before = gateway_with_handover(platform.cluster, settings)
        stack.callback(before.stop)
        for port, name in ((pool[0], "red"), (pool[-1], "blue")):
            body = {"listener": name, "tls": name == "blue"}
            assert before.internal(f"/api/v3/listeners/c1/{port}?wait=30", "PUT", body)[0] == 201
        wait_until(lambda: "change_not_applied" in platform.gateway.problems())
        after = Successor(before)
        stack.callback(after.stop)
        after.spawn()
        while not after.ready():
            check()
        assert exit_code(before) == 0
        check()


@pytest.mark.slow
def test_a_restore_brings_back_ports_and_certificates(
    platform: Platform, ports: range, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assign(platform, ports[0], "red", tls=True)
    certificate = supply(platform, "shop", "red", SHOP)
    backup = str(tmp_path / "backup")
    config = ("--config", str(platform.gateway.config))
    assert main(["backup", "create", backup, *config]) == 0
    key_id = keyfile.load(Path(platform.encryption["key_file"])).public_key.key_id
    assert key_id in capsys.readouterr().out
    platform.call_ok("DELETE", "certificates/shop?wait=30")
    assign(platform, ports[0], "blue", tls=True)

    assert main(["backup", "restore", "--force", backup, *config]) == 0
    wait_until(lambda: served_certificate(ports[0], SHOP) == certificate)


@pytest.mark.slow
def test_a_certificate_under_an_unknown_key_is_not_served(platform: Platform, ports: range) -> None:
    assign(platform, ports[0], "red", tls=True)
    supply(platform, "shop", "red", SHOP)
    new_key = str(seed_file(platform.folder / "new.seed", "new"))
    keys = {"key_file": new_key, "secondary_key_file": platform.encryption["key_file"]}
    switched = Platform(
        platform.cluster, hostnames=[API_HOSTNAME], encryption=keys, processes={"shutdown_delay": 0}
    )
    certificate = supply(switched, "shop", "red", SHOP)
    switched.gateway.stop()

    wait_until(lambda: "encrypted with key" in str(platform.gateway.problems()))
    assert served_certificate(ports[0], SHOP) is None
    pool = f"127.0.0.2:{ports[0]}-{ports[0]}"
    settings = {"encryption": {"key_file": new_key}, "listen": {"pool": pool}}
    with (
        Gateway(platform.cluster, settings),
        TlsDownstream(("127.0.0.2", ports[0]), SHOP) as client,
    ):
        assert client.socket.getpeercert(binary_form=True) == certificate
