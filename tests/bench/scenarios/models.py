"""CPU time per model call and added time to first token, compared with LiteLLM's proxy.

The model server is simulated, because a real model's variance would hide the proxies' delay.
"""

import argparse
import asyncio
import contextlib
import json
import multiprocessing
import os
import random
import secrets
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median, quantiles
from typing import Any

import aiohttp
from aiohttp import web

from smartgw.base.os.parent import die_with
from smartgw.cli.demo import model
from tests.bench import installation, proc
from tests.bench.cases import APP, BASE_DOMAIN
from tests.bench.rig import Cores, batch_scheduling, on_core
from tests.support.processes.servers import free_port

_CATALOG = "models"
_HOSTNAME = f"{_CATALOG}.{BASE_DOMAIN}"
_PATH = "/v1/chat/completions"
_WORDS = ("the", "of", "a", "model", "gateway", "request,", "café", '"quoted"', "2048", "done.")
_TOKEN_SECONDS = 0.01
_CONCURRENCY = 8
_SETTLE_SECONDS = 0.05
"""Time for the accounting that a proxy does after it has responded."""
_LITELLM_ENV = {
    "LITELLM_MODE": "PRODUCTION",
    "LITELLM_LOG": "ERROR",
    # Use the bundled copies of the files that LiteLLM would otherwise download.
    "LITELLM_LOCAL_MODEL_COST_MAP": "True",
    "LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS": "True",
    "LITELLM_LOCAL_AUTOROUTER_PRESETS": "True",
}

Call = dict[str, Any]


@dataclass
class Target:
    """A way to reach the model server, the roots of its process trees, and its samples in ms."""

    name: str
    url: str
    key: str = "none"
    roots: Sequence[int] = ()
    plain_cpu: list[float] = field(default_factory=list)
    streamed_cpu: list[float] = field(default_factory=list)
    first_token: list[float] = field(default_factory=list)

    def cpu_seconds(self) -> float:
        return proc.cpu_seconds(pid for root in self.roots for pid in proc.tree(root))


async def _respond(request: web.Request) -> web.StreamResponse:
    call = await request.json()
    reply = model.respond("chat/completions", call)
    if not call.get("stream"):
        return web.Response(body=reply.parts[0], content_type=reply.media_type)
    response = web.StreamResponse(headers={"Content-Type": reply.media_type})
    await response.prepare(request)
    for event in reply.parts:
        await response.write(event)
        if b'"content"' in event:
            await asyncio.sleep(_TOKEN_SECONDS)
    return response


def _serve(listener: socket.socket) -> None:
    die_with(os.getppid())
    app = web.Application()
    app.router.add_post(_PATH, _respond)
    web.run_app(app, sock=listener, print=None)


@contextlib.contextmanager
def _smartgw(folder: Path, server_port: int) -> Iterator[Target]:
    """Run the setup of docs/models/serve-models.md, with limits that no call reaches."""
    port = free_port()
    with installation.running(
        folder, server_port, machines=1, workers=1, ports={"https": port}
    ) as roots:
        machine = folder / "gw-1"
        catalog = [_CATALOG, model.MODEL, f"gpu={APP}", "--callers=keys"]
        budgets = ["--llm-interrupted=estimate", "--budget", "caller=100000000", "day=1000000000"]
        installation.run_on(machine, "models", "create", *catalog, *budgets)
        installation.run_on(machine, "apps", "set", _CATALOG, "--limit=1000000")
        created = installation.run_on(machine, "api-keys", "create", "bench", "--app", _CATALOG)
        key = json.loads(created)["key"]
        yield Target("Smart Gateway", f"https://127.0.0.1:{port}", key, list(roots.values()))


@contextlib.contextmanager
def _litellm(program: Path, folder: Path, server_port: int) -> Iterator[Target]:
    """Run LiteLLM as https://docs.litellm.ai/docs/proxy/prod advises, but without a database."""
    port = free_port()
    key = f"sk-{secrets.token_hex()}"
    deployment = {
        "model": f"hosted_vllm/{model.MODEL}",
        "api_base": f"http://127.0.0.1:{server_port}/v1",
        "api_key": "none",
        "input_cost_per_token": 1e-6,
        "output_cost_per_token": 1e-6,
    }
    settings = {
        "model_list": [{"model_name": model.MODEL, "litellm_params": deployment}],
        "general_settings": {"master_key": key, "trusted_proxy_ranges": []},
        "litellm_settings": {"json_logs": True, "request_timeout": 600},
    }
    config = folder / "litellm.yaml"
    config.write_text(json.dumps(settings))
    parent = os.getpid()
    # The default of five seconds closes idle connections just as LiteLLM's next turn begins.
    options = ["--num_workers=1", "--keepalive_timeout=75"]
    with subprocess.Popen(
        [program, f"--config={config}", "--host=127.0.0.1", f"--port={port}", *options],
        env=os.environ | _LITELLM_ENV,
        stdout=subprocess.DEVNULL,
        preexec_fn=lambda: die_with(parent),
    ) as process:
        try:
            yield Target("LiteLLM", f"http://127.0.0.1:{port}", key, [process.pid])
        finally:
            process.kill()


def _calls(rng: random.Random, reply_lengths: Sequence[int], *, stream: bool) -> list[Call]:
    """Return a different conversation for each reply length, in random order."""
    calls = []
    for length in rng.sample(reply_lengths, len(reply_lengths)):
        messages = [
            {"role": role, "content": " ".join(rng.choices(_WORDS, k=rng.randint(180, 300)))}
            for role in ["user", *["assistant", "user"] * rng.randrange(5)]
        ]
        call: Call = {"model": model.MODEL, "messages": messages, "max_tokens": length}
        if stream:
            # With the server's counts, LiteLLM doesn't have to tokenize the text.
            call |= {"stream": True, "stream_options": {"include_usage": True}}
        calls.append(call)
    return calls


async def _send(client: aiohttp.ClientSession, target: Target, call: Call) -> float:
    """Make a call, check that the reply is complete, and return the ms until its first token."""
    headers = {"Host": _HOSTNAME, "Authorization": f"Bearer {target.key}"}
    server_name = _HOSTNAME if target.url.startswith("https:") else None
    text = ""
    start = first_token = time.perf_counter()
    async with client.post(
        target.url + _PATH, json=call, headers=headers, ssl=False, server_hostname=server_name
    ) as response:
        response.raise_for_status()
        async for line in response.content:
            if not text:
                first_token = time.perf_counter()
            document = line.removeprefix(b"data: ")
            if document.startswith(b"{"):
                for choice in json.loads(document)["choices"]:
                    text += choice["delta" if "stream" in call else "message"].get("content") or ""
    if len(text.split()) != call["max_tokens"]:
        raise RuntimeError(f"{target.name} returned an incomplete reply: {text!r}")
    return 1000 * (first_token - start)


async def _cpu_per_call(client: aiohttp.ClientSession, target: Target, calls: list[Call]) -> float:
    remaining = iter(calls)

    async def caller() -> None:
        for call in remaining:
            await _send(client, target, call)

    before = target.cpu_seconds()
    await asyncio.gather(*(caller() for _ in range(_CONCURRENCY)))
    await asyncio.sleep(_CONCURRENCY * _SETTLE_SECONDS)
    return 1000 * (target.cpu_seconds() - before) / len(calls)


async def _warm_up(client: aiohttp.ClientSession, target: Target, rng: random.Random) -> None:
    deadline = time.monotonic() + 180
    while True:
        try:
            await _send(client, target, *_calls(rng, [1], stream=False))
            break
        except aiohttp.ClientError:
            if time.monotonic() > deadline:
                raise
            await asyncio.sleep(0.5)
    for stream in (False, True):
        await _cpu_per_call(client, target, _calls(rng, [5] * 32, stream=stream))


async def _measure(direct: Target, proxies: list[Target], rounds: int) -> None:
    """Send the same calls to the targets in turns, so that other load affects them equally."""
    rng = random.Random(0)
    targets = [direct, *proxies]
    async with aiohttp.ClientSession() as client:
        for target in targets:
            await _warm_up(client, target, rng)
        for _ in range(rounds):
            plain = _calls(rng, range(20, 181), stream=False)
            streamed = _calls(rng, range(20, 181, 10), stream=True)
            for proxy in rng.sample(proxies, len(proxies)):
                proxy.plain_cpu.append(await _cpu_per_call(client, proxy, plain))
                proxy.streamed_cpu.append(await _cpu_per_call(client, proxy, streamed))
            for call in _calls(rng, [3] * 20, stream=True):
                for target in rng.sample(targets, len(targets)):
                    target.first_token.append(await _send(client, target, call))
                    await asyncio.sleep(_SETTLE_SECONDS)


def _report(direct: Target, proxies: list[Target]) -> None:
    """Print the table of docs/operations/results.md, and the spread of its figures."""
    print(
        "| Proxy | CPU per non-streamed call | CPU per streamed call | Added time to first token |"
    )
    print("|---|---|---|---|")
    spread = []
    for proxy in proxies:
        pairs = zip(proxy.first_token, direct.first_token, strict=True)
        added = [proxied - baseline for proxied, baseline in pairs]
        columns = (proxy.plain_cpu, proxy.streamed_cpu, added)
        print(f"| {proxy.name} |", *(f"{median(samples):.1f} ms |" for samples in columns))
        ranges = (f"{low:.2f} to {high:.2f}" for low, _, high in map(quantiles, columns))
        spread.append(f"Interquartile ranges of {proxy.name}: {', '.join(ranges)}")
    print("", *spread, f"Load average: {os.getloadavg()[0]:.1f}", sep="\n")


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its figures."""
    parser = argparse.ArgumentParser("./run bench models", description=__doc__)
    parser.add_argument(
        "--litellm", type=Path, help="the litellm program of a separate `litellm[proxy]` install"
    )
    parser.add_argument("--rounds", type=int, default=5, help="at least 2 (default: 5)")
    args = parser.parse_args(argv)
    if args.rounds < 2:
        parser.error("--rounds must be at least 2")
    # Tell the reader whether the figures are those of a compiled gateway.
    subprocess.run([sys.executable, "-m", "smartgw", "compile", "--check"], check=False)
    cores = Cores.of_this_process()
    with on_core(cores.load), contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="models")))
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        port = listener.getsockname()[1]
        multiprocessing.Process(target=_serve, args=(listener,), daemon=True).start()
        with on_core(cores.proxy), batch_scheduling():
            proxies = [stack.enter_context(_smartgw(folder, port))]
            if args.litellm:
                proxies.append(stack.enter_context(_litellm(args.litellm, folder, port)))
        direct = Target("The model server", f"http://127.0.0.1:{port}")
        asyncio.run(_measure(direct, proxies, args.rounds))
        _report(direct, proxies)
    return 0
