"""NATS follows the membership on real servers, under writes, without losing any of them."""

import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from smartgw.features.installation.nats_health import NatsHealth
from smartgw.state.buckets import BucketKind
from tests.support.nats_machines import NatsInstallation, NatsMachine


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[NatsInstallation]:
    installation = NatsInstallation(tmp_path)
    yield installation
    await installation.close()


@pytest.fixture
async def first(site: NatsInstallation) -> NatsMachine:
    return await site.join("a")


async def test_grows_to_three_machines_and_shrinks_to_the_last(
    site: NatsInstallation, first: NatsMachine
) -> None:
    await site.check(first, replicas=1)
    certificates = {f"cert.{number}": os.urandom(60_000) for number in range(20)}
    await first.bucket(BucketKind.CERTS).create(1)
    for key, value in certificates.items():
        await first.bucket(BucketKind.CERTS).put(key, value)
    await first.bucket(BucketKind.LEASES).create(1)
    await first.bucket(BucketKind.LEASES).put("dns", b"a")

    second = await site.join("b")
    await site.check(second, replicas=2)
    await second.bucket(BucketKind.USAGE).create(1)  # as a gateway does on first use
    third = await site.join("c")
    await site.check(third, replicas=3)
    assert [(await third.bucket(kind).info()).replicas for kind in BucketKind] == [3] * 4

    site.change("a", state="leaving")
    await site.settle()
    await first.kill()
    await site.check(third, replicas=2)
    site.change("b", state="leaving")
    await site.settle()
    await site.check(third, replicas=1)
    await site.wait_until(lambda: second.health.excluded)
    assert third.health == NatsHealth()
    for key, value in certificates.items():
        entry = await third.bucket(BucketKind.CERTS).get(key)
        assert entry is not None
        assert entry.value == value
