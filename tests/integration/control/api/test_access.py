"""Tests every control route with every kind of credential, on both listeners."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import Mock

import pytest
from aiohttp import ClientSession

from smartgw.app import FEATURES
from smartgw.base.permissions import Permission
from smartgw.control.api.openapi import document
from smartgw.control.api.operations import Access, Operation
from tests.support.api import issuer as issuing
from tests.support.api.fakes import FakeGateway, FakeHost, make_fake_api
from tests.support.api.server import serving
from tests.support.api.stores import MemoryStore

PARAMETERS = {
    **{
        parameter.name: parameter.example
        for feature in FEATURES
        for parameter in feature.path_parameters
    },
    **{"tenant": "acme", "secret": "stripe", "policy": "staff", "gateway": "edge-1"},
    **{"app_id": "shop", "host_id": "h1", "cluster": "east", "token_id": "t1"},
    **{"zone": "z", "name": "www.z", "type": "A", "domain": "shop.example.com"},
    **{"hostname": "shop.example.com", "request_id": "r1", "key_id": "4f1c9ab2d7e0"},
    "rollout_id": "r-1",
}
BODIES = {
    "put_app": "{}",
    "put_domain": "{}",
    "put_enrollment": '{"key": "ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo", "apps": []}',
    "drain": '{"host": "h1"}',
    "put_zone": '{"nameservers": ["ns."]}',
    "change_zone": '{"changes": [{"name": "www.z.", "type": "A", "rdata": null}]}',
    "put_rrset": '{"ttl": 300, "rdata": ["192.0.2.1"]}',
    "import_zone": "@ SOA ns. root. 1 2 3 4 5\n",
    "put_app_wildcards": '{"addresses": ["192.0.2.1"]}',
}
QUERIES = {"explain": "?host=shop.smart-app.test"}


@dataclass(frozen=True, slots=True)
class ApiListener:
    """A listener and the operations that it serves."""

    address: str
    operations: tuple[Operation, ...]
    store: MemoryStore


@pytest.fixture(params=["internal", "public"])
async def listener(request: pytest.FixtureRequest) -> AsyncIterator[ApiListener]:
    gateway = FakeGateway(all_hosts=[FakeHost("h1")])
    gateway.store = store = MemoryStore()
    api, credentials = make_fake_api(gateway, issuing.auth())
    credentials.start()
    internal = request.param == "internal"
    application = api.internal("localhost") if internal else api.public(control=True)
    operations = tuple(operation for operation, _ in api.operations(internal=internal))
    async with serving(application) as address:
        yield ApiListener(f"http://{address}", operations, store)
    await credentials.stop()


def control_operations(listener: ApiListener) -> Iterator[Operation]:
    return (operation for operation in listener.operations if operation.access is Access.SERVICE)


async def call(
    session: ClientSession,
    listener: ApiListener,
    operation: Operation,
    header_values: list[str],
    **extra_headers: str,
) -> tuple[int, bytes, dict[str, str]]:
    path = operation.path.format(**PARAMETERS) + QUERIES.get(operation.name, "")
    headers = [("Authorization", field) for field in header_values] + list(extra_headers.items())
    body = BODIES.get(operation.name)
    if body is not None:
        kind, *_ = (*operation.takes, "application/json")
        headers.append(("Content-Type", kind))
    async with session.request(
        operation.method, listener.address + path, data=body, headers=headers
    ) as response:
        content = await response.read()
        response_headers = {
            n: v for n, v in response.headers.items() if n.lower() not in ("date", "x-request-id")
        }
        return response.status, content, response_headers


@pytest.mark.extended
async def test_all_non_service_callers_get_the_same_401(listener: ApiListener) -> None:
    """The status and body are identical, even for signed-in sessions."""
    responses, forged = set(), issuing.forged_credentials()
    async with ClientSession() as session:
        for operation in control_operations(listener):
            for kind, header_values in forged.items():
                status, body, response_headers = await call(
                    session, listener, operation, header_values
                )
                assert status == 401, (operation.name, kind)
                responses.add((body, tuple(sorted(response_headers.items()))))
    assert len(responses) == 1
    ((body, common_headers),) = responses
    assert body == (
        b'{"error":{"status":401,"reason":"unauthorized",'
        b'"message":"this operation requires a valid service token"}}\n'
    )
    assert dict(common_headers)["WWW-Authenticate"].startswith('Bearer realm="smartgw"')
    assert listener.store.writes == 0


async def test_every_401_is_delayed(listener: ApiListener, monkeypatch: pytest.MonkeyPatch) -> None:
    """No check rejects early, so the timing does not reveal which one failed."""
    monkeypatch.setattr("smartgw.control.api.access._REJECTION_DELAY_SECONDS", 0.05)
    operation = next(iter(control_operations(listener)))
    async with ClientSession() as session:
        for kind, header_values in issuing.forged_credentials().items():
            started = time.monotonic()
            status, _, _ = await call(session, listener, operation, header_values)
            assert status == 401, kind
            assert time.monotonic() - started >= 0.045, kind


async def test_the_request_id_of_a_401_is_only_in_the_header(listener: ApiListener) -> None:
    """The body does not contain the request ID."""
    async with ClientSession() as session:
        operation = next(control_operations(listener))
        header_values = {"X-Request-Id": "mine"}
        async with session.get(
            listener.address + operation.path, headers=header_values
        ) as response:
            assert response.headers["X-Request-Id"] == "mine"
            assert b"mine" not in await response.read()


async def test_services_are_authorized(listener: ApiListener) -> None:
    """A service can call every route, which proves that the 401s are due to credentials."""
    async with ClientSession() as session:
        for operation in control_operations(listener):
            field = f"Bearer {issuing.token()}"
            status, body, _ = await call(session, listener, operation, [field])
            if operation.required_permission is Permission.ADMIN:
                assert status == 403, "an issuer does not grant admin by default"
            else:
                assert status not in (401, 403, 405, 500), (operation.name, body)


async def test_authentication_precedes_request_validation(listener: ApiListener) -> None:
    """An unauthenticated client gets the same 401 for an invalid body, path or method."""
    async with ClientSession() as session:
        for path, method, body in (
            ("/api/v3/apps/%FF", "GET", None),
            ("/api/v3/apps/none", "GET", None),
            ("/api/v3/apps?limit=x", "GET", None),
            ("/api/v3/apps/a", "PUT", b"{"),
            ("/api/v3/apps/a", "PUT", b"x" * 200_000),
            ("/api/v3/apps/a", "POST", None),
            ("/api/v3/apps", "DELETE", None),
            ("/api/v3/drain", "GET", None),
            ("/api/v3/dns/zones/a..b", "GET", None),
            ("/api/v3/dns/zones/z/file", "PUT", b"x" * 200_000),
            ("/api/v3/dns/zones/z", "POST", None),
        ):
            async with session.request(method, listener.address + path, data=body) as response:
                assert response.status == 401, path
                assert (await response.json())["error"]["reason"] == "unauthorized"
                assert "Allow" not in response.headers


async def test_an_unknown_method_does_not_bypass_authentication(listener: ApiListener) -> None:
    """A method that no operation has gets the usual 401, or 400 if aiohttp does not know it."""
    host, port = listener.address.removeprefix("http://").split(":")

    async def send_request(path: str, method: str, *header_values: str) -> tuple[int, bytes, bytes]:
        reader, writer = await asyncio.open_connection(host, int(port))
        head = [f"{method} {path} HTTP/1.1", "Host: localhost", "Content-Length: 4", *header_values]
        writer.write("\r\n".join([*head, "Connection: close", "", "body"]).encode())
        top, _, body = (await reader.read()).partition(b"\r\n\r\n")
        writer.close()
        return int(top.split()[1]), body, top

    unauthorized = (await send_request("/api/v3/apps", "POST"))[:2]
    assert unauthorized[0] == 401
    service = f"Authorization: Bearer {issuing.token()}"
    methods = ("PROPFIND", "SEARCH")
    paths = sorted(
        {operation.path.format(**PARAMETERS) for operation in control_operations(listener)}
    )
    for number, method in enumerate(methods):
        for path in paths[number :: len(methods)]:
            for header_values in ([], ["Authorization: Bearer x"]):
                assert (await send_request(path, method, *header_values))[:2] == unauthorized, (
                    method,
                    path,
                )
            status, _, top = await send_request(path, method, service)
            assert (status, b"\r\nAllow: " in top) == (405, True), (method, path)
        assert (await send_request("/healthz", method))[0] == 405
        assert (await send_request("/nowhere", method))[0] == 404
    for method in ("FOO", "get", "F@O", "FOO\t", "(", "x" * 40):
        assert (await send_request("/api/v3/apps", method, service))[0] == 400
    assert listener.store.writes == 0


async def test_public_routes_need_no_credentials(listener: ApiListener) -> None:
    """Health and discovery are public, whatever credentials are sent."""
    async with ClientSession() as session:
        for path in ("/healthz", "/api/v3/openapi.json"):
            for header_values in issuing.forged_credentials().values():
                headers = [("Authorization", field) for field in header_values]
                async with session.get(listener.address + path, headers=headers) as response:
                    assert response.status == 200


async def test_services_are_recognized_on_public_routes() -> None:
    """The service rate limit also applies to public routes and unknown paths.

    Invalid credentials on those routes are not rejected, counted as rejected or delayed.
    """
    gateway = FakeGateway()
    gateway.rate_limits = gateway.rate_limits.model_copy(update={"service_requests": 4})
    api, credentials = make_fake_api(gateway, issuing.auth())
    credentials.start()
    cases = [("/healthz", 200), ("/api/v3/openapi.json", 200), ("/nowhere", 404)]
    cases.append(("/api/v3/openapi.json?x=1", 400))
    async with serving(api.public(control=False)) as address, ClientSession() as session:

        async def send_request(path: str, header_values: list[str], status: int) -> str | None:
            headers = [("Authorization", field) for field in header_values]
            url = f"http://{address}{path}"
            async with session.get(url, headers=headers) as response:
                assert response.status == status
                return response.headers.get("X-Smartgw-Caller")

        unknown = [f"Bearer {issuing.token(kid='k9')}"]
        for path, status in cases:
            for header_values in (*issuing.forged_credentials().values(), unknown):
                assert await send_request(path, header_values, status) is None
        assert credentials.refused.total() == 0
        service = [f"Bearer {issuing.token()}"]
        assert [await send_request(path, service, status) for path, status in cases] == [
            "service"
        ] * 4
        # Once the service's limit is reached, it is treated as anonymous and limited by address.
        assert await send_request("/healthz", service, 200) is None
    async with serving(api.internal("localhost")) as address, ClientSession() as session:
        assert await send_request("/healthz", service, 200) is None
    await credentials.stop()


async def test_control_can_be_kept_off_the_public_listener() -> None:
    """When control is disabled on the public listener, its paths do not exist there."""
    api, credentials = make_fake_api(FakeGateway(), issuing.auth())
    credentials.start()
    async with serving(api.public(control=False)) as address, ClientSession() as session:
        headers = {"Authorization": f"Bearer {issuing.token()}"}
        for path in ("/api/v3/apps", "/api/v3/hosts", "/api/v3/status"):
            async with session.get(f"http://{address}{path}", headers=headers) as response:
                assert response.status == 404
        async with session.get(f"http://{address}/api/v3/openapi.json") as response:
            paths = (await response.json())["paths"]
        assert not any(path.startswith("/api/v3/apps") for path in paths)
    await credentials.stop()


async def test_the_operator_token_is_valid_only_on_the_internal_listener(tmp_path: Path) -> None:
    """The operator token grants no access on the public listener."""
    api, credentials = make_fake_api(FakeGateway())
    credentials.operator.write([tmp_path], "127.0.0.1:9080")
    header = {"Authorization": f"Bearer {credentials.operator._token}"}
    for application, status in ((api.internal("localhost"), 200), (api.public(control=True), 401)):
        async with serving(application) as address, ClientSession() as session:
            async with session.get(f"http://{address}/api/v3/status", headers=header) as response:
                assert response.status == status
                challenge = response.headers.get("WWW-Authenticate", "")
            assert str(tmp_path) not in challenge


async def test_each_service_has_its_own_rate_limit() -> None:
    """A limited service gets 429 with a retry time, and others are unaffected."""
    gateway = FakeGateway()
    gateway.rate_limits = gateway.rate_limits.model_copy(update={"service_requests": 3})
    api, credentials = make_fake_api(gateway, issuing.auth())
    credentials.start()
    async with serving(api.public(control=True)) as address, ClientSession() as session:

        async def status(**claims: str) -> int:
            field = f"Bearer {issuing.token(**claims)}"
            url = f"http://{address}/api/v3/status"
            async with session.get(url, headers={"Authorization": field}) as response:
                if response.status == 429:
                    assert 0 < int(response.headers["Retry-After"]) <= 60
                    assert (await response.json())["error"]["reason"] == "rate_limited"
                return response.status

        assert [await status() for _ in range(5)] == [200, 200, 200, 429, 429]
        assert await status(sub="other") == 200
        assert await status(exp="x") == 401
        gateway.rate_limits = gateway.rate_limits.model_copy(update={"service_requests": 1})
        headers = {"Authorization": f"Bearer {issuing.token()}"}
        async with session.get(f"http://{address}/api/v3/status", headers=headers) as response:
            message = (await response.json())["error"]["message"]
        assert message == "the rate limit per service is 1 request in 60 s"
    await credentials.stop()


async def test_concurrent_requests_generate_the_openapi_document_once(
    listener: ApiListener, monkeypatch: pytest.MonkeyPatch
) -> None:
    generate = Mock(wraps=document)
    monkeypatch.setattr("smartgw.control.api.application.document", generate)
    async with ClientSession() as session:

        async def read(method: str) -> bytes:
            url = f"{listener.address}/api/v3/openapi.json"
            async with session.request(method, url, raise_for_status=True) as response:
                return await response.read()

        assert len(set(await asyncio.gather(*(read("GET") for _ in range(6))))) == 1
        assert await read("HEAD") == b""
    assert generate.call_count == 1
