"""Tests a sticky traffic split (contract 15.12): `python -m tests.e2e.drills.callers [CALLERS]`.

A new version gets 5% of the callers. All three clusters must assign each caller to the same
version, even after a restart, and raising the weight to 10% must not move a caller back. Finally,
the new version loses all of its hosts. The drill reports the new version's share and the number of
failed or misrouted requests.
"""

from __future__ import annotations

import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support.faulty_networks import respond_as
from tests.support.gateway import Gateway
from tests.support.rules_clusters import RulesFederation


def main(count: int) -> int:
    """Return 1 if the share is outside 4 to 6% or a request was misrouted."""
    with (
        tempfile.TemporaryDirectory() as folder,
        RulesFederation(Path(folder), ("c1", "c2", "c3")) as clusters,
        ThreadPoolExecutor(3) as pool,
    ):
        app = clusters.app("c1")
        clusters.host("c1", app, respond_as("old"), version="1.9")
        new = clusters.host("c1", app, respond_as("new"), version="2.0")
        upstreams = {"v2": {"hosts": {"version": "2.*"}}}

        def set_weight(share: int) -> None:
            to = {"hosts": 100 - share, "v2": share}
            rules = {"routes": [{"name": "all", "to": to}], "upstreams": upstreams}
            clusters.set_rules(app, rules, sticky={"header": "X-User"})

        def versions(gateway: Gateway) -> list[str]:
            """Return the version that serves each caller, or "" if the request failed."""
            head = f"GET / HTTP/1.1\r\nHost: {clusters.hostname(app)}\r\nX-User: "
            with gateway.downstream() as client:
                found = []
                for number in range(count):
                    client.send(f"{head}{number}\r\n\r\n".encode())
                    found.append(client.read_response("GET").header("x-host-of"))
                return found

        set_weight(5)
        gateways = list(clusters.gateways.values())
        first, *others = pool.map(versions, gateways)
        share = first.count("new") / count
        gateways[1].kill()
        gateways[1].start()
        others.append(versions(gateways[1]))
        wrong = sum(
            version != other
            for assignments in others
            for version, other in zip(first, assignments, strict=True)
        )
        set_weight(10)
        later = versions(gateways[0])
        wrong += sum(pair == ("new", "old") for pair in zip(first, later, strict=True))
        new.upstream.kill()
        wrong += sum(count - found.count("old") for found in pool.map(versions, gateways))
    print(f"{share:.1%} of {count:,} callers at the new version, {wrong} failed or elsewhere")
    return 0 if 0.04 <= share <= 0.06 and not wrong else 1


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]) if len(sys.argv) > 1 else 10_000))
