"""Registers many apps at once and observes when a gateway applies changes to them."""

from collections.abc import Iterator

from smartgw.features.apps.records import App
from smartgw.state import jetstream
from smartgw.state.kinds import encode, key_of
from tests.support.gateways.gateway import Cluster, Gateway, wait_until
from tests.support.state.jetstream_api import count_messages
from tests.support.state.state_stores import BUCKET

_CHUNK = 2_000


def fill(cluster: Cluster, records: Iterator[App]) -> None:
    """Write records to the bucket, no faster than NATS can store them."""
    written = count_messages(cluster.nats)
    for record in records:
        cluster.publisher.publish(jetstream.subject(BUCKET, key_of(record)), encode(record))
        written += 1
        if written % _CHUNK == 0:
            wait_until(lambda written=written: count_messages(cluster.nats) >= written)  # type: ignore[misc]
    wait_until(
        lambda: count_messages(cluster.nats) >= written, description="all of it in the bucket"
    )


def wait_until_suspended(gateway: Gateway, hostname: str) -> None:
    """Wait until the gateway rejects requests because the app is suspended."""
    request = f"GET / HTTP/1.1\r\nHost: {hostname}\r\nAccept: application/json\r\n\r\n".encode()

    def is_suspended() -> bool:
        with gateway.downstream() as client:
            client.send(request)
            return b"app_suspended" in client.read_response().body

    wait_until(is_suspended)
