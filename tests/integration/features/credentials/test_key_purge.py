"""The records of API keys that were revoked long ago."""

import time

from smartgw.features.credentials.keys.api import REVOKED_RETENTION_SECONDS
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.state.interface import BY_GATEWAY
from smartgw.state.kinds import key_of
from tests.support.in_process.gateway import in_process_gateway


async def test_a_new_key_deletes_only_the_keys_whose_retention_has_ended():
    now = int(time.time())
    revocations = (None, now - 60, now - int(REVOKED_RETENTION_SECONDS) - 60)
    keys = [
        ApiKey(f"k{number:011}", f"{number:064}", ("shop",), revoked=revoked)
        for number, revoked in enumerate(revocations)
    ]
    async with in_process_gateway({}) as gateway:
        store = gateway.core.store
        await gateway.ok("PUT apps/shop", {})
        for key in keys:
            await store.write(key, intent=BY_GATEWAY)

        await gateway.ok("POST keys", {"apps": ["shop"]})

        assert [key_of(key) in store.state.records for key in keys] == [True, True, False]
