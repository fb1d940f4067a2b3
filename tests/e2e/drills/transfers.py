"""Tests zone transfers and DNSSEC signing at scale, after restarts and with clock skew.

Run it with `python -m tests.e2e.drills.transfers [large] [cost] [flood] [alike] [expiry] [orders]`.
All parts run by default.
"""

import json
import random
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import dns.dnssec
import dns.exception
import dns.message

from smartgw_dns.dnssec.signing import DAY
from tests.e2e.drills.outages import FAKETIME, SteppedGateway
from tests.support.certs.pebble import Pebble
from tests.support.dns.secondaries import (
    KnotSecondary,
    NsdSecondary,
    Primaries,
    primaries,
    query_server,
    transfer_zone,
    tsig_key,
)
from tests.support.dns.zones import NS, SOA
from tests.support.gateway import BASE_DOMAIN, wait_until
from tests.support.servers import WAIT_TIMEOUT, free_port

ZONE = "z.test."
SMALL = f"$TTL 300\n{SOA}{NS}* A 192.0.2.1\nwww MX 1 Mail\n"
LARGE = SMALL + "".join(f"m{number} A 192.0.2.2\n" for number in range(100_000))
READERS, ORDERS = 50, 20


def _write(rig: Primaries, number: int, labels: str = "az", gateway_index: int = 0) -> int:
    """Write the same number at the start and end of the zone, and return the serial."""
    record = {"type": "TXT", "ttl": 60, "rdata": [str(number)]}
    changes = [{"name": f"{label}.{ZONE}", **record} for label in labels]
    return int(rig.call("PATCH", ZONE, {"changes": changes}, gateway_index)["serial"])


def large() -> bool:
    """Transfer 100,000 records during writes, and to 50 secondaries at once."""
    with primaries(1, {ZONE: LARGE}, ()) as rig, ThreadPoolExecutor(1) as pool:
        port, serial, began = rig.ports[0], _write(rig, 2), time.monotonic()
        reading = pool.submit(lambda: [transfer_zone(port, ZONE, "dig") for _ in range(3)])
        while not reading.done():
            serial = _write(rig, serial + 1)
            time.sleep(max(0, began + (serial - 2) / 10 - time.monotonic()))
        durations = (time.monotonic() - began) / 3
        rate, mixed = (serial - 2) / 3 / durations, 0
        for lines in reading.result():
            versions = {line.split('"')[1] for line in lines if " TXT " in line}
            versions |= {lines[0].split()[6], lines[-1].split()[6]}
            mixed += len(versions) != 1 or len(lines) != 100_007
        print(
            f"{mixed} of 3 transfers mixed, {durations:.1f} s each, at {rate:.1f} writes a second"
        )
        before = rig.transfers("axfr")
        idle_p99, loaded_p99 = map(
            statistics.median,
            zip(*(_p99_without_and_with_transfers(port) for _ in range(3)), strict=True),
        )
        done = rig.transfers("axfr") - before
    print(
        f"p99 {idle_p99:.0f} us, {loaded_p99:.0f} us beside {done // 3} transfers: "
        f"{loaded_p99 / idle_p99:.2f}x"
    )
    return not mixed and done == 3 * READERS and loaded_p99 <= 1.5 * idle_p99


def _p99_without_and_with_transfers(port: int) -> tuple[float, float]:
    """Return the p99 query latency without and with concurrent transfers."""
    until = time.monotonic() + 3
    idle_p99 = _p99(port, lambda: time.monotonic() < until)
    request = dns.message.make_query(ZONE, "AXFR")
    request.use_tsig(tsig_key("dig"))
    sockets = [socket.create_connection(("127.0.0.1", port)) for _ in range(READERS)]
    # Real secondaries run on other machines, so run these at idle priority.
    argv = ["chrt", "--idle", "0", "cat"]
    readers = [subprocess.Popen(argv, stdin=s.fileno(), stdout=subprocess.DEVNULL) for s in sockets]
    for sock in sockets:
        with sock:
            sock.sendall(request.to_wire(prepend_length=True))
            sock.shutdown(socket.SHUT_WR)
    return idle_p99, _p99(port, lambda: any(reader.poll() is None for reader in readers))


def _p99(port: int, keep_running: Callable[[], bool]) -> float:
    packet, durations = dns.message.make_query(f"m1.{ZONE}", "A").to_wire(), []
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.settimeout(WAIT_TIMEOUT)
        while keep_running():
            began = time.perf_counter()
            sock.sendto(packet, ("127.0.0.1", port))
            sock.recv(512)
            durations.append(time.perf_counter() - began)
            time.sleep(0.001)
    return statistics.quantiles(durations, n=100)[98] * 1e6


def cost() -> bool:
    """Measure the cost of changing one of 100,000 records, and the signed zone's memory."""
    with primaries(1, {ZONE: SMALL}, ()) as rig:
        gateway, port = rig.gateways[0], rig.ports[0]

        def measure(labels: str) -> tuple[float, int]:
            began = _cpu(rig)
            for label in labels:
                _write(rig, 1, label)
                query_server(port, f"{label}.{ZONE}", "TXT", dnssec=True)
            change, began = (_cpu(rig) - began) / len(labels), _cpu(rig)
            count = len(transfer_zone(port, ZONE, "dig"))
            memory, transfer_cpu = gateway.rss() - empty, _cpu(rig) - began
            print(f"{count} records: change {change * 1e3:.1f} ms, AXFR {transfer_cpu:.1f} s CPU")
            return change, memory

        rig.call("DELETE", ZONE)
        empty = gateway.rss()
        rig.call("PUT", f"{ZONE}/file", LARGE)
        wait_until(lambda: rig.call("GET", ZONE)["records"] > 100_000)
        plain = measure("abcdefghijklm")
        rig.call("PUT", f"{ZONE}/dnssec")
        wait_until(lambda: query_server(port, ZONE, "DNSKEY").answer)
        change, memory = (a / b for a, b in zip(measure("nopqrstuvwxyz"), plain, strict=True))
    print(f"signed: a change costs {change:.2f}x, the zone takes {memory:.2f}x the memory")
    return max(change, memory) <= 3


def _cpu(rig: Primaries) -> float:
    tasks = Path(f"/proc/{rig.gateways[0].pid}/task").glob("*/schedstat")
    return sum(int(task.read_text().split()[0]) for task in tasks) / 1e9


def flood() -> bool:
    """Query nonexistent names between all 20,000 names of a signed and an unsigned zone."""
    rng, zones = random.Random(1), ("plain.test.", "signs.test.")
    labels = [rng.randbytes(4).hex() for _ in range(20_000)]
    text = SMALL + "".join(f"{label} A 192.0.2.2\n" for label in labels)
    with (
        primaries(1, dict.fromkeys(zones, text), ()) as rig,
        socket.socket(type=socket.SOCK_DGRAM) as sock,
    ):
        rig.call("PUT", f"{zones[1]}/dnssec")
        wait_until(lambda: query_server(rig.ports[0], zones[1], "DNSKEY").answer)
        sock.settimeout(WAIT_TIMEOUT)
        sock.connect(("127.0.0.1", rig.ports[0]))

        def cpu_per_query(zone: str) -> float:
            packet = dns.message.make_query(f"{'x' * 12}.{zone}", "A", want_dnssec=True).to_wire()
            began = _cpu(rig)
            for gateway_index in range(0, len(labels), 50):
                for label in labels[gateway_index : gateway_index + 50]:
                    missing_label = label + rng.randbytes(2).hex()
                    sock.send(packet[:13] + missing_label.encode() + packet[25:])
                assert all(sock.recv(1_232)[7] for _ in range(50)), "each has an answer"
            return (_cpu(rig) - began) / len(labels) * 1e6

        first, *later = ([*map(cpu_per_query, zones)] for _ in range(10))
    plain, signed = map(statistics.median, zip(*later, strict=True))
    print(f"the first name in each gap {first[1]:.0f} us, later ones {signed:.1f} us")
    print(f"unsigned {plain:.1f} us: {signed / plain:.2f}x")
    return bool(signed <= 2 * plain)


def alike() -> bool:
    """Compare the signatures of six gateways, also after a restart and with a clock a day ahead."""
    with primaries(6, {ZONE: SMALL}, ()) as rig:
        rig.call("PUT", f"{ZONE}/dnssec")
        rig.wait_in_sync(ZONE)
        differences = 0
        for gateway_index in range(6):
            serial = _write(rig, gateway_index, gateway_index=gateway_index)
            rig.wait_in_sync(ZONE, gateway_index)
            found = {tuple(transfer_zone(port, ZONE, "dig", serial - 1)) for port in rig.ports}
            differences += len(found) == 1 and " SOA " in found.pop()[1]
        zone_variants = {tuple(transfer_zone(port, ZONE, "dig")) for port in rig.ports}
        first = rig.gateways[0]
        first.terminate()
        stepped = SteppedGateway(first.cluster)
        stepped.config = first.config
        stepped.internal_port = first.internal_port
        stepped.step(0)
        with stepped:
            zone_variants.add(tuple(transfer_zone(rig.ports[0], ZONE, "dig")))
            stepped.step(DAY)
            wait_until(lambda: "gateway_clock_skew" in stepped.problems())
            print(stepped.problems()["gateway_clock_skew"]["message"])
            valid = _is_valid(rig.ports[0], time.time())
    print(
        f"{len(zone_variants)} form of 7 AXFRs; {differences} of 6 IXFRs alike at all; valid: "
        f"{valid}"
    )
    return (len(zone_variants), differences, valid) == (1, 6, True)


def _is_valid(port: int, now: float) -> bool | None:
    """Return whether a server's answer validates for its whole TTL, or None if it has none."""
    keys = query_server(port, ZONE, "DNSKEY").answer
    answer = query_server(port, f"www.{ZONE}", "MX", dnssec=True).answer
    if not keys or not answer:
        return None
    try:
        for moment in (now, now + answer[0].ttl):
            dns.dnssec.validate(answer[0], answer[1], {keys[0].name: keys[0]}, now=moment)
    except dns.exception.ValidationFailure:
        return False
    return True


class _ClockShiftedKnot(KnotSecondary):
    ahead = 0

    def command(self) -> list[str]:
        return ["env", f"LD_PRELOAD={FAKETIME}", f"FAKETIME=+{self.ahead}", *super().command()]


def expiry() -> bool:
    """Restart Knot without gateways on each of 40 simulated days. EXPIRE is 14 days."""
    with primaries(1, {ZONE: SMALL}, [_ClockShiftedKnot]) as rig:
        rig.call("PUT", f"{ZONE}/dnssec")
        rig.wait_in_sync(ZONE)
        rig.gateways[0].kill()
        knot, days = rig.secondaries[0], []
        for day in range(1, 41):
            knot.terminate()
            _ClockShiftedKnot.ahead = day * DAY - 3_600
            knot.start()
            time.sleep(0.5)
            days.append(_is_valid(knot.port, time.time() + _ClockShiftedKnot.ahead))
    print(f"valid on {days.count(True)} days, silent {days.count(None)}, bogus {days.count(False)}")
    return days == [True] * 14 + [None] * 26


def orders() -> bool:
    """Order certificates while Pebble queries only NSD, which reloads at most every 6 s."""
    port = free_port()

    class SlowNsd(NsdSecondary):
        def __init__(self, ports: Sequence[int], listed: Sequence[str]) -> None:
            super().__init__(ports, listed)
            self.port = port
            self.text += "server:\n  xfrd-reload-timeout: 6\n"

    names = [f"b{number}.example.com" for number in range(ORDERS)]
    with (
        Pebble(dns_port=port) as pebble,
        primaries(
            2,
            {"example.com.": SMALL},
            [SlowNsd],
            base_domains=[BASE_DOMAIN, *names],
            listen={"https": ["127.0.0.1:0"]},
            acme={"directories": [pebble.directory], "ca_file": str(pebble.ca_file)},
        ) as rig,
    ):

        def valid() -> int:
            listed = json.loads(rig.gateways[0].internal("/api/v3/certificates")[1])["certificates"]
            return sum(
                certificate["name"] in names and certificate["state"] == "valid"
                for certificate in listed
            )

        wait_until(lambda: valid() == ORDERS, 300, rig.gateways[0].log)
        print(f"{valid()} certificates from {pebble.orders()} orders")
        return pebble.orders() == ORDERS


if __name__ == "__main__":
    drills = {drill.__name__: drill for drill in (large, cost, flood, alike, expiry, orders)}
    sys.exit(sum(not drills[name]() for name in sys.argv[1:] or drills))
