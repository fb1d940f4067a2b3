"""A `Resource` that uses every default serves a kind of record and describes itself."""

from unittest.mock import Mock

from aiohttp import ClientSession, web

from smartgw.control.api.access import AccessGuard
from smartgw.control.api.audit import Audit
from smartgw.control.api.authentication import Credentials, Operator
from smartgw.control.api.dispatch import mount
from smartgw.control.api.models import Model, StoredObject
from smartgw.control.api.quotas import ServiceRates
from smartgw.control.api.resources import Resource
from smartgw.control.api.responses import handle_errors
from smartgw.control.tenants.records import TENANTS, Tenant, tenant_key
from smartgw.settings.sections.rate_limits import RateLimitsConfig
from tests.support.api import issuer
from tests.support.api.server import serving
from tests.support.api.stores import MemoryStore


class Limits(Model):
    apps: int


class StoredLimits(Limits, StoredObject):
    pass


RESOURCE = Resource(
    kind=TENANTS,
    name="tenant",
    path="/api/v3/limits/{tenant}",
    tag="tenants",
    key=tenant_key,
    make=lambda tenant, body: Tenant(tenant, apps=body.apps),
    body=Limits,
    model=StoredLimits,
)


def test_operation_names_and_the_list_model_are_derived() -> None:
    operations = {operation.name: operation for operation, _ in RESOURCE.routes(Mock())}
    assert list(operations) == ["list_tenants", "read_tenant", "put_tenant", "delete_tenant"]
    page = operations["list_tenants"].outcomes[0].model
    assert page is not None
    items = page.model_json_schema()["properties"]["tenants"]["items"]
    assert items == {"$ref": "#/$defs/StoredLimits"}


async def test_a_record_is_created_listed_read_and_deleted() -> None:
    audit = Audit("off", "g1", "east")
    credentials = Credentials(issuer.auth(), Operator())
    credentials.start()
    application = web.Application(middlewares=[handle_errors])
    guard = AccessGuard(credentials, ServiceRates(RateLimitsConfig), internal=False)
    mount(application, RESOURCE.routes(Mock(store=MemoryStore(), audit=audit)), guard)
    headers = {"Authorization": f"Bearer {issuer.token()}"}
    async with serving(application) as address, ClientSession(headers=headers) as session:
        url = f"http://{address}/api/v3/limits"
        created = await session.put(f"{url}/acme", json={"apps": 3})
        record = await created.json()
        assert (created.status, record["tenant"], record["apps"]) == (201, "acme", 3)
        assert created.headers["ETag"] == f'"{record["etag"]}"'
        assert await (await session.get(f"{url}/acme")).json() == record
        assert (await (await session.get(url)).json())["tenants"] == [record]
        assert (await session.get(f"{url}/no.id")).status == 400
        assert (await session.delete(f"{url}/acme")).status == 204
        assert (await session.get(f"{url}/acme")).status == 404
    audit.close()
    await credentials.stop()
