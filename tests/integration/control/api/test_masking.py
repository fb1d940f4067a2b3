"""Password hashes in the API's responses."""

import json
import re

import pytest
import pytest_asyncio

from smartgw.proxy.plugins.scrypt import hash_password
from tests.support.in_process.gateway import BASE_DOMAIN, in_process_gateway

pytestmark = pytest.mark.asyncio(loop_scope="module")

ANNA = hash_password(b"correct horse", b"a" * 16)
BO = "$2b$04$abcdefghijklmnopqrstuu5s2v8.iXieOjg/.AySBTTZIIVFJeBui"
NEW = hash_password(b"battery staple", b"b" * 16)
HASH = re.compile(r"\$scrypt\$ln=14,r=8,p=1\$\w|\$2b\$")


def document(anna=ANNA):
    plugins = [{"basic_auth": {"users": {"anna": anna, "bo": BO}}}]
    return {
        "apps": {"wiki": {}, "shop": {"policy": "staff"}},
        "rules": {"wiki": {"routes": [{"name": "all", "plugins": plugins}]}},
        "policies": {"staff": {"plugins": plugins}},
        "plugins": plugins,
    }


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway(tmp_path_factory):
    audit = tmp_path_factory.mktemp("audit") / "log"
    async with in_process_gateway({}, log={"access": "off", "audit": str(audit)}) as running:
        await running.ok("POST changes", document())
        yield running
    assert "change.apply" in audit.read_text()
    assert not HASH.search(audit.read_text())


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def read(gateway):
    token = (await gateway.ok("POST tokens", {"name": "ci", "permissions": ["read"]}))["token"]

    async def call(line, body=None):
        response = await gateway.call(line, body, token=token)
        assert response.status == 200, response.body
        assert not HASH.search(json.dumps(response.body))
        return response.body

    return call


@pytest.mark.parametrize(
    "path",
    ["policies", "policies/staff", "plugins", "apps/wiki/rules", "apps/wiki/rules/formatted"],
)
async def test_only_a_writer_sees_the_hashes_in_a_document(gateway, read, path):
    assert "hidden:" in str(await read(f"GET {path}"))
    assert ANNA in str(await gateway.ok(f"GET {path}"))


async def test_a_diff_shows_exactly_the_changed_passwords(read):
    assert not (await read("POST changes", {**document(), "dry_run": True}))["changed"]
    changed = (await read("POST changes", {**document(NEW), "dry_run": True}))["changed"]
    (policy,) = (item for item in changed if item["record"] == "policies/staff")
    old, new = (policy[side]["plugins"][0]["basic_auth"]["users"] for side in ("before", "after"))
    assert old["anna"] != new["anna"]
    assert old["bo"] == new["bo"]


async def test_a_placeholder_is_never_stored(gateway, read):
    masked = {"plugins": (await read("GET policies/staff"))["plugins"]}
    for line, body in (
        ("PUT policies/staff", masked),
        ("PUT apps/wiki/rules", masked),
        ("PUT plugins", masked),
        ("POST changes", {"policies": {"staff": masked}}),
    ):
        response = await gateway.call(line, body)
        assert response.status == 400
        assert "is the placeholder" in str(response.body)


async def test_history_rollouts_and_diagnostics_have_no_hashes(gateway, read):
    generation = (await gateway.ok("POST changes", {**document(NEW), "force": True}))["generation"]
    assert "hidden:" in str(
        await read("POST rollbacks", {"generation": generation, "dry_run": True})
    )
    staged = {"policies": document()["policies"], "force": True, "rollout": {"strategy": "canary"}}
    rollout = (await gateway.ok("POST changes", staged))["rollout"]["id"]
    assert "hidden:" in str(await read(f"GET rollouts/{rollout}?diff=true"))
    for change in (await read("GET changes"))["changes"]:
        details = await gateway.ok(f"GET changes/{change['request_id']}")
        assert not HASH.search(json.dumps(details))
    for path in ("apps", "status", "apps/wiki/routes", f"explain?host=wiki.{BASE_DOMAIN}"):
        await read(f"GET {path}")
