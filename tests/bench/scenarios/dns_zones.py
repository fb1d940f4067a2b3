"""Memory and CPU cost of one zone with 100,000 records and of 10,000 small zones."""

import argparse
import gc
import os
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from pathlib import Path

from smartgw_dns.respond import Responder
from smartgw_dns.zones import master
from smartgw_dns.zones.catalog import ZoneCatalog
from smartgw_dns.zones.changes import compare
from smartgw_dns.zones.edits import edit
from smartgw_dns.zones.records import read_rrset
from smartgw_dns.zones.zone import Zone

CHANGES = 200
CACHED_ANSWERS = 30_000
LOOKUPS = 10_000
HEAD = "@ 3600 IN SOA ns1 root 1 7200 900 1209600 60\n@ 3600 IN NS ns1\n"


def resident() -> int:
    """Return this process's resident bytes after releasing unused memory."""
    gc.collect()
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


def addresses(count: int, first: int) -> Iterator[str]:
    """Yield master file lines for hosts with distinct addresses."""
    for number in range(first, first + count):
        high, low = divmod(number, 65_536)
        yield f"host{number} 300 IN A 10.{high}.{low >> 8}.{low & 255}\n"


def one_large() -> list[Zone]:
    """One zone of 100,000 records."""
    text = "$ORIGIN large.test.\n" + HEAD + "".join(addresses(99_998, 0))
    return [master.read(text)]


def many_small() -> list[Zone]:
    """10,000 zones of 10 records."""
    found = []
    for number in range(10_000):
        text = f"$ORIGIN zone{number}.test.\n{HEAD}" + "".join(addresses(8, number * 8))
        found.append(master.read(text))
        if len(found) % 2_500 == 0:
            print(f"  {len(found)} zones", flush=True)
    return found


def encode_query(name: str) -> bytes:
    """Encode an A query for a fully qualified name."""
    labels = b"".join(bytes((len(label),)) + label.encode() for label in name.split("."))
    return bytes((0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0)) + labels + b"\0\1\0\1"


def warm(responder: Responder, catalog: ZoneCatalog) -> None:
    """Fill the response cache to the level of a busy server."""
    names = (
        f"host{number}.{zone.origin[1 : zone.origin[0] + 1].decode()}.test."
        for number in range(CACHED_ANSWERS)
        for zone in catalog
    )
    for name in islice(names, CACHED_ANSWERS):
        for _ in range(2):
            assert responder.udp(encode_query(name), "127.0.0.1") is not None


def lookups(catalog: ZoneCatalog) -> float:
    """Return the CPU seconds per lookup, using hosts from up to 100 zones."""
    names = [
        encode_query(f"host{number}.{zone.origin[1 : zone.origin[0] + 1].decode()}.test.")[12:-4]
        for zone in islice(catalog, 100)
        for number in range(LOOKUPS // min(100, catalog.zones.size))
    ]
    started = time.process_time()
    for name in names:
        catalog.lookup_wire(name, 1)
    return (time.process_time() - started) / len(names)


def measure_zones(label: str, load: Callable[[], list[Zone]]) -> None:
    """Load and change the zones, and print the costs."""
    print(label, flush=True)
    before, started = resident(), time.process_time()
    catalog = ZoneCatalog.of(load())
    loading = time.process_time() - started
    records = sum(zone.records for zone in catalog)
    bytes_per_record = (resident() - before) / records
    lookup_seconds = lookups(catalog)
    responder = Responder(bytes(32), 0, time.time)
    responder.catalog = catalog
    costs, report_costs = [], []
    for number in range(CHANGES):
        zone = next(iter(catalog))
        name = f"new{number}.deep.{zone.origin[1 : zone.origin[0] + 1].decode()}.test."
        change = read_rrset(name, "A", 300, ["192.0.2.1"])
        if number % 100 == 0:
            warm(responder, catalog)
        started = time.process_time()
        changed = edit(zone, [change])
        catalog = catalog.changed([changed])
        responder.catalog = catalog
        answer = responder.udp(encode_query(name), "127.0.0.1")
        costs.append(time.process_time() - started)
        assert answer is not None
        assert bytes((192, 0, 2, 1)) in answer
        if number % 20 == 0:
            started = time.process_time()
            assert compare(zone, changed, [change]).complete
            report_costs.append(time.process_time() - started)
    print(f"  Memory per record: {bytes_per_record:.0f} bytes")
    print(f"  Import per record: {loading / records * 1e6:.0f} µs")
    print(f"  Lookup: {lookup_seconds * 1e6:.1f} µs")
    print(f"  Change: {statistics.median(costs) * 1e6:.0f} µs, at most {max(costs) * 1e3:.1f} ms")
    print(f"  Change report: {statistics.median(report_costs) * 1e3:.1f} ms")


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its figures."""
    argparse.ArgumentParser("./run bench dns-zones", description=__doc__).parse_args(argv)
    measure_zones("One zone of 100,000 records", one_large)
    measure_zones("10,000 zones of 10 records", many_small)
    return 0
