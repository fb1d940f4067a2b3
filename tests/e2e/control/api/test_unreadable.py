"""How the API handles records in the bucket that no gateway can read."""

import json
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from smartgw.base.secrets import secret_key
from smartgw.features.apps.deleted import DeletedApp
from smartgw.features.apps.records import app_key, policy_key
from smartgw.features.credentials.keys.budget_groups import group_key
from smartgw.features.credentials.keys.records import api_key_record_key
from smartgw.features.credentials.tokens.records import gateway_key, token_key
from smartgw.features.dns.records import head_key
from smartgw.features.hosts.records import enrollment_key
from smartgw.features.hosts.records import token_key as join_token_key
from smartgw.features.webhooks.records import webhook_key
from smartgw.state.kinds import MAX_BYTES, encode
from tests.support.api import issuer as issuing
from tests.support.api.services import Service, reason
from tests.support.clients.raw_http import RawResponse
from tests.support.dns.zones import wire
from tests.support.gateways.gateway import Cluster, Gateway, identity_of, wait_until
from tests.support.gateways.generations import metric
from tests.support.processes.servers import Nats

ENROLLMENT = {"key": identity_of("spoilt").public_key.text, "apps": ["spoilt"]}
ZONE_FILE_TEXT = (
    "$TTL 300\n@ SOA ns1 hostmaster 1 7200 900 1209600 300\n@ NS ns1\nns1 A 192.0.2.53\n"
)
UNREADABLE = [
    *(b"{}", b"", b"garbage", b"[]", b"\xff\xfe", b'{"v":1}', b'{"v":0}', b'{"v":1,"v":1}'),
    b"x" * (MAX_BYTES + 1),
]


@dataclass(frozen=True)
class RecordKind:
    """A kind of record, with templates for its key and API path and a sample body."""

    path: str
    body: object

    def key(self, name: str) -> str:
        if "enrollments" in self.path:
            return enrollment_key("c1", name)
        return head_key(wire(f"{name}.")) if "zones" in self.path else app_key(name)


KINDS = {
    "app": RecordKind("/api/v3/apps/{}", {}),
    "app with names": RecordKind("/api/v3/apps/{}", {"label": "spoilt", "limit": 7}),
    "enrollment": RecordKind("/api/v3/enrollments/c1/{}", ENROLLMENT),
    "zone": RecordKind("/api/v3/dns/zones/{}", {"nameservers": ["ns1.example.net."]}),
    "zone file": RecordKind("/api/v3/dns/zones/{}/file", ZONE_FILE_TEXT),
}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        yield cluster
        cluster.stop()


@pytest.fixture(scope="module")
def gateways(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> list[Gateway]:
    settings = issuing.settings(tmp_path_factory.mktemp("issuer"))
    settings["auth"]["issuer"][0]["permissions"] = ["read", "write", "gateways", "admin"]
    return [cluster.gateway(settings), cluster.gateway(settings)]


@pytest.fixture
def service(gateways: list[Gateway]) -> Iterator[Service]:
    """A client for the first gateway. Checks that the test leaves no unreadable records."""
    service = Service(gateways[0])
    yield service
    for gateway in gateways:
        wait_until(lambda gateway=gateway: skipped(gateway) == 0, description="all can be read")  # type: ignore[misc]


def skipped(gateway: Gateway) -> int:
    """Return the number of records that the gateway cannot read."""
    return int(metric(gateway, "smartgw_state_unreadable_records"))


def write_raw_record(cluster: Cluster, key: str, value: bytes) -> None:
    """Write a value directly to the bucket, bypassing the gateways."""
    cluster.publisher.publish(f"$KV.smartgw.{key}", value)
    cluster.publisher.flush()


def put(service: Service, kind: RecordKind, name: str) -> RawResponse:
    path = kind.path.format(name)
    if isinstance(kind.body, str):
        headers = f"Authorization: Bearer {service.token}", "Content-Type: text/dns"
        return service.gateway.request(issuing.API, path, "PUT", *headers, body=kind.body.encode())
    return service.call("PUT", path, kind.body)


@pytest.mark.parametrize("name", KINDS)
def test_unreadable_record_can_be_overwritten(
    cluster: Cluster, service: Service, name: str
) -> None:
    """The API overwrites an unreadable record of any kind as if it were new."""
    kind = KINDS[name]
    for number, value in enumerate(UNREADABLE):
        record_name = f"{name.replace(' ', '-')}-{number}"
        write_raw_record(cluster, kind.key(record_name), value)
        created = put(service, kind, record_name)
        assert created.status == 201, (value[:30], created.body)
        resource_path = kind.path.format(record_name).removesuffix("/file")
        assert service.call("GET", resource_path).status == 200
        assert service.call("DELETE", resource_path).status in (200, 204)


@pytest.mark.parametrize("name", ["app", "enrollment", "zone"])
def test_unreadable_record_can_be_deleted(cluster: Cluster, service: Service, name: str) -> None:
    """An unreadable record can be deleted, and reads return 404 in the meantime."""
    kind = KINDS[name]
    for number, value in enumerate(UNREADABLE[:4]):
        record_name = f"gone-{name}-{number}"
        path = kind.path.format(record_name)
        created = put(service, kind, record_name)
        assert created.status == 201, created.body
        write_raw_record(cluster, kind.key(record_name), value)
        assert service.call("DELETE", path, None).status in (200, 204)
        assert service.call("GET", path).status == 404
        assert service.call("DELETE", path).status == 404


@pytest.mark.parametrize("name", KINDS)
@pytest.mark.parametrize("version", [1, 99])
def test_record_from_newer_version_is_preserved(
    cluster: Cluster, service: Service, name: str, version: int
) -> None:
    """A record written by a newer version is left intact, and the error explains why."""
    kind, record_name = KINDS[name], f"later-{version}-{name.replace(' ', '-')}"
    resource_path = kind.path.format(record_name).removesuffix("/file")
    write_raw_record(cluster, kind.key(record_name), b'{"v":%d,"more":1}' % version)
    for answer in (put(service, kind, record_name), service.call("DELETE", resource_path)):
        assert (answer.status, reason(answer)) == (409, "newer_version")
        assert "upgrade" in json.loads(answer.body)["error"]["message"]
    write_raw_record(cluster, kind.key(record_name), b"{}")
    wait_until(lambda: put(service, kind, record_name).status == 201, description="written over")
    assert service.call("DELETE", resource_path).status in (200, 204)


@pytest.mark.parametrize(
    ("path", "key"),
    [
        ("tokens/later", token_key("later")),
        ("join-tokens/join-0123456789abcdef", join_token_key("join-0123456789abcdef")),
        ("keys/abcdefghijkl", api_key_record_key("abcdefghijkl")),
        ("budget-groups/later", group_key("default", "later")),
        ("policies/later", policy_key("default", "later")),
        ("secrets/later", secret_key("default", "later")),
        ("webhooks/later", webhook_key("later")),
        ("gateways/later", gateway_key("later")),
    ],
)
def test_deleting_a_newer_record_asks_for_an_upgrade(
    cluster: Cluster, service: Service, path: str, key: str
) -> None:
    write_raw_record(cluster, key, b'{"v":99}')
    wait_until(lambda: skipped(service.gateway) == 1)
    answer = service.call("DELETE", f"/api/v3/{path}")
    assert skipped(service.gateway) == 1
    cluster.publisher.publish(f"$KV.smartgw.{key}", b"", b"NATS/1.0\r\nKV-Operation: DEL\r\n\r\n")
    cluster.publisher.flush()
    assert (answer.status, reason(answer)) == (409, "newer_version")


def test_a_new_app_does_not_inherit_a_newer_enrollment(cluster: Cluster, service: Service) -> None:
    app = KINDS["app"]
    for name in ("reused", "unrelated"):
        assert put(service, app, name).status == 201
        assert service.call("DELETE", app.path.format(name)).status in (200, 204)
    key = enrollment_key("c1", "newer")
    write_raw_record(cluster, key, b'{"v":2,"apps":["reused"]}')
    wait_until(lambda: skipped(service.gateway) == 1)
    assert reason(put(service, app, "reused")) == "newer_version"
    assert put(service, app, "unrelated").status == 201
    write_raw_record(cluster, key, b"{}")
    wait_until(lambda: put(service, KINDS["enrollment"], "newer").status == 201)
    assert put(service, app, "reused").status == 201


def test_an_id_is_not_reused_while_its_marker_is_newer(cluster: Cluster, service: Service) -> None:
    marker = DeletedApp("marked", "default")
    write_raw_record(cluster, marker.key, encode(marker)[:-1] + b',"added":1}')
    wait_until(lambda: skipped(service.gateway) == 1)
    assert reason(put(service, KINDS["app"], "marked")) == "newer_version"
    write_raw_record(cluster, marker.key, encode(marker))
    wait_until(lambda: put(service, KINDS["app"], "marked").status == 201)


def test_zone_with_corrupt_record_can_be_changed(
    cluster: Cluster, gateways: list[Gateway], service: Service
) -> None:
    """The active zone is still served, and the next change stores it again in full."""
    zone, file = KINDS["zone"], KINDS["zone file"]
    assert put(service, file, "kept").status == 201
    write_raw_record(cluster, zone.key("kept"), b"{}")
    path = "/api/v3/dns/zones/kept/rrsets/www.kept/A"
    written = service.call("PUT", path, {"ttl": 300, "rdata": ["192.0.2.80"]})
    assert written.status == 201, written.body
    for gateway in gateways:
        other = Service(gateway)
        wait_until(lambda other=other: other.call("GET", path).status == 200)  # type: ignore[misc]
        assert other.call("GET", "/api/v3/dns/zones/kept/rrsets/ns1.kept/A").status == 200
    assert service.call("DELETE", zone.path.format("kept")).status == 200
