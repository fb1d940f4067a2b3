"""Counts the CPU instructions that header processing takes per request, on varied traffic.

`./run python -m tests.bench.instructions [WORKLOAD ...]` compiles only the header modules, and runs
them under Valgrind's callgrind. Unlike timings, the counts repeat on a busy machine, so they can
compare two commits. They exclude I/O, TLS, routing and the filters.
"""

import argparse
import gc
import marshal
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from random import Random
from typing import Any

import ngh2
from ngh2.events import RequestReceived

from smartgw.base.build import native

MODULES = (
    "smartgw_hosts.http.syntax",
    "smartgw_hosts.http.heads",
    "smartgw.transport.headers",
    "smartgw.transport.http2_fields",
)
WORKLOADS = {
    "http1": "parse a request, serialize it for the host and parse the response",
    "http2": "the same for page loads over HTTP/2, including the library's HPACK coding",
}
_WARMUP_PAGES = 8
_MEASURED_PAGES = 64
_HOSTNAME = b"app.bench.test"
_FORWARDING = [b"X-Forwarded-For: 198.18.0.1", b"X-Forwarded-Proto: https", b"Via: 1.1 bench"]

Batch = tuple[bytes, list[tuple[bytes, bytes, list[bytes]]]]
"""Bytes from the client. For each request in them: its id, the host's response head, and the lines
that the gateway adds to the response.
"""


def _exchange(random: Random) -> tuple[bytes, bytes, list[bytes]]:
    bits = random.getrandbits
    request_id = b"%032x" % bits(128)
    response = (
        b"HTTP/1.1 200 OK\r\nServer: nginx\r\nDate: Thu, 01 Jan 2026 00:00:00 GMT\r\n"
        b"Content-Type: text/html\r\nContent-Length: %d\r\nConnection: keep-alive\r\n"
        b'ETag: "%032x"\r\nCache-Control: private, max-age=%d\r\n'
        b"Set-Cookie: visit=%032x; Path=/; HttpOnly"
    ) % (random.randrange(529, 1529, 10), bits(128), bits(6), bits(128))
    remaining = bits(20)
    added = [
        b"X-RateLimit-Limit: 2000000",
        b"X-RateLimit-Remaining: %d" % remaining,
        b"X-RateLimit-Reset: 1",
        b'RateLimit-Policy: "app";q=2000000;w=1',
        b'RateLimit: "app";r=%d;t=1' % remaining,
        b"X-Request-Id: " + request_id,
    ]
    return request_id, response, added


def _http1_batches(random: Random, pages: int) -> list[Batch]:
    """Return as many requests as `pages` has, but each from a different visitor."""
    from tests.bench.pageload import ASSETS_PER_PAGE, page_requests

    batches = []
    for _ in range(pages * (ASSETS_PER_PAGE + 1)):
        fields = page_requests(random, _HOSTNAME)[0]
        lines = [b"GET %b HTTP/1.1" % dict(fields)[b":path"], b"Host: " + _HOSTNAME]
        lines += [name.title() + b": " + value for name, value in fields[4:] if name != b"cookie"]
        lines.append(b"Cookie: " + b"; ".join(value for name, value in fields if name == b"cookie"))
        lines.append(
            b"traceparent: 00-%032x-%016x-00" % (random.getrandbits(128), random.getrandbits(64))
        )
        if random.randrange(3) == 0:
            lines.append(b'If-None-Match: "%08x"' % random.getrandbits(32))
        batches.append((b"\r\n".join(lines), [_exchange(random)]))
    return batches


def _http2_batches(random: Random, pages: int) -> list[Batch]:
    """Return the frames of one connection, with one batch per page."""
    from tests.bench.pageload import page_requests

    client = ngh2.Connection(ngh2.Role.CLIENT)
    client.initiate_connection()
    server = _http2_server()
    batches = []
    for _ in range(pages):
        requests = page_requests(random, _HOSTNAME)
        streams = [client.send_request(fields, end_stream=True) for fields in requests]
        data = client.data_to_send()
        batches.append((data, [_exchange(random) for _ in requests]))
        # The client opens more streams only after these have closed.
        server.receive_data(data)
        for stream in streams:
            server.send_response(stream, [(b":status", b"204")], end_stream=True)
        client.receive_data(server.data_to_send())
    return batches


def _http2_server() -> ngh2.Connection:
    server = ngh2.Connection(ngh2.Role.SERVER)
    server.initiate_connection()
    return server


def _process(workload: str, warmup: list[Batch], measured: list[Batch]) -> None:
    """Process the batches. This runs under callgrind, after the import hook is installed."""
    from smartgw.transport.headers import response_names, trusted_request_names, upstream_head
    from smartgw.transport.http2_fields import read_request, response_fields
    from smartgw_hosts.http.heads import HeadLimits, parse_request, parse_response

    requests = trusted_request_names()
    responses = response_names()
    bounds = HeadLimits()
    server = _http2_server()

    def http1(batches: list[Batch]) -> None:
        for data, ((request_id, head, _),) in batches:
            upstream_head(parse_request(data, requests, bounds), _FORWARDING, request_id, None)
            parse_response(head, responses, bounds, b"GET")

    def http2(batches: list[Batch]) -> None:
        for data, exchanges in batches:
            server.receive_data(data)
            events: list[Any] = [e for e in server.events() if type(e) is RequestReceived]
            for event, (request_id, head, added) in zip(events, exchanges, strict=True):
                request = read_request(event.headers, True, requests, bounds)
                upstream_head(request, _FORWARDING, request_id, None)
                lines = parse_response(head, responses, bounds, b"GET").lines + added
                server.send_response(event.stream_id, response_fields(200, lines), end_stream=True)
            server.data_to_send()

    process = http1 if workload == "http1" else http2
    process(warmup)
    gc.freeze()
    # Callgrind resets its counts at the first of these system calls and saves them at the second.
    os.getppid()
    process(measured)
    os.getpgrp()


def count(workload: str, modules: list[str], profile: Path) -> float:
    """Return the instructions per request, and write callgrind's profile to `profile`."""
    generate = _http1_batches if workload == "http1" else _http2_batches
    batches = generate(Random(1), _WARMUP_PAGES + _MEASURED_PAGES)
    split = len(batches) * _WARMUP_PAGES // (_WARMUP_PAGES + _MEASURED_PAGES)
    with tempfile.TemporaryDirectory(prefix="smartgw-instructions-") as folder:
        subprocess.run(
            [
                *("valgrind", "--quiet", "--tool=callgrind", f"--callgrind-out-file={folder}/out"),
                *("--zero-before=getppid", "--dump-before=getpgrp"),
                *(sys.executable, "-m", "tests.bench.instructions", "--child", workload),
                *(f"--module={module}" for module in modules),
            ],
            # Version 2 shares no objects, so no value has a cached hash, as with network data.
            input=marshal.dumps((batches[:split], batches[split:]), 2),
            env=os.environ | {"PYTHONHASHSEED": "0"},
            cwd=Path(__file__).parents[2],
            check=True,
        )
        shutil.copy(f"{folder}/out.1", profile)
    (total,) = re.findall(r"^summary: (\d+)", profile.read_text(), re.MULTILINE)
    return int(total) / sum(len(exchanges) for _, exchanges in batches[split:])


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.instructions", description=__doc__)
    parser.add_argument(
        "workloads",
        nargs="*",
        metavar="WORKLOAD",
        help="; ".join(f"{name}: {text}" for name, text in WORKLOADS.items()),
    )
    parser.add_argument("--module", action="append", default=[], help="also compile this module")
    parser.add_argument("--interpreted", action="store_true", help="compile nothing")
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.workloads) - set(WORKLOADS):
        parser.error(f"unknown workload {min(unknown)}; choose from {', '.join(WORKLOADS)}")
    # Builds are named after a hash of their sources, so only changed code is compiled again.
    output = Path(sys.prefix, "instructions")
    vars(native)["MODULES"] = tuple(dict.fromkeys((*MODULES, *options.module)))
    if options.child:
        native.install()
        _process(options.workloads[0], *marshal.loads(sys.stdin.buffer.read()))
        return 0
    if shutil.which("valgrind") is None:
        parser.error("valgrind is not installed; on Debian and Ubuntu: apt-get install valgrind")
    output.mkdir(exist_ok=True)
    os.environ[native.VARIABLE] = "off" if options.interpreted else str(output)
    if not options.interpreted and not native.build_dir().is_dir():
        _compile(native.build_dir())
    for workload in options.workloads or WORKLOADS:
        profile = output / f"{workload}.callgrind"
        instructions = count(workload, options.module, profile)
        print(f"{workload}: {instructions:,.0f} instructions per request")
        print(f"  profile: callgrind_annotate --inclusive=yes {profile}", flush=True)
    return 0


def _compile(target: Path) -> None:
    """Compile the modules. A failed build leaves nothing at `target`."""
    from smartgw.base.build import compiler

    target.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.parent) as folder:
        compiler.build(Path(folder, "build"))
        Path(folder, "build").rename(target)


if __name__ == "__main__":
    sys.exit(main())
