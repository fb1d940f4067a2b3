"""Checks that six gateways order each certificate once, even when killed or frozen.

`python -m tests.e2e.drills.certificate_holders [--names 50] [--again 20]` runs three clusters of
two gateways with Pebble as the CA. First, all names become due at once. Then some are renewed while
the gateway holding an order is killed or frozen at each step. The drill watches NATS to record the
author of every write and whether it was stored.
"""

import argparse
import asyncio
import json
import signal
import ssl
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from enum import StrEnum
from pathlib import Path

import nats
from nats.aio.msg import Msg

from smartgw.features.certificates.data.records import CertificateRecord
from smartgw_certs.admission import LEASE_TTL_SECONDS
from tests.support.certs.pebble import Pebble
from tests.support.gateway import Cluster, Config, Gateway, seed_file, wait_until
from tests.support.servers import Nats, free_port
from tests.support.tls import TlsDownstream

ORDER_TIMEOUT = 5 * LEASE_TTL_SECONDS
"""Seconds allowed for the last gateway to finish 20 orders, starting a minute after the others were
stopped.
"""
ROUNDS = 6
MAX_DELIVERY_SKEW = 2.0
"""Maximum difference in delivery time between two observed writes, in seconds."""


class Step(StrEnum):
    """The progress of an order, according to its holder's last write."""

    BEGUN = "begun"
    LOCAL_PREFLIGHT = "local preflight"
    OTHERS_LOOK = "others look"
    PROVING = "proving"
    SIGNED = "signed, not stored"


class Order:
    """An order as observed on NATS. `step` is None once the order has finished."""

    def __init__(self) -> None:
        self.record: CertificateRecord | None = None
        self.step: Step | None = None
        self.at = 0.0

    def record_write(self, author: str, record: CertificateRecord, now: float) -> bool:
        """Record a stored write. Return False if its author no longer held the order."""
        before, self.record = self.record, record
        held = before.holder if before is not None else ""
        lost = now - self.at > LEASE_TTL_SECONDS - MAX_DELIVERY_SKEW
        is_allowed = held in ("", author) or (record.holder == author and lost)
        self.at = now
        if not record.holder:
            self.step = None
        elif held != author or not record.answers:
            self.step = Step.BEGUN
        elif record.looking:
            self.step = Step.OTHERS_LOOK
        elif before is not None and record.answers != before.answers:
            self.step = Step.PROVING if before.answers else Step.LOCAL_PREFLIGHT
        return is_allowed


class Ledger:
    """Tracks all orders by reading NATS in a thread.

    `planned` maps a step to the signal to send to the next holder that reaches it.
    """

    def __init__(self, server: Nats, gateways: Iterable[Gateway]) -> None:
        self.orders: dict[str, Order] = {}
        self.gateways = {_id(gateway): gateway for gateway in gateways}
        self.planned: dict[Step, signal.Signals] = {}
        self.stopped: dict[str, signal.Signals] = {}
        self.caught: dict[str, tuple[str, signal.Signals, Step]] = {}
        self.refused: Counter[str] = Counter()
        self.invalid_writes: list[str] = []
        self._pending_writes: dict[str, tuple[str, CertificateRecord]] = {}
        self._url = server.url
        self._stopping = threading.Event()
        self._lock = threading.RLock()
        self._subscribed = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._follow()))
        self._thread.start()
        self._subscribed.wait()

    def close(self) -> None:
        """Stop reading."""
        self._stopping.set()
        self._thread.join()

    async def _follow(self) -> None:
        client = await nats.connect(self._url)
        # Within one subscription, a write always arrives before its reply.
        await client.subscribe(">", cb=self._on_message)
        await client.flush()
        self._subscribed.set()
        while not self._stopping.is_set():  # noqa: ASYNC110 - another thread sets it
            await asyncio.sleep(0.05)
        await client.close()

    async def _on_message(self, message: Msg) -> None:
        key = message.subject.removeprefix("$KV.smartgw-certs.")
        if key.startswith("certificates.") and message.data:
            written = CertificateRecord.decode(key, message.data)
            self._pending_writes[message.reply] = message.reply.split(".")[3], written
        if message.subject not in self._pending_writes:
            return
        author, record = self._pending_writes.pop(message.subject)
        name = record.names[0]
        if "error" in json.loads(message.data):
            self.refused[f"{author} {name}"] += 1
            return
        with self._lock:
            order = self.orders.setdefault(name, Order())
            if not order.record_write(author, record, time.monotonic()):
                self.invalid_writes.append(f"{name} by {author}")
            if order.step is not None:
                self.reached(name, order.step)

    def reached(self, name: str, step: Step) -> None:
        """Stop the order's holder if a stop is planned for this step."""
        with self._lock:
            order = self.orders[name]
            holder = "" if order.record is None else order.record.holder
            if not holder or holder in self.stopped:
                return
            order.step = step
            if (stop_signal := self.planned.pop(step, None)) is not None:
                self.gateways[holder].signal(stop_signal)
                self.stopped[holder] = stop_signal

    def record_interrupted(self) -> None:
        """Record the current step of each order held by a stopped gateway."""
        with self._lock:
            for name, order in self.orders.items():
                if order.step and order.record and order.record.holder in self.stopped:
                    holder = order.record.holder
                    self.caught[name] = holder, self.stopped[holder], order.step


class Site:
    """The six gateways, plus a seventh that serves DNS and plain HTTP for all of them.

    The seventh orders no app certificates and is never stopped, so the CA can always reach it.
    """

    def __init__(self, folder: Path) -> None:
        self.nats = Nats(jetstream=True).start()
        self.clusters = [Cluster(name, self.nats, enrolled=1) for name in ("one", "two", "three")]
        dns, self.web = free_port(), free_port()
        self.pebble = Pebble(dns_port=dns, PEBBLE_AUTHZREUSE="0")
        self.pebble.set_http01_port(self.web)
        self.pebble.start()
        self.ports: dict[str, int] = {}
        acme = {
            "directories": [self.pebble.directory],
            "ca_file": str(self.pebble.ca_file),
            "http_port": self.web,
        }
        common: Config = {
            "domains": {"private_networks": ["127.0.0.0/8"]},
            "encryption": {"key_file": str(seed_file(folder / "vault.seed", "vault"))},
        }

        def gateway(cluster: Cluster, changes: Config, **listen: object) -> Gateway:
            port = free_port()
            https = {"https": [f"127.0.0.1:{port}"], **listen}
            instance = Gateway(cluster, {**common, "acme": acme, "listen": https, **changes})
            self.ports[_id(instance)] = port
            return instance

        front: Config = {
            "acme": {**acme, "custom_domains": False},
            "dns": {"listen": [f"127.0.0.1:{dns}"], "response_rate_limit": 0},
        }
        self.front = gateway(self.clusters[0], front, http=[f"127.0.0.1:{self.web}"])
        self.clusters[0].start(self.front)
        for path, body in (
            ("dns/app-wildcards", {"addresses": ["127.0.0.1"]}),
            ("dns/zones/example.com", {"nameservers": ["ns.example.com."]}),
            ("dns/zones/example.com/rrsets/*.example.com/A", {"ttl": 60, "rdata": ["127.0.0.1"]}),
        ):
            self.call("PUT", path, body)
        wait_until(lambda: self.front.internal("/api/v3/certificates")[1].count(b'"valid"') >= 2)
        self.gateways = [gateway(cluster, {}) for cluster in self.clusters for _ in range(2)]
        for instance in self.gateways:
            instance.cluster.start(instance)

    def call(self, method: str, path: str, body: object = None) -> None:
        """Make a change through the front gateway's API."""
        status, answer = self.front.internal(f"/api/v3/{path}", method, body)
        assert status < 300, answer

    def served_certificates(self, names: Iterable[str]) -> dict[str, set[bytes | None]]:
        """The certificates that the gateways serve for each name."""
        context = ssl.create_default_context(cadata=self.pebble.root().decode())

        def fetch_certificate(port: int, name: str) -> bytes | None:
            with TlsDownstream(("127.0.0.1", port), name, context=context) as client:
                return client.socket.getpeercert(binary_form=True)

        return {
            name: {fetch_certificate(port, name) for port in self.ports.values()} for name in names
        }

    def stop(self) -> None:
        """Stop all servers."""
        for cluster in self.clusters:
            cluster.stop()
        self.pebble.stop()
        self.nats.stop()


def order_all_at_once(site: Site, ledger: Ledger, names: Sequence[str]) -> bool:
    """Make all names due at the same time."""
    start, before = time.monotonic(), site.pebble.orders()
    site.call("PUT", "apps/many", {"hostnames": names})
    _wait(ledger, names, ORDER_TIMEOUT)
    ordered, shown = site.pebble.orders() - before, site.served_certificates(names)
    duplicates = sum(len(certificates) != 1 for certificates in shown.values())
    holders = {name.split()[0] for name in ledger.refused}
    print(
        f"{len(names)} names due at once at {len(site.gateways)} gateways: {ordered} orders within "
        f"{time.monotonic() - start:.0f} s, {duplicates} names with two certificates "
        f"({ledger.refused.total()} writes refused at {len(holders)} gateways)"
    )
    return ordered == len(names) and not duplicates


def interrupt_holders(
    site: Site, ledger: Ledger, names: Sequence[str], round_number: int
) -> set[tuple[str, Step]]:
    """Stop a holder at each step and return the steps from which other gateways took over."""
    before = site.served_certificates(names)
    stop_signals = (signal.SIGKILL, signal.SIGSTOP)
    ledger.stopped.clear()
    ledger.caught.clear()
    ledger.planned = {step: stop_signals[(round_number + at) % 2] for at, step in enumerate(Step)}
    seen = set(site.pebble.issued())
    for name in names:
        site.call("POST", f"certificates/{name}/renew")
    until = time.monotonic() + LEASE_TTL_SECONDS / 2
    while Step.SIGNED in ledger.planned and time.monotonic() < until:
        for serial in [item for item in site.pebble.issued() if item not in seen]:
            seen.add(serial)
            ledger.reached(site.pebble.hostname_for_serial(serial), Step.SIGNED)
        time.sleep(0.01)
    ledger.planned.clear()
    time.sleep(1.0)  # let their last writes be stored or rejected
    ledger.record_interrupted()
    start = time.monotonic()
    _wait(ledger, names, ORDER_TIMEOUT)
    elapsed = time.monotonic() - start
    ledger.refused.clear()
    frozen = [item for item, stop_signal in ledger.stopped.items() if stop_signal is signal.SIGSTOP]
    late = {
        f"{holder} {name}" for name, (holder, _, _) in ledger.caught.items() if holder in frozen
    }
    for holder, stop_signal in ledger.stopped.items():
        if stop_signal is signal.SIGSTOP:
            ledger.gateways[holder].thaw()
        else:
            ledger.gateways[holder].kill()
            ledger.gateways[holder].start()
    wait_until(
        lambda: late <= ledger.refused.keys(), description=lambda: late - ledger.refused.keys()
    )
    wait_until(lambda: all(len(item) == 1 for item in site.served_certificates(names).values()))
    after = site.served_certificates(names)
    new = sum(before[name] != after[name] for name in names)
    print(
        f"{len(ledger.stopped)} of {len(site.gateways)} gateways stopped in {len(ledger.caught)} "
        f"orders: {new} of {len(names)} names have a new certificate after {elapsed:.0f} s, "
        f"{len(late)} late writes refused, {len(ledger.invalid_writes)} accepted"
    )
    assert new == len(names)
    return {(stop_signal.name, step) for _, stop_signal, step in ledger.caught.values()}


def _wait(ledger: Ledger, names: Iterable[str], within: float) -> None:
    """Wait until every name has a certificate and no pending order."""

    def pending_names() -> list[str]:
        records = {name: ledger.orders.get(name, Order()).record for name in names}
        return [
            f"{name}: {record and (record.holder, record.reason)}"
            for name, record in records.items()
            if record is None or record.holder or record.wanted or not record.chain
        ]

    wait_until(lambda: not pending_names(), within, pending_names)


def _id(gateway: Gateway) -> str:
    return f"gateway-{gateway.port}"


def main(argv: Sequence[str]) -> int:
    """Run both parts."""
    parser = argparse.ArgumentParser("certificate_holders", description=__doc__)
    parser.add_argument("--names", type=int, default=50, metavar="N")
    parser.add_argument("--again", type=int, default=20, metavar="N")
    args = parser.parse_args(argv)
    names = [f"n{number}.example.com" for number in range(args.names)]
    with tempfile.TemporaryDirectory(prefix="smartgw-holders-") as folder:
        site = Site(Path(folder))
        ledger = Ledger(site.nats, site.gateways)
        try:
            good = order_all_at_once(site, ledger, names)
            wanted = {
                (stop_signal, step) for stop_signal in ("SIGKILL", "SIGSTOP") for step in Step
            }
            for round_number in range(ROUNDS):
                wanted -= interrupt_holders(site, ledger, names[: args.again], round_number)
                if not wanted:
                    break
            missed = (
                ", ".join(f"{stop_signal} {step}" for stop_signal, step in sorted(wanted)) or "none"
            )
            print(
                f"steps at which no holder was stopped: {missed}", *ledger.invalid_writes, sep="\n"
            )
            return 0 if good and not wanted and not ledger.invalid_writes else 1
        finally:
            ledger.close()
            site.stop()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
