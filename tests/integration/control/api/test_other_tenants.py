"""No parameter of any read tells a tenant something about another tenant.

Each parameter is given each name that the other tenant uses, and then a name that nobody uses. The
two answers must be the same, so a leaked count fails the test as well as a leaked name.
"""

import asyncio
import re
from urllib.parse import urlencode

import pytest

from infra.generate.api import openapi
from smartgw.settings.keys import load_encryptor
from tests.support.gateways.machine_setup import seed_file
from tests.support.in_process.gateway import BASE_DOMAIN, in_process_gateway
from tests.support.in_process.local_plane import until
from tests.support.processes.servers import WAIT_TIMEOUT, free_port
from tests.support.samples.customers import (
    Customer,
    add_customers,
    certificate_entries,
    connect_hosts,
    store_entries,
)

OWN, RIVAL, NOBODY = Customer(70_001), Customer(70_002), Customer(70_003)
VOLATILE = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z|'(request_id|times|\w*seconds)': (\[.*?\]|[^,}]+)")
EMPTY_FOR_THE_OPERATOR = {"discover_owner", "read_domain", "read_traffic_history"}
"""Reads that may have nothing about the other tenant here, and so prove little."""


def names_of(customer):
    return (customer.tenant, customer.app, customer.domain, customer.host_id, customer.key_id)


def reads(document):
    """Yield each read's name and parameter, and its path with `NAME` in that parameter."""
    for path, methods in document["paths"].items():
        spec = methods.get("get")
        if spec is None or spec.get("x-scope") not in ("tenants", "app"):
            continue
        parameters = [each for each in spec.get("parameters", ()) if each["in"] != "header"]
        own = {"app_id": OWN.app, "tenant": OWN.tenant, "domain": OWN.domain, "host": OWN.domain}
        own |= dict.fromkeys(("name", "policy", "budget_group"), "staff")
        required = {
            each["name"]: own.get(each["name"], each.get("example"))
            for each in parameters
            if each.get("required")
        }
        for each in parameters:
            schema = str(each["schema"])
            if "string" in schema and "enum" not in schema:
                values = required | {each["name"]: "NAME"}
                query = {name: value for name, value in values.items() if f"{{{name}}}" not in path}
                target = f"{path.format(**values).removeprefix('/api/v3/')}?{urlencode(query)}"
                yield spec["operationId"], each["name"], target


@pytest.fixture
async def gateway(tmp_path, monkeypatch):
    monkeypatch.setattr("smartgw.features.webhooks.feature.WebhooksFeature.apply", lambda *_: None)
    listen = {name: [f"127.0.0.1:{free_port()}"] for name in ("http", "https")}
    async with in_process_gateway(
        {
            "acme.directories": ["local"],
            "domains.probe": False,
            "rate_limits.service_requests": 10**6,
        },
        listen=listen | {"internal": f"127.0.0.1:{free_port()}"},
        identity={"seed_file": str(seed_file(tmp_path / "cluster.seed", "east"))},
        encryption={"key_file": str(seed_file(tmp_path / "encryption.seed", "customers"))},
    ) as gateway:
        served = gateway.core.data_plane.local.listeners.certificates
        await until(lambda: served.has_valid(f"any.{BASE_DOMAIN}"))
        numbers, settings = (OWN.number, RIVAL.number), gateway.core.settings
        certificates = certificate_entries(numbers, load_encryptor(settings))
        await store_entries(settings, f"{settings.state.bucket}-certs", certificates)
        await add_customers(gateway, numbers)
        connect_hosts(gateway, numbers)
        tenant, app = RIVAL.tenant, RIVAL.app
        for line, body in (
            (f"PUT secrets/staff?tenant={tenant}", {"value": "x"}),
            (f"PUT policies/staff?tenant={tenant}", {"plugins": [{"compress": {}}]}),
            (f"PUT budget-groups/staff?tenant={tenant}", {"day": 1}),
            (f"PUT gateways/{app}", {"tenants": [tenant]}),
            ("POST webhooks", {"url": f"https://{app}.invalid/", "tenant": tenant}),
            ("POST tokens", {"name": app, "tenant": tenant}),
            ("POST changes", {"apps": {f"{app}-2": {"tenant": tenant}}, "rollout": "canary"}),
        ):
            await gateway.ok(line, body)
        await wait_for(gateway, "hosts")
        await gateway.ok(f"PATCH apps/{app}", {"state": "suspended"})
        assert (await gateway.request("GET /", host=RIVAL.domain)).status == 503
        for name in ("outages", "requests", "usage"):
            await wait_for(gateway, name)
        yield gateway


async def wait_for(gateway, name):
    async with asyncio.timeout(WAIT_TIMEOUT):
        while RIVAL.app not in str(await gateway.ok(f"GET {name}")):  # noqa: ASYNC110
            await asyncio.sleep(0.1)


async def test_another_tenants_names_get_the_answers_of_unused_names(gateway):
    body = {"name": "own", "tenant": OWN.tenant, "permissions": ["read", "write", "gateways"]}
    own_token = (await gateway.ok("POST tokens", body))["token"]

    async def answer(target, name, token):
        response = await gateway.call(f"GET {target.replace('NAME', name)}", token=token)
        assert response.status in (200, 400, 403, 404), (target, response.body)
        return response.status, VOLATILE.sub("", str(response.body).replace(name, "NAME"))

    ids = {}
    for parameter, name, field in (
        ("webhook_id", "webhooks", "id"),
        ("rollout_id", "rollouts", "id"),
        ("request_id", "changes", "request_id"),
    ):
        listed = (await gateway.ok(f"GET {name}"))[name]
        used = next(item[field] for item in listed if str(RIVAL.number) in str(item))
        ids[parameter] = [(used, used[:-1] + ("1" if used.endswith("0") else "0"))]
    names = list(zip(names_of(RIVAL), names_of(NOBODY), strict=True))
    walked, with_data = set(), set()
    for operation, parameter, target in reads(await asyncio.to_thread(openapi, undocumented=True)):
        walked.add(operation)
        for rival, unused in ids.get(parameter, names):
            before = await answer(target, unused, own_token)
            seen = await answer(target, rival, own_token)
            if seen != before:  # the tenant's own figures may have changed in between
                assert seen == await answer(target, unused, own_token), (
                    operation,
                    parameter,
                    rival,
                )
            assert str(RIVAL.number) not in seen[1], (operation, parameter, rival)
            if operation in with_data or seen[0] == 400:
                continue
            if await answer(target, rival, "") != await answer(target, unused, ""):
                with_data.add(operation)
    assert walked - with_data <= EMPTY_FOR_THE_OPERATOR
