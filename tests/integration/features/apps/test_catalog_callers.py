"""A catalog requires API keys, however it was created."""

import asyncio

from smartgw.cli.main import main
from tests.support.in_process.gateway import BASE_DOMAIN, InProcessGateway, in_process_gateway

CATALOG = {"protocol": "llm", "catalog": {"models": {"m": [{"id": "a", "app": "gpu"}]}}}
ISSUER = {"issuer": "https://id.example", "role": "invoker"}


async def write(gateway: InProcessGateway, way: str, app: str, **fields: object) -> list[object]:
    """Store the catalog, and return its callers."""
    if way == "file":
        await gateway.ok("POST changes", {"apps": {app: CATALOG | fields}})
    else:
        await gateway.ok(f"{way} apps/{app}", CATALOG | fields)
    return (await gateway.ok(f"GET apps/{app}"))["callers"]


async def status(gateway: InProcessGateway, app: str, key: str = "") -> int:
    response = await gateway.request("GET /v1/models", host=f"{app}.{BASE_DOMAIN}", token=key)
    return response.status


async def test_a_catalog_requires_keys_unless_it_names_its_callers() -> None:
    async with in_process_gateway({}) as gateway:
        for way in ("PUT", "file"):
            app = f"new-{way.lower()}"
            for _ in range(2):
                assert await write(gateway, way, app) == ["keys"]
                assert await status(gateway, app) == 401
        key = (await gateway.ok("POST keys", {"apps": ["new-put"]}))["key"]
        assert await status(gateway, "new-put", key) == 200

        for way in ("PUT", "PATCH", "file"):
            app = f"plain-{way.lower()}"
            await gateway.ok(f"PUT apps/{app}", {})
            assert await write(gateway, way, app) == ["keys"]
            assert await write(gateway, way, app, callers=["anyone"]) == ["anyone"]
            assert await status(gateway, app) == 200
            assert await write(gateway, way, app) == ["anyone" if way == "PATCH" else "keys"]
            assert await status(gateway, app) == (200 if way == "PATCH" else 401)

            await gateway.ok(f"PUT apps/closed-{app}", {"callers": [ISSUER]})
            assert await write(gateway, way, f"closed-{app}") == [ISSUER]
        assert await write(gateway, "PATCH", "plain-patch", callers=None) == ["keys"]

        await gateway.ok("PUT apps/chat", {"protocol": "llm"})
        endpoint = ["--endpoint", gateway.core.settings.listen.internal]
        endpoint += ["--token", gateway.core.credentials.operator._token]
        for app in ("chat", "by-command"):
            command = ["models", "create", app, "m", "a=gpu", *endpoint]
            assert await asyncio.to_thread(main, command) == 0
            await gateway.core.settle()
            assert await status(gateway, app) == 401
