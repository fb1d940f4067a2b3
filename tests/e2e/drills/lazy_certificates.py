"""Runs a gateway with 100,000 mostly unused certificates in the shared state.

`python -m tests.e2e.drills.lazy_certificates [--certificates 100000] [--apps 1000]` starts a
gateway before and after the certificates are written. The first names belong to apps. The drill
exits with 1 if startup takes over 1.1x the CPU time, a certificate uses more than 3 KiB of memory,
or the first handshake for a name takes over 5 ms of extra CPU time.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from smartgw.base.encryption import Encryptor
from smartgw.features.apps.records import register
from smartgw.features.certificates.data.records import CertificateRecord, certificate_key
from smartgw.state import jetstream
from smartgw.state.buckets import BucketKind
from smartgw_certs.identifier import identifier
from smartgw_hosts import keyfile
from tests.e2e.drills.many_apps import fill
from tests.support.gateway import Cluster, Config, Gateway, seed_file, wait_until
from tests.support.jetstream_api import jetstream_request
from tests.support.resources import cpu, pinned_gateway, raise_file_limit
from tests.support.servers import Nats, free_port
from tests.support.state_stores import BUCKET
from tests.support.tls import TlsDownstream, client_context, shared_ca, write_certificate

MAX_STARTUP_RATIO, MAX_KIB_PER_CERTIFICATE, MAX_EXTRA_HANDSHAKE_MS = 1.1, 3.0, 5.0
STARTS, REQUESTED_NAMES = 3, 200
SETTLED = 5.0
CERTIFICATES = f"{BUCKET}-certs"
_CHUNK = 2_000


def name_of(number: int) -> str:
    """The hostname of an app, and of its certificate."""
    return f"www.customer-{number}.test"


def records(count: int, encryptor: Encryptor) -> Iterator[tuple[str, bytes]]:
    """Yield stored certificate records. The unused ones share a single chain and key."""
    now = int(time.time())
    for number in range(count):
        name = name_of(number)
        if number <= REQUESTED_NAMES:
            chain, key = shared_ca().sign([name], now)
            # Match the length of a chain that includes the issuer's certificate.
            chain += 2 * shared_ca().root
        record = CertificateRecord(
            (name,),
            chain.decode(),
            encryptor.seal(certificate_key(name), key),
            identifier(chain),
            now - 3_600,
            now + 90 * 86_400,
            "local",
        )
        yield certificate_key(name), record.encode()


def fill_certificates(cluster: Cluster, count: int, encryptor: Encryptor) -> int:
    """Write the certificates to their bucket and return the size of one record."""
    size = 0
    jetstream_request(
        cluster.nats, *jetstream.create_bucket_request(CERTIFICATES, 1, BucketKind.CERTS)
    )

    def stored_count() -> int:
        found = jetstream_request(cluster.nats, jetstream.bucket_info_subject(CERTIFICATES))
        return int(found["state"]["messages"])

    for number, (key, value) in enumerate(records(count, encryptor), 1):
        cluster.publisher.publish(jetstream.subject(CERTIFICATES, key), value)
        size = len(value)
        if number % _CHUNK == 0 or number == count:
            wait_until(lambda number=number: stored_count() >= number)  # type: ignore[misc]
    return size


def wait_until_settled(gateway: Gateway, apps: int) -> None:
    """Wait until the gateway has finished processing certificates."""

    def valid() -> int:
        found = json.loads(gateway.internal("/api/v3/status")[1])["certificates"]
        return int(found["states"]["valid"])

    wait_until(lambda: valid() >= apps, 900.0, "the certificates of all apps")
    while True:
        before = cpu(gateway)
        time.sleep(SETTLED)
        if cpu(gateway) - before < SETTLED / 20:
            return


def first_handshake_overhead(gateway: Gateway, port: int) -> float:
    """Return the extra CPU milliseconds of a name's first handshake over its second."""
    context = client_context("http/1.1")

    def work(numbers: range) -> float:
        before = cpu(gateway)
        for number in numbers:
            with TlsDownstream(("127.0.0.1", port), name_of(number), context=context):
                pass
        return (cpu(gateway) - before) * 1_000 / len(numbers)

    work(range(1))
    names = range(1, REQUESTED_NAMES + 1)
    return work(names) - work(names)


def drill(count: int, apps: int, folder: Path) -> tuple[str, bool]:
    """Return a summary and whether the result is within the limits."""
    cluster = Cluster(nats=Nats(jetstream=True).start())
    seed, port = seed_file(folder / "vault.seed", "vault"), free_port()

    def start(kind: str, certs: Config, number: int) -> tuple[Gateway, float]:
        """Start a gateway and return it with the CPU seconds that startup took."""
        settings = {
            "listen": {"https": [f"127.0.0.1:{port}"]},
            "certs": {"files": [write_certificate(folder)]},
            "acme": {"directories": ["local"], **certs},
            "encryption": {"key_file": str(seed)},
            "state": {"bucket": BUCKET, "dir": str(folder / kind)},
        }
        began = time.monotonic()
        with pinned_gateway(cluster, settings) as gateway:
            elapsed, work = time.monotonic() - began, cpu(gateway)
        print(
            f"{kind}, start {number}: ready after {elapsed:.2f} s, {work:.2f} s of CPU", flush=True
        )
        return gateway, work

    try:
        jetstream_request(cluster.nats, *jetstream.create_bucket_request(BUCKET, 1))
        fill(cluster, (register(app_id=f"a{n}", hostnames=[name_of(n)]) for n in range(apps)))
        ready: dict[str, list[float]] = {"without": [], "with": []}
        for number in range(STARTS + 1):
            gateway, work = start("without", {"domains": False}, number)
            ready["without"].append(work)
            time.sleep(SETTLED)
            before = gateway.rss()
            gateway.stop()
        size = fill_certificates(cluster, count, Encryptor([keyfile.load(seed)]))
        print(f"{count} certificates of {size} bytes are in the state", flush=True)
        for number in range(STARTS + 1):
            gateway, work = start("with", {}, number)
            ready["with"].append(work)
            if number in (0, STARTS):
                wait_until_settled(gateway, apps)
            if number < STARTS:
                gateway.stop()
        kib = (gateway.rss() - before) / 1_024 / count
        extra_ms = first_handshake_overhead(gateway, port)
        # Skip the first start, which reads everything from NATS.
        with_certificates, without_certificates = (
            statistics.median(ready[kind][1:]) for kind in ("with", "without")
        )
        figure = (
            f"{count} certificates: ready after {with_certificates / without_certificates:.2f}x "
            "the work without them, "
            f"{kib:.2f} KiB each, the first handshake of a name {extra_ms:.1f} ms more"
        )
        good = (
            with_certificates / without_certificates <= MAX_STARTUP_RATIO
            and kib <= MAX_KIB_PER_CERTIFICATE
            and extra_ms <= MAX_EXTRA_HANDSHAKE_MS
        )
        return figure, good
    finally:
        cluster.stop()
        cluster.nats.stop()


def main(argv: Sequence[str]) -> int:
    """Run the drill and return 0 if it passes."""
    parser = argparse.ArgumentParser("sleeping", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--certificates", type=int, default=100_000)
    parser.add_argument("--apps", type=int, default=1_000)
    args = parser.parse_args(argv)
    raise_file_limit()
    with tempfile.TemporaryDirectory(prefix="smartgw-sleeping-") as folder:
        figure, good = drill(args.certificates, args.apps, Path(folder))
    print(figure)
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
