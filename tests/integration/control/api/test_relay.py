"""Queries between two gateways, over an in-memory stand-in for NATS."""

import asyncio
import secrets
from pathlib import Path

import pytest

from smartgw.client.client import ApiClient, ApiEndpoint
from smartgw.control.api.application import Api
from smartgw.control.health.heartbeat import GatewayReport
from smartgw.control.health.queries import GatewayQueries, GatewayQuery
from smartgw.control.health.report_table import Presence
from tests.support.api.fakes import FakeGateway, FakeHost, make_fake_api
from tests.support.api.server import serving
from tests.support.gateways.gateway import identity_of

MAX_PAYLOAD = 64 << 10


def connect(
    west: Api, *, signer: str = "east", bucket: str = "smartgw"
) -> tuple[GatewayQueries, list[int]]:
    """Return the query client of east/g1, connected to west/w1, and the sizes of all messages."""
    sizes: list[int] = []
    endpoints: dict[str, GatewayQueries] = {}

    def publish(subject: str, payload: bytes) -> bool:
        sizes.append(len(payload))
        endpoints["west" if ".east." in subject else "east"].receive(subject, payload)
        return True

    for cluster, gateway, key, state in (
        ("east", "g1", signer, bucket),
        ("west", "w1", "west", "smartgw"),
    ):
        endpoints[cluster] = GatewayQueries(
            cluster=cluster,
            gateway=gateway,
            bucket=state,
            identity=identity_of(key),
            publish=publish,
            keys_of=lambda name: [identity_of(name).public_key],
        )
    endpoints["west"].start(west.relay.answer)
    return endpoints["east"], sizes


@pytest.mark.extended
async def test_thousands_of_hosts_arrive_in_bounded_messages(tmp_path: Path) -> None:
    # Random text does not compress, so that a full page does not fit into a message.
    hosts = [FakeHost(f"h{n:04d}", detail=secrets.token_hex(700)) for n in range(2000)]
    gateway = FakeGateway()
    gateway.heartbeat.queries, sizes = connect(make_fake_api(FakeGateway(all_hosts=hosts))[0])
    changes = {"cluster": "west", "gateway": "w1", "answers_queries": True}
    report: GatewayReport = gateway.heartbeat.gateways()[0][0].model_copy(update=changes)
    gateway.heartbeat.others = [Presence(report, 1.0, silent=False)]
    api, credentials = make_fake_api(gateway)
    async with serving(api.internal("localhost")) as address:
        credentials.operator.write([tmp_path], address)
        endpoint = ApiEndpoint(address, timeout=60)
        pages = await asyncio.to_thread(
            list, ApiClient(endpoint).pages("/api/v3/hosts", {"gateway": "west/w1"})
        )
    assert [host["host_id"] for page in pages for host in page["hosts"]] == [
        host.host_id for host in hosts
    ]
    assert max(sizes) < MAX_PAYLOAD


@pytest.mark.parametrize(
    ("sender", "operation", "statuses"),
    [
        ({}, "status", [200]),
        ({}, "put_app", [503]),
        ({"signer": "unlisted"}, "status", []),
        ({"bucket": "another"}, "status", []),
    ],
)
async def test_only_signed_reads_of_the_same_installation_are_answered(
    sender: dict[str, str], operation: str, statuses: list[int]
) -> None:
    queries, _ = connect(make_fake_api(FakeGateway())[0], **sender)
    answers = await queries.send(
        GatewayQuery(operation=operation), ["west/w1"], 30 if statuses else 0.1
    )
    assert [answer.status for answer in answers.values()] == statuses
