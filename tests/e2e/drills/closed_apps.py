"""Tests internal apps and key rotation: `python -m tests.e2e.drills.closed_apps [--rounds N]`.

The drill alternates requests for an internal app and a nonexistent one, comparing responses and
timing. It then rotates a key while callers use both the old and the new secret. It fails if the
responses differ, the median times differ by more than 5%, or a caller is rejected.
"""

from __future__ import annotations

import argparse
import re
import sys
import threading
import time
from collections.abc import Sequence
from statistics import median

from tests.support.api_keys import change_key, make_key, register
from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway
from tests.support.servers import Nats

MAX_MEDIAN_DIFFERENCE = 0.05
_VARYING = re.compile(rb"(?m)^(?:Date|X-RateLimit-\w+|RateLimit): .*$")
_HEADERS = "X-Request-Id: same\r\nX-Api-Key: none\r\n"


def compare_responses(gateway: Gateway, rounds: int) -> tuple[bool, float]:
    """Return whether all responses are identical, and the difference in median latency."""
    # The names have equal length so that they cannot cause a timing difference.
    register(gateway, "within", callers=["keys"], exposure="internal")
    names = [f"within.{BASE_DOMAIN}", f"absent.{BASE_DOMAIN}"]
    requests = [f"GET /a HTTP/1.1\r\nHost: {name}\r\n{_HEADERS}\r\n".encode() for name in names]
    times: list[list[float]] = [[], []]
    texts: list[set[bytes]] = [set(), set()]
    with gateway.downstream() as client:
        for number in range(2 * rounds):
            index = number % 2
            began = time.perf_counter()
            client.send(requests[index])
            answer = client.read_response()
            times[index].append(time.perf_counter() - began)
            texts[index].add(_VARYING.sub(b"", answer.head + answer.body))
    inner, outer = map(median, times)
    return texts[0] == texts[1] and len(texts[0]) == 1, abs(inner - outer) / outer


def rotate_under_load(gateway: Gateway, cluster: Cluster, rotations: int) -> tuple[int, int]:
    """Return the number of requests sent and rejected while a key was being rotated."""
    host = cluster.host()
    register(gateway, host.app, callers=["keys"])
    key_id, key = make_key(gateway, host.app)
    texts, stop, statuses = [key, key], threading.Event(), []
    head = f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n"

    def call(index: int) -> None:
        with gateway.downstream() as client:
            while not stop.is_set():
                client.send(f"{head}X-Api-Key: {texts[index]}\r\n\r\n".encode())
                statuses.append(client.read_response().status)

    callers = [threading.Thread(target=call, args=(index,)) for index in (0, 1)]
    for caller in callers:
        caller.start()
    for _ in range(rotations):
        # One caller still uses the previous secret, which is valid until the next rotation.
        new = change_key(gateway, "POST", f"{key_id}/rotate", {})["key"]
        texts[0] = texts[1]
        time.sleep(0.2)
        texts[1] = new
        time.sleep(0.2)
        texts[0] = new
        time.sleep(0.2)
    stop.set()
    for caller in callers:
        caller.join()
    return len(statuses), sum(status != 200 for status in statuses)


def main(argv: Sequence[str]) -> int:
    """Run both parts and print the result on the last line."""
    parser = argparse.ArgumentParser("closed_apps", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=10_000)
    parser.add_argument("--rotations", type=int, default=20)
    args = parser.parse_args(argv)
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        gateway = cluster.gateway()
        same, difference = compare_responses(gateway, args.rounds)
        sent, refused = rotate_under_load(gateway, cluster, args.rotations)
        cluster.stop()
    print(
        f"answers {'the same' if same else 'DIFFER'}, medians {difference:.1%} apart; "
        f"{refused} of {sent:,} refused while the key was rotated"
    )
    return 0 if same and difference <= MAX_MEDIAN_DIFFERENCE and not refused else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
