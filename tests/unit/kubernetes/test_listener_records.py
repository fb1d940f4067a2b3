"""What the controller does when the gateway refuses a certificate."""

from dataclasses import replace
from typing import Any, cast
from unittest.mock import Mock

from smartgw.kubernetes.listener_records import ListenerRecords
from smartgw.kubernetes.model import Certificate, Source, TranslationSettings


class Api:
    """Accepts the chain `broken` only with `force`."""

    def __init__(self) -> None:
        self.chains: dict[str, str] = {}

    async def request(self, method: str, target: str, body: Any = None, **_: object) -> Mock:
        path, _separator, query = target.partition("?")
        if method == "DELETE":
            del self.chains[path]
            return Mock(status=204)
        if body["certificate"] == "broken" and query != "force=true":
            return Mock(status=409, error="to upload it anyway, set force")
        self.chains[path] = body["certificate"]
        return Mock(status=200, body=body)


async def test_a_refused_certificate_leaves_the_working_one_until_it_is_forced() -> None:
    api = Api()
    records = ListenerRecords(cast(Any, api), holder="east")
    working = Certificate(Source("Ingress", "web", "shop"), None, ("a.test",), "working", "key")
    assert not await records.write_certificates([working], TranslationSettings())

    broken = replace(working, hostnames=("a.test", "b.test"), chain="broken")
    (failure,) = await records.write_certificates([broken], TranslationSettings())
    assert "smartgw.io/force=true" in failure.message
    assert [*api.chains.values()] == ["working"]

    forced = replace(broken, force=True)
    assert not await records.write_certificates([forced], TranslationSettings())
    assert [*api.chains.values()] == ["broken"]
