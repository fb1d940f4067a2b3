"""Tests budgets and credentials under failures: `python -m tests.e2e.drills.budgets PART`.

`PARTS` lists the scenarios. Each prints its result last and fails if its guarantee is violated.
"""

from __future__ import annotations

import json
import signal
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import cycle, islice, product
from pathlib import Path

from tests.support.api import issuer as issuing
from tests.support.api.services import reason
from tests.support.api_keys import change_key, make_key, register
from tests.support.budget_gateway import CHAT, BudgetGateway, model, stream
from tests.support.federation import Federation
from tests.support.gateway import DEFAULT_TIMEOUTS, Gateway, Host, wait_until
from tests.support.generations import FAST_SHUTDOWN, exit_code, signal_and_wait
from tests.support.raw_http import RawResponse
from tests.support.servers import Valkey
from tests.support.upstreams import HANDSHAKE, Connection, Request, accept_websocket, per_request

Part = Callable[[Path], tuple[str, bool]]
"""Takes an empty directory and returns a summary and whether the guarantee holds."""

HELLO = b'{"max_tokens": 1000, "messages": [{"role": "user", "content": "hi"}]}'
MAX_RECOVERY_SECONDS = 2.0
_EVENT = b'data: {"choices": [{"delta": {}}]}\n\n'


def burst(folder: Path) -> tuple[str, bool]:
    """Send 200 concurrent calls to two gateways with two workers each and a 20,000 budget."""
    gate, size, day = threading.Event(), 20_000, 1_000_000

    def slow(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        gate.wait()
        connection.reply(b'{"usage": {"prompt_tokens": 20, "completion_tokens": 30}}')

    with ExitStack() as stack:
        valkey = stack.enter_context(Valkey())
        settings = {"redis": {"servers": [valkey.url]}, "processes": {"workers": 2}}
        metered = stack.enter_context(BudgetGateway(folder, settings))
        # The daily budget does not refill, so it accounts for every unit.
        host = metered.app(per_request(slow), budget={"app": size, "caller": size, "day": day})
        metered.add_gateway(settings)
        metered.cluster.wait_healthy(host)
        pool = stack.enter_context(ThreadPoolExecutor(200))
        stack.callback(gate.set)
        began, received = time.monotonic(), host.upstream.requests
        calls = [
            pool.submit(_call, member_gateway, host)
            for member_gateway in metered.cluster.gateways * 100
        ]
        wait_until(lambda: sum(call.done() for call in calls) + len(received) == len(calls))
        max_reserved = size + int((time.monotonic() - began) * size / 60)
        reserved = day - metered.remaining(host, "caller-day")
        gate.set()
        statuses = Counter(call.result().status for call in calls)
        wait_until(lambda: metered.remaining(host, "caller-day") == day - 50 * len(received))
    good = size * 0.9 < reserved <= max_reserved and statuses == {
        200: len(received),
        429: 200 - len(received),
    }
    return (
        f"{reserved:,} of at most {max_reserved:,} reserved, {len(received)} calls cost 50 each",
        good,
    )


def store(folder: Path) -> tuple[str, bool]:
    """Make Valkey unavailable in several ways, using the default Redis timeout."""
    summaries, good = [], True
    defaults = DEFAULT_TIMEOUTS["redis"]
    assert isinstance(defaults, Mapping)
    with (
        Valkey() as valkey,
        BudgetGateway(folder, {"redis": {**defaults, "servers": [valkey.url]}}) as metered,
    ):
        gateway, host, free = metered.gateway, metered.app(), metered.cluster.host()
        set_acl = partial(valkey.request, "ACL SETUSER default")
        faults: dict[str, tuple[Callable[[], object], Callable[[], object]]] = {
            "stopped": (valkey.terminate, valkey.start),
            "frozen": (valkey.freeze, valkey.thaw),
            "no scripts": (partial(set_acl, "-@scripting"), partial(set_acl, "+@all")),
            "killed, then empty": (valkey.kill, valkey.start),
        }
        for name, (begin, repair) in faults.items():
            wait_until(lambda: _call(gateway, host).status == 200)
            received_before, wrong = len(host.upstream.requests), 0
            begin()
            calls = 10 if name == "frozen" else 200  # each call waits a second for a slow Redis
            for _ in range(calls):
                refused = _call(gateway, host)
                wrong += (refused.status, reason(refused)) != (503, "redis_unavailable")
                wrong += gateway.request(free.hostname).status != 200
                time.sleep(0.02)
            wait_until(lambda: b"redis_down" in gateway.internal("/readyz")[1])
            wrong += len(host.upstream.requests) - received_before
            repair()
            repaired_at = time.monotonic()
            wait_until(lambda: _call(gateway, host).status == 200)
            elapsed = time.monotonic() - repaired_at
            summaries.append(f"{name}: {wrong} of {2 * calls} wrong, good after {elapsed:.1f} s")
            good = good and not wrong and elapsed <= MAX_RECOVERY_SECONDS
    return "; ".join(summaries), good


def secrets(folder: Path) -> tuple[str, bool]:
    """Make 1,000 calls with varied outcomes, then search all output for their credentials."""
    settings = issuing.settings(folder)
    settings["auth"]["issuer"][0]["roles"] = ["caller"]
    settings["log"] |= {"access": str(folder / "access.log"), "level": "debug"}
    settings["state"]["dir"] = str(folder / "state")
    # Valkey's append-only file contains every key and value ever written.
    with (
        Valkey("--appendonly", "yes") as valkey,
        BudgetGateway(
            folder, {**settings, **FAST_SHUTDOWN, "redis": {"servers": [valkey.url]}}
        ) as metered,
    ):
        gateway, callers = metered.gateway, ["keys", {"issuer": issuing.NAME, "role": "invoker"}]
        gateway.internal("/metrics/apps")
        served = metered.app(callers=callers)
        low_budget_host = metered.app(callers=callers, budget={"day": 1_090})
        crashed = metered.app(
            per_request(_crash), callers=callers, budget={"app": None, "caller": None}
        )
        key_id, key = make_key(gateway, "*")
        revoked_id, revoked = make_key(gateway, "*")
        change_key(gateway, "DELETE", revoked_id)
        token = partial(issuing.token, "caller", roles="invoker")
        valid = [key, change_key(gateway, "POST", f"{key_id}/rotate", {})["key"], token()]
        expired = make_key(gateway, "*", expires="2020-01-01T00:00:00Z")[1]
        outcomes = (
            *((served, valid), (low_budget_host, valid), (crashed, valid)),
            (served, [key[:-1], token(kid="k2"), "a-canary-of-no-known-form-at-all"]),
            (served, [expired, revoked, token(exp=1)]),
            (served, [make_key(gateway, "other")[1], token(roles="guest")]),
            (metered.cluster.host(), [key]),
        )
        answers = [
            _call(gateway, host, field + text)
            for host, texts in outcomes
            for field, text in islice(
                cycle(product(("Authorization: Bearer ", "X-Api-Key: ", "Api-Key: "), texts)), 1_000
            )
        ]
        outputs = [answer.head + answer.body for answer in answers]
        outputs += [
            member_gateway.head for host, _ in outcomes for member_gateway in host.upstream.requests
        ]
        outputs += _operator_output(
            gateway, f"explain?host={served.hostname}&path=/v1/models&key={key_id}"
        )
        signal_and_wait(gateway)
        valkey.terminate()
        for location in (folder, gateway.folder, metered.nats.folder, valkey.folder):
            outputs += [path.read_bytes() for path in location.rglob("*") if path.is_file()]
    everything = b"\n".join(outputs)
    hits = sum(everything.count(text[-24:-8].encode()) for _, texts in outcomes for text in texts)
    statuses = Counter(answer.status for answer in answers)
    figure = f"{len(answers):,} calls {dict(statuses)}: {hits} hits in {len(everything) >> 20} MiB"
    return figure, not hits and statuses.keys() >= {200, 401, 403, 429, 502}


def _crash(connection: Connection, request: Request) -> None:
    connection.reset()


def _operator_output(gateway: Gateway, explain: str) -> Iterator[bytes]:
    """Yield everything that a gateway exposes to operators."""
    names = ("status", "keys", "requests", "problems", "events", "usage", explain)
    for path in ("/metrics", "/metrics/apps", "/readyz", *(f"/api/v3/{name}" for name in names)):
        status, body = gateway.internal(path)
        assert status == 200, (path, body)
        yield body


def revoked(folder: Path) -> tuple[str, bool]:
    """Revoke 21 keys, rotating over three clusters. Each key has a WebSocket open on each."""

    def serve(connection: Connection, request: Request) -> None:
        if request.header("upgrade"):
            accept_websocket(connection, request)
            connection.wait_closed()
        else:
            model(connection, request)

    slowest = 0.0
    with Federation(folder, ("c1", "c2", "c3"), jetstream=True) as federation:
        gateways = [*federation.gateways.values()]
        register(gateways[0], "app-1", callers=["keys"])
        host, *_ = [
            federation.host(cluster, "app-1", per_request(serve)) for cluster in federation.gateways
        ]

        def wait_for_status(field: str, status: int) -> None:
            wait_until(
                lambda: all(
                    _call(member_gateway, host, field).status == status
                    for member_gateway in gateways
                )
            )

        for revoking in gateways * 7:
            key_id, key = make_key(revoking, host.app)
            field = f"X-Api-Key: {key}"
            wait_for_status(field, 200)
            handshake = f"{HANDSHAKE.format(hostname=host.hostname)[:-2]}{field}\r\n\r\n"
            with ExitStack() as stack:
                clients = [
                    stack.enter_context(member_gateway.downstream()) for member_gateway in gateways
                ]
                for client in clients:
                    client.send(handshake.encode())
                    assert client.read_response().status == 101
                began = time.monotonic()
                change_key(revoking, "DELETE", key_id)
                wait_for_status(field, 401)
                assert all(client.read_to_end().startswith(b"\x88") for client in clients)
                slowest = max(slowest, time.monotonic() - began)
    return (
        f"refused and closed everywhere after {slowest:.2f} s at most",
        slowest <= MAX_RECOVERY_SECONDS,
    )


def _paced(connection: Connection, request: Request) -> None:
    """Stream the requested number of `events`, two per second, then stall if requested."""
    parameters = json.loads(connection.read_body(request).body)

    def events() -> Iterator[bytes]:
        for _ in range(parameters["events"]):
            time.sleep(0.5)
            yield _EVENT

    if parameters.get("stall") == "within a body":
        connection.send(b'HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\n{"choices"')
    else:
        stream(connection, events(), complete="stall" not in parameters)
    if "stall" in parameters:
        connection.wait_closed()


def gaps(folder: Path) -> tuple[str, bool]:
    """With a 1 s idle timeout, stall a host at each stage, then stream for two minutes."""
    summaries, good = [], True
    with BudgetGateway(folder) as metered:
        host = metered.app(per_request(_paced), timeouts={"idle": 1})
        for location, events in (
            ("after its head", 0),
            ("within a body", 0),
            ("within a stream", 2),
        ):
            began = time.monotonic()
            answer = metered.call(host, {"events": events, "stall": location})
            elapsed = time.monotonic() - began - events / 2
            summaries.append(f"{location} after {elapsed:.2f} s")
            good = good and not answer.complete and 0.95 <= elapsed <= 1.5
        complete = _streams(metered.gateway, host, 240)
    return (
        f"cut {', '.join(summaries)}; 2 minutes {'whole' if complete else 'CUT'}",
        good and complete,
    )


def restart(folder: Path) -> tuple[str, bool]:
    """Restart two gateways one at a time, each with 50 streams of 15 s and 100 short calls."""
    settings = {"processes": {"shutdown_delay": 1}}
    calls: list[Future[bool]] = []
    with BudgetGateway(folder, settings) as metered, ThreadPoolExecutor(150) as pool:
        gateways = metered.gateway, metered.cluster.gateway(settings)
        host = metered.app(per_request(_paced))

        def all_began() -> bool:
            return len(host.upstream.requests) == len(calls)

        for restarting, other in (gateways, gateways[::-1]):
            calls += [pool.submit(_streams, restarting, host, 30) for _ in range(50)]
            wait_until(all_began)
            for number in range(100):
                if number == 30:
                    restarting.signal(signal.SIGTERM)
                # Pick a gateway the way a load balancer would.
                calls.append(
                    pool.submit(_streams, restarting if restarting.ready() else other, host, 1)
                )
                time.sleep(0.05)
            assert exit_code(restarting, 60) == 0
            restarting.start()
            metered.cluster.wait_healthy(host)
        complete = sum(call.result() for call in calls)
    return f"{complete} of {len(calls)} streams and short calls complete", complete == len(calls)


def _streams(gateway: Gateway, host: Host, events: int) -> bool:
    """Return whether a stream with the given number of events arrives complete."""
    call = json.dumps({"stream": True, "max_tokens": 100, "events": events}).encode()
    answer = gateway.request(host.hostname, CHAT, "POST", body=call)
    return answer.complete and answer.body == _EVENT * events


def _call(gateway: Gateway, host: Host, *fields: str) -> RawResponse:
    return gateway.request(host.hostname, CHAT, "POST", *fields, body=HELLO)


PARTS = (burst, store, secrets, revoked, gaps, restart)


def main(parts: tuple[Part, ...], names: list[str]) -> int:
    """Run the named scenarios, or all of them by default."""
    known, failed = {part.__name__: part for part in parts}, False
    for name in names or known:
        with tempfile.TemporaryDirectory(prefix="smartgw-budgets-") as folder:
            figure, good = known[name](Path(folder))
        print(f"{name}{'' if good else ' FAILED'}: {figure}", flush=True)
        failed = failed or not good
    return int(failed)


if __name__ == "__main__":
    sys.exit(main(PARTS, sys.argv[1:]))
