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
from tests.bench.proxies import PLUGIN_PROXY
from tests.bench.rig import Cores, Rig, on_core
from tests.e2e.drills.budgets import main
from tests.support.api.services import reason
from tests.support.budget_gateway import CHAT, BudgetGateway
from tests.support.gateway import BASE_DOMAIN, Gateway
from tests.support.raw_http import Downstream, RawResponse
from tests.support.upstreams import Connection, Request, per_request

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

    correct = 0
    with BudgetGateway(folder) as metered:
        host = metered.app(per_request(serve))
        metered.log_entries_for(metered.call(host, {"input": "a"}, "/v1/embeddings"))
        growth = _growth(metered.gateway)
        for position in range(3):
            json_fields = [b'"data": ' + half, b'"more": ' + half]
            json_fields.insert(position, _USAGE)
            sent = b"{%b}" % b", ".join(json_fields)
            answer = metered.call(host, {"input": "a"}, "/v1/embeddings")
            correct += answer.body == sent and metered.log_entries_for(answer)[0]["units"] == 8
        growth_mib = growth()
    return (
        f"{correct} of 3 right, memory grew by {growth_mib:.1f} MiB",
        correct == 3 and growth_mib < 2,
    )


def prompts(folder: Path) -> tuple[str, bool]:
    """Send 200 prompts of 20 MiB at once to a catalog, from 20 addresses, with `model` last."""
    body, same = _prompt(20 * MIB), []

    def serve(connection: Connection, request: Request) -> None:
        same.append(connection.read_exactly(int(request.header("content-length"))) == body)
        connection.reply()

    with BudgetGateway(folder) as metered, ThreadPoolExecutor(200) as pool:
        host, hostname = metered.cluster.host(per_request(serve)), f"acme.{BASE_DOMAIN}"
        models = {"models": {"m": [{"id": "one", "app": host.app}]}}
        metered.put("acme", catalog=models, budget={"app": None, "caller": None})
        port, growth = metered.gateway.port, _growth(metered.gateway)
        duplicate_model_response = _post(port, hostname, b'{"model": "other", ' + body[1:])
        rejected_early = (
            reason(duplicate_model_response) == "invalid_request_body"
            and not host.upstream.requests
        )
        sources = [f"127.0.0.{1 + number % 20}" for number in range(200)]
        answers = pool.map(lambda source: _post(port, hostname, body, source=source), sources)
        outcomes = Counter(
            reason(response) if response.status != 200 else "served" for response in answers
        )
        growth_mib, bound = growth(), LimitsConfig().buffered_body_bytes // MIB
    good = outcomes.keys() == {"served", "overloaded"} and same == [True] * outcomes["served"]
    figure = (
        f"{dict(outcomes)}, {sum(same)} byte for byte, memory grew by {growth_mib:.0f} MiB for "
        f"{bound} MiB "
        f"of bodies; a second model {'unheard' if rejected_early else 'HEARD'}"
    )
    return figure, good and rejected_early and growth_mib <= 1.1 * bound


def neighbor(folder: Path) -> tuple[str, bool]:
    """Measure a public app alternately alone and next to one 16 MiB prompt per second."""
    body, cores, stop = _prompt(16 * MIB), Cores.of_this_process(), threading.Event()
    baseline_p99s, loaded_p99s, calls = [], [], []
    with (
        closing(ProcessGuard()) as guard,
        on_core(cores.load),
        Rig(folder, guard, cores, registry=True) as rig,
        ThreadPoolExecutor(16) as pool,
    ):
        rig.start([(PLUGIN_PROXY, None)])
        (running,) = rig.running
        other, chat = (
            callers.caller_target(f"callers-{name}", running, running).case
            for name in ("none", "chat")
        )

        def send() -> None:
            while not stop.is_set():
                calls.append(pool.submit(_post, running.port, chat.hostname, body, *chat.headers))
                stop.wait(1)

        for _ in range(5):
            baseline_p99s.append(load.run(other, running.port, 4, None).p99_us)
            stop.clear()
            sending = pool.submit(send)
            loaded_p99s.append(load.run(other, running.port, 4, None).p99_us)
            stop.set()
            sending.result()
            assert {call.result().status for call in calls} == {200}
    times = median(loaded_p99s) / median(baseline_p99s)
    figure = (
        f"p99 {median(baseline_p99s):.0f} us alone, {median(loaded_p99s):.0f} us beside "
        f"{len(calls)} calls"
    )
    return f"{figure}: {times:.2f}x", times <= 2


def _prompt(size: int) -> bytes:
    text = _LINE * (size // len(_LINE))
    return b'{"max_tokens": 5, "messages": [{"content": "%b"}], "model": "m"}' % text


def _post(port: int, hostname: str, body: bytes, *headers: str, source: str = "") -> RawResponse:
    """Send a call without copying its body. It may be rejected before it is fully sent."""
    lines = [f"POST {CHAT} HTTP/1.1", f"Host: {hostname}", f"Content-Length: {len(body)}", *headers]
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
