"""Runs three gateways under mixed traffic, and reports failed requests and resource usage."""

import argparse
import asyncio
import sys
import tempfile
from functools import partial
from pathlib import Path

from tests.chaos.topology import BASE_DOMAIN, CERTIFICATE_SECONDS
from tests.soak import usage
from tests.soak.installation import Installation
from tests.soak.workload import Workload, report
from tests.support.guides.guide_packages import download_dependencies
from tests.support.machines.internet import can_create_namespaces, run_internet
from tests.support.processes.process_logs import find_tracebacks

_SAMPLE_SECONDS = 15


async def _soak(installation: Installation, seconds: float, samples: Path) -> Workload:
    workload = Workload(installation, seconds)

    async def sample() -> None:
        while workload.running:
            await asyncio.to_thread(usage.append_samples, installation, samples)
            await asyncio.sleep(_SAMPLE_SECONDS)

    async def upgrade() -> None:
        # The upgrade comes early, so that the new processes live long enough to show a leak.
        await asyncio.sleep(seconds / 6)
        for gateway in installation.gateways:
            report(f"upgrading {gateway.name}")
            action = partial(asyncio.to_thread, installation.upgrade, gateway)
            await workload.attempt("gateway upgraded", action)
        report("the upgrade has finished")

    await asyncio.gather(workload.run(), sample(), upgrade())
    return workload


def main() -> int:
    parser = argparse.ArgumentParser("./run python -m tests.soak", description=__doc__)
    parser.add_argument("--minutes", type=int, default=60, help="the length (default: 60)")
    parser.add_argument("--summarize", type=Path, metavar="CSV", help="only summarize samples")
    options = parser.parse_args()
    if options.summarize:
        print(*usage.summarize(options.summarize), sep="\n")
        return 0
    if not can_create_namespaces():
        parser.error("creating network namespaces requires root")
    folder = Path(tempfile.mkdtemp(prefix="soak-"))
    samples = folder / "samples.csv"
    report(f"installing the gateways in {folder}")
    dependencies = download_dependencies(folder / "index")
    with run_internet(folder, ["example.com"], certificate_seconds=CERTIFICATE_SECONDS) as internet:
        installation = Installation(internet)
        installation.install_gateways(dependencies)
        installation.connect_apps()
        report(f"sending traffic for {options.minutes} minutes, and writing {samples}")
        with installation.laptop.network.inside():
            workload = asyncio.run(_soak(installation, options.minutes * 60, samples))
        print(*usage.summarize(samples), sep="\n")
        for kind, attempts in sorted(workload.attempts.items()):
            print(f"{kind:45}{attempts:8,} attempts{workload.failures[kind]:6,} failed")
        print(f"Certificates for shop: {internet.count_certificates(f'shop.{BASE_DOMAIN}')}")
    tracebacks = [
        f"{log}: {traceback}"
        for log in (*folder.glob("*/smartgw/logs/*"), *folder.glob("*/jobs/*"))
        for traceback in find_tracebacks(log.read_text(errors="replace"))
    ]
    print(f"Tracebacks: {len(tracebacks)}", *tracebacks, sep="\n")
    return int(bool(workload.failures or tracebacks))


if __name__ == "__main__":
    sys.exit(main())
