"""Large prompts and answers.

`python -m tests.e2e.drills.large_calls [embeddings|prompts|neighbor]`.

`neighbor` needs wrk, two cores and a quiet machine.
"""

from __future__ import annotations

import json
import re
import sys
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from statistics import median

from smartgw.base.settings.core import LimitsConfig
from smartgw.commands.demo.children import ProcessGuard
from tests.bench import callers, load
from tests.bench.proxies import PLUGGED
from tests.bench.rig import Cores, Rig, on_core
from tests.e2e.drills.budgets import main
from tests.support.api.services import reason
from tests.support.budget_gateway import CHAT, BudgetGateway
from tests.support.gateway import BASE_DOMAIN, Gateway
from tests.support.raw_http import Downstream, RawResponse
from tests.support.upstreams import Connection, Request, each

MIB = 1 << 20
_USAGE = b'"usage": {"prompt_tokens": 8, "total_tokens": 8}'
_LINE = b'She said \\"hello\\", and went on with what she had to say about the weather.\\n'


def embeddings(folder: Path) -> tuple[str, bool]:
    """Proxy 64 MiB responses with the usage at the start, in the middle and at the end."""
    vector = json.dumps({"object": "embedding", "embedding": [-0.0123456789] * 1_536}).encode()
    half = b"[%b]" % b",".join([vector] * (32 * MIB // len(vector) + 1))
    sent = b""

    def serve(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        connection.reply(sent)

    right = 0
    with BudgetGateway(folder) as metered:
        host = metered.app(each(serve))
        metered.log_entries_for(metered.call(host, {"input": "a"}, "/v1/embeddings"))
        grown = _growth(metered.gateway)
        for place in range(3):
            members = [b'"data": ' + half, b'"more": ' + half]
            members.insert(place, _USAGE)
            sent = b"{%b}" % b", ".join(members)
            answer = metered.call(host, {"input": "a"}, "/v1/embeddings")
            right += answer.body == sent and metered.log_entries_for(answer)[0]["units"] == 8
        most = grown()
    return f"{right} of 3 right, memory grew by {most:.1f} MiB", right == 3 and most < 2


def prompts(folder: Path) -> tuple[str, bool]:
    """Send 200 prompts of 20 MiB at once to a catalog, from 20 addresses, with `model` last."""
    body, same = _prompt(20 * MIB), []

    def serve(connection: Connection, request: Request) -> None:
        same.append(connection.take(int(request.one("content-length"))) == body)
        connection.reply()

    with BudgetGateway(folder) as metered, ThreadPoolExecutor(200) as pool:
        host, hostname = metered.cluster.host(each(serve)), f"acme.{BASE_DOMAIN}"
        models = {"models": {"m": [{"id": "one", "app": host.app}]}}
        metered.put("acme", catalog=models, budget={"app": None, "caller": None})
        port, grown = metered.gateway.port, _growth(metered.gateway)
        twice = _post(port, hostname, b'{"model": "other", ' + body[1:])
        unheard = reason(twice) == "invalid_request_body" and not host.upstream.requests
        sources = [f"127.0.0.{1 + number % 20}" for number in range(200)]
        answers = pool.map(lambda source: _post(port, hostname, body, source=source), sources)
        told = Counter(reason(one) if one.status != 200 else "served" for one in answers)
        most, bound = grown(), LimitsConfig().buffered_body_bytes // MIB
    good = told.keys() == {"served", "overloaded"} and same == [True] * told["served"]
    figure = (
        f"{dict(told)}, {sum(same)} byte for byte, memory grew by {most:.0f} MiB for {bound} MiB "
        f"of bodies; a second model {'unheard' if unheard else 'HEARD'}"
    )
    return figure, good and unheard and most <= 1.1 * bound


def neighbor(folder: Path) -> tuple[str, bool]:
    """Measure a public app alternately alone and next to one 16 MiB prompt per second."""
    body, cores, stop = _prompt(16 * MIB), Cores.of_this_process(), threading.Event()
    alone, beside, calls = [], [], []
    with (
        closing(ProcessGuard()) as guard,
        on_core(cores.load),
        Rig(folder, guard, cores, registry=True) as rig,
        ThreadPoolExecutor(16) as pool,
    ):
        rig.start([(PLUGGED, None)])
        (running,) = rig.running
        other, chat = (
            callers.turn(f"callers-{name}", running, running).case for name in ("none", "chat")
        )

        def send() -> None:
            while not stop.is_set():
                calls.append(pool.submit(_post, running.port, chat.hostname, body, *chat.fields))
                stop.wait(1)

        for _ in range(5):
            alone.append(load.run(other, running.port, 4, None).p99_us)
            stop.clear()
            sending = pool.submit(send)
            beside.append(load.run(other, running.port, 4, None).p99_us)
            stop.set()
            sending.result()
            assert {call.result().status for call in calls} == {200}
    times = median(beside) / median(alone)
    figure = f"p99 {median(alone):.0f} us alone, {median(beside):.0f} us beside {len(calls)} calls"
    return f"{figure}: {times:.2f}x", times <= 2


def _prompt(size: int) -> bytes:
    text = _LINE * (size // len(_LINE))
    return b'{"max_tokens": 5, "messages": [{"content": "%b"}], "model": "m"}' % text


def _post(port: int, hostname: str, body: bytes, *fields: str, source: str = "") -> RawResponse:
    """Send a call without copying its body. It may be rejected before it is fully sent."""
    lines = [f"POST {CHAT} HTTP/1.1", f"Host: {hostname}", f"Content-Length: {len(body)}", *fields]
    with Downstream(("127.0.0.1", port), timeout=120, source=source) as client:
        client.send("\r\n".join(lines).encode(), b"\r\n\r\n")
        with suppress(ConnectionError):
            client.socket.sendall(body)
        return client.read_response("POST")


def _growth(gateway: Gateway) -> Callable[[], float]:
    """Return a function that reports the gateway's peak memory growth since now, in MiB."""
    process = Path(f"/proc/{gateway.pid}")

    def peak() -> float:
        return int(re.findall(r"VmHWM:\s+(\d+)", (process / "status").read_text())[0]) / 1_024

    (process / "clear_refs").write_text("5")  # see proc(5)
    before = peak()
    return lambda: peak() - before


if __name__ == "__main__":
    sys.exit(main((embeddings, prompts, neighbor), sys.argv[1:]))
