"""Completing and checking the names of apps and tenants."""

import asyncio

import pytest
import pytest_asyncio

from smartgw.cli.main import main
from tests.support.api.issuer import token
from tests.support.in_process.gateway import in_process_gateway

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway():
    async with in_process_gateway({}) as running:
        apps = {f"app-{number:03}": {"tenant": f"t{number:03}"} for number in range(200)}
        apps |= {"Shop": {"tenant": "acme"}, "wiki": {}, "Wiki": {}}
        assert (await running.call("POST changes", {"apps": apps})).status == 200
        yield running


async def find(gateway, kind, prefix):
    return (await gateway.call(f"GET names?kind={kind}&prefix={prefix}")).body


async def test_names_are_completed_in_any_case(gateway):
    assert (await find(gateway, "app", "APP-19"))["names"] == [f"app-19{n}" for n in range(10)]
    assert (await find(gateway, "tenant", "t1"))["names"] == [f"t{n}" for n in range(100, 120)]
    assert (await find(gateway, "app", "shop"))["match"] == {"name": "Shop", "tenant": "acme"}
    assert (await find(gateway, "app", "Wiki"))["match"] == {"name": "Wiki", "tenant": "default"}
    assert (await find(gateway, "app", "WIKI"))["match"] is None
    assert await find(gateway, "tenant", "acmee") == {"names": [], "match": None, "similar": "acme"}


async def test_a_tenant_exists_until_it_is_deleted(gateway):
    assert (await find(gateway, "tenant", "globex"))["match"] is None
    await gateway.call("POST keys", {"apps": ["later"], "tenant": "globex"})
    assert (await find(gateway, "tenant", "globex"))["match"]
    assert (await gateway.call("DELETE tenants/globex")).status == 204
    assert (await find(gateway, "tenant", "glo"))["names"] == []


async def test_an_invalid_id_is_explained_in_words(gateway):
    for call, body in (("PUT apps/new", {"tenant": "Acme Corp"}), ("PUT tenants/a%20b", {})):
        message = (await gateway.call(call, body)).body["error"]["message"]
        assert "must be 1 to 64 letters" in message


async def run(gateway, command):
    access = ["--token", token(), "--endpoint", gateway.core.settings.listen.internal]
    return await asyncio.to_thread(main, [*command.split(), *access])


async def test_a_tenant_that_differs_only_in_case_needs_force(gateway, capsys):
    assert await run(gateway, "tenants create T007") == 1
    assert "tenant t007 already exists" in capsys.readouterr().err
    for arguments in ("t007", "T007 --force", "u007"):
        assert await run(gateway, f"tenants create {arguments}") == 0


@pytest.mark.parametrize(
    ("options", "note"),
    [
        ("--app Shpo", "note: there is no app Shpo; did you mean Shop?\n"),
        ("--tenant nobody --csv", "note: there is no tenant nobody\n"),
        ("--app Shop --tenant acme", ""),
    ],
)
async def test_an_empty_usage_report_names_what_does_not_exist(gateway, capsys, options, note):
    assert await run(gateway, f"usage {options}") == 0
    assert capsys.readouterr().err == note
