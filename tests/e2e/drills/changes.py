"""Tests changes on six gateways and three NATS servers (contract 16.2, 16.4, 16.5).

`halves`: three gateways write overlapping changes while NATS servers are killed.
`acks`: after each write with `wait`, all gateways are queried immediately.
`versions`: identical records have the same version, no matter where it is computed.
"""

import argparse
import asyncio
import hashlib
import json
import random
import sys
import tempfile
import threading
import time
from bisect import bisect_right
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from pathlib import Path

import nats
from nats.js.errors import KeyNotFoundError

from smartgw.state import jetstream
from tests.support.config_changes import (
    apply,
    call,
    fetch_text,
    gateway_reports,
    gateways_with_shared_state,
    respond_with,
)
from tests.support.gateway import BASE_DOMAIN, Gateway, wait_until
from tests.support.jetstream_api import jetstream_request, restored_from_backup
from tests.support.state_stores import BUCKET, NatsCluster

APPS = [f"app-{number}" for number in range(999)]
KILL_SECONDS = 12.0
Observations = list[tuple[str, int]]
"""One client's observations in order: an app and the number of the change that set its rules."""


class AtomicityCheck:
    """Writes numbered changes. Each puts its number in some rules and registers a marker app."""

    def __init__(self) -> None:
        self.written: dict[int, list[str]] = {0: APPS}
        self.answers: dict[int, int] = {}
        self.outages: Counter[str] = Counter()
        self.observations: list[Observations] = []
        self.ended = threading.Event()
        self._numbers = count(1)

    def write(self, gateway: Gateway) -> None:
        while not self.ended.wait(0.1):
            number = next(self._numbers)
            apps = self.written[number] = random.sample(APPS, random.choice((1, 9, 99, 499, 999)))
            marker = {"label": APPS[0]} if number % 7 == 0 else {}
            change = {
                "apps": {f"mark-{number}": marker},
                "rules": dict.fromkeys(apps, respond_with(number)),
            }
            self.answers[number], text = gateway.internal("/api/v3/changes", "POST", change)
            if self.answers[number] == 503:
                self.outages[json.loads(text)["error"]["message"]] += 1
                time.sleep(1)  # the Retry-After value

    def observe(self, gateway: Gateway) -> None:
        observations: Observations = []
        self.observations.append(observations)
        with gateway.downstream() as client:
            while not self.ended.is_set():
                app = random.choice(APPS)
                client.send(f"GET / HTTP/1.1\r\nHost: {app}.{BASE_DOMAIN}\r\n\r\n".encode())
                observations.append((app, int(client.read_response("GET").body)))

    def stored(self, gateway: Gateway) -> dict[int, int]:
        """Return the revision of each stored change."""
        found = {0: 0}
        for number in self.answers:
            status, text = gateway.internal(f"/api/v3/apps/mark-{number}")
            if status == 200:
                found[number] = int(json.loads(text)["etag"].partition("-")[0])
        return found

    def count_partial_reads(self, stored: dict[int, int]) -> int:
        """Count the reads that miss a change which the same client had already partly seen."""
        revisions = defaultdict(list)
        for number in sorted(stored, key=stored.__getitem__):
            for app in self.written[number]:
                revisions[app].append(stored[number])
        found = 0
        for observations in self.observations:
            newest = 0
            for app, number in observations:
                revision = stored.get(number, -1)
                newest = max(newest, revision)
                found += revision != revisions[app][bisect_right(revisions[app], newest) - 1]
        return found


def halves(gateways: list[Gateway], nats_cluster: NatsCluster, share: float) -> tuple[str, bool]:
    apply(gateways[0], apps={app: {} for app in APPS})
    apply(gateways[0], rules=dict.fromkeys(APPS, respond_with(0)))
    run, kills, end = AtomicityCheck(), 0, time.monotonic() + 60 * share
    with ThreadPoolExecutor(9) as pool:
        work = [pool.submit(run.write, gateway) for gateway in gateways[:3]]
        work += [pool.submit(run.observe, gateway) for gateway in gateways]
        try:
            while time.monotonic() < end or sum(map(len, run.observations)) < 100_000 * share:
                if any(item.done() for item in work):
                    break
                time.sleep(KILL_SECONDS - 2)
                server, kills = nats_cluster.all[kills % 3], kills + 1
                server.kill()
                time.sleep(2)
                server.start()
        finally:
            run.ended.set()
    for item in work:
        item.result()
    wait_for_common_version(gateways)
    for reason, times in run.outages.most_common():
        print(f"{times} times 503: {reason}")
    stored = run.stored(gateways[-1])
    wrong = sum(
        (n in stored) != (status == 200) for n, status in run.answers.items() if status != 503
    )
    found, answers = run.count_partial_reads(stored), Counter(run.answers.values())
    return (
        f"{found} partial changes in {sum(map(len, run.observations)):,} observations, {kills} "
        "NATS servers "
        "killed; "
        f"answers {dict(answers)}, {wrong} of them untrue"
    ), not found and not wrong and {200, 409} <= answers.keys() <= {200, 409, 503}


def acks(gateways: list[Gateway], _: NatsCluster, share: float) -> tuple[str, bool]:
    apply(gateways[0], apps={"shop": {}}, rules={"shop": respond_with(0)})
    writes, acked, old = round(1000 * share), 0, 0
    with ThreadPoolExecutor(len(gateways)) as pool:
        for number in range(1, writes + 1):
            writer = gateways[number % len(gateways)]
            written = call(writer, "PUT", "/api/v3/apps/shop/rules?wait=10", respond_with(number))
            acked_gateways = [
                item for n, item in enumerate(gateways) if f"c1/gw-{n}" in written["acked"]
            ]
            acked += len(acked_gateways)
            old += sum(
                text != str(number)
                for text in pool.map(fetch_text, acked_gateways, ["shop"] * len(acked_gateways))
            )
    good = not old and acked == writes * len(gateways)
    return f"{writes:,} writes, {acked:,} ACKs, {old} of them served the old", good


def versions(gateways: list[Gateway], nats_cluster: NatsCluster, _: float) -> tuple[str, bool]:
    apps, seen_versions = APPS[:100], set()
    for gateway in gateways:
        apply(gateway, delete=[f"{kind}/{app}" for kind in ("apps", "rules") for app in apps])
        random.shuffle(apps)
        apply(
            gateway, apps={app: {} for app in apps}, rules={app: respond_with(app) for app in apps}
        )
        seen_versions.add(wait_for_common_version(gateways))
    with restored_from_backup(nats_cluster.all[0], BUCKET):
        before = apply(gateways[0], apps={"lost": {}})["generation"]
        other = wait_for_common_version(gateways)
    wait_until(lambda: all(fetch_text(gateway, "lost") == "404" for gateway in gateways))
    seen_versions |= {
        wait_for_common_version(gateways),
        asyncio.run(version_of_bucket(nats_cluster.all[0].url)),
    }
    after = gateway_reports(gateways[0])["gw-0"]["generation"]
    return (
        f"{len(seen_versions)} version by six gateways, a restored backup and plain Python; "
        f"the restore took the generation from {before:,} to {after:,}"
    ), len(seen_versions) == 1 and other not in seen_versions and after > before


async def version_of_bucket(url: str) -> str:
    """Compute the version from contract 16.5 without using any gateway code."""
    client = await nats.connect(url)
    bucket = await client.jetstream().key_value("smartgw")
    # Avoid `keys()`: with several servers it returns nothing if their messages are slightly
    # delayed.
    stream = await client.jetstream().stream_info("KV_smartgw", subjects_filter=">")
    lines: dict[str, str] = defaultdict(str)
    for key in sorted(name.removeprefix("$KV.smartgw.") for name in stream.state.subjects or ()):
        with suppress(KeyNotFoundError):
            value = (await bucket.get(key)).value or b""
            lines[key.partition(".")[0]] += f"{key} {hashlib.sha256(value).hexdigest()}\n"
    await client.close()
    sums = (
        f"{name} {hashlib.sha256(lines[name].encode()).hexdigest()}\n" for name in sorted(lines)
    )
    return hashlib.sha256("".join(sums).encode()).hexdigest()[:24]


def wait_for_common_version(gateways: list[Gateway]) -> str:
    """Wait until all gateways have acknowledged one version, and return it."""

    def reported_versions() -> set[tuple[str, str, str]]:
        rows = (row for gateway in gateways for row in gateway_reports(gateway).values())
        return {(row["status"], row["mode"], row["version"]) for row in rows}

    wait_until(
        lambda: [item[:2] for item in reported_versions()] == [("acked", "live")],
        60,
        reported_versions,
    )
    return reported_versions().pop()[2]


def main() -> int:
    drills = {"halves": halves, "acks": acks, "versions": versions}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("drill", choices=drills)
    parser.add_argument("--share", type=float, default=1.0, help="of the full size")
    args = parser.parse_args()
    nats_cluster = NatsCluster()
    try:
        asyncio.run(nats_cluster.start())
        wait_until(
            lambda: (
                "config"
                in jetstream_request(
                    nats_cluster.all[0], *jetstream.create_bucket_request(BUCKET, 3)
                )
            )
        )
        servers = nats_cluster.servers * 2
        settings = [
            {"nats": {"servers": servers[n % 3 :][:3]}, "processes": {"workers": 2 if n > 3 else 1}}
            for n in range(6)
        ]
        with (
            tempfile.TemporaryDirectory() as folder,
            gateways_with_shared_state(
                Path(folder), *settings, nats=nats_cluster.all[0]
            ) as gateways,
        ):
            figure, good = drills[args.drill](gateways, nats_cluster, args.share)
            for gateway in gateways:
                if error := "".join(gateway.log().partition("Traceback")[1:]):
                    figure, good = f"{error[:3000]}\n{figure}; an error is in a log", False
    finally:
        nats_cluster.stop()
    print(figure)
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main())
