"""What the API stores when it enrolls and revokes hosts."""

from aiohttp import ClientSession

from smartgw.features.hosts.records import enrollment_key, token_key
from smartgw.features.hosts.tokens import EnrollmentToken, digest_of
from smartgw_hosts.protocol.enrollment import Enrollment
from tests.support.api import issuer
from tests.support.api.fakes import FakeGateway, make_fake_api
from tests.support.api.server import serving
from tests.support.api.stores import MemoryStore
from tests.support.gateways.gateway import identity_of

FIRST, SECOND = identity_of("h1").public_key, identity_of("h2").public_key


async def test_enrolling_and_revoking() -> None:
    store = MemoryStore()
    api, credentials = make_fake_api(FakeGateway(store=store), issuer.auth())
    token = EnrollmentToken("join-1", digest_of("secret"), ("shop",), 2, 2e9, cluster="east")
    await store.write(token.enroll("h1", FIRST).enroll("h2", SECOND))
    headers = {"Authorization": f"Bearer {issuer.token('service')}"}
    credentials.start()
    async with (
        serving(api.public(control=True)) as address,
        ClientSession(f"http://{address}/api/v3/", headers=headers, raise_for_status=True) as http,
    ):
        body = {"key": FIRST.text, "apps": ["shop"], "expires": "2033-05-18T03:33:20Z"}
        await http.put("enrollments/west/h3", json=body)
        stored = store.state.get(enrollment_key("west", "h3"), Enrollment)
        assert stored is not None
        assert (stored.key, stored.apps, stored.expires) == (FIRST, ("shop",), 2e9)

        await http.delete("join-tokens/join-1/hosts/h1")
        left = store.state.get(token_key("join-1"), EnrollmentToken)
        assert left is not None
        assert (left.hosts, left.revoked) == ((("h2", SECOND),), (FIRST.key_id,))

        await http.delete("join-tokens/join-1")
        assert store.state.record(token_key("join-1")) is None
    await credentials.stop()
