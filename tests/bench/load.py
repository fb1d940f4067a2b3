"""Runs the load generators (wrk and our HTTP/2 and WebSocket clients) and parses their results."""

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Self

from smartgw.base.os.parent import die_with
from tests.bench.cases import CLIENT_ADDRESSES, ECHO_HOSTNAME, Case

_UNITS = {"us": 1.0, "ms": 1e3, "s": 1e6, "m": 60e6, "h": 3600e6}
_TIMEOUT = "10s"
_GRACE_SECONDS = 30
DEFAULT_OPENSSL_ENV = {"OPENSSL_CONF": os.devnull}
"""Makes proxies and load generators use OpenSSL's default groups, as most machines do."""
ROOT = Path(__file__).parents[2]


class LoadFailed(Exception):
    """The load generator produced no result. The message contains its output."""


@dataclass(frozen=True, slots=True)
class Result:
    """The result of a load run. `errors` counts non-2xx responses and socket errors."""

    requests: int
    rps: float
    p50_us: float
    p99_us: float
    errors: int
    socket_errors: int = field(default=0, compare=False)
    """The part of `errors` that got no response, and so is not included in `requests`."""


def parse_wrk(text: str) -> Result:
    """Parse the output of `wrk --latency`. Raises LoadFailed if a value is missing."""

    def extract(pattern: str) -> str:
        match = re.search(pattern, text, re.MULTILINE)
        if match is None:
            raise LoadFailed(text.strip() or "wrk printed nothing")
        return match[1]

    errors = sum(map(int, re.findall(r"Non-2xx or 3xx responses: (\d+)", text)))
    socket_errors = 0
    for line in re.findall(r"Socket errors: (.*)", text):
        socket_errors += sum(map(int, re.findall(r"\d+", line)))
    return Result(
        requests=int(extract(r"^\s*(\d+) requests in ")),
        rps=float(extract(r"^Requests/sec:\s+([\d.]+)")),
        p50_us=microseconds(extract(r"^\s+50%\s+(\S+)")),
        p99_us=microseconds(extract(r"^\s+99%\s+(\S+)")),
        errors=errors + socket_errors,
        socket_errors=socket_errors,
    )


def microseconds(text: str) -> float:
    """Parse a wrk duration such as `71.00us`, `1.20ms`, `2.00s` or `1.00m`."""
    match = re.fullmatch(r"([\d.]+)(us|ms|s|m|h)", text)
    if match is None:
        raise LoadFailed(f"not a time of wrk: {text}")
    return float(match[1]) * _UNITS[match[2]]


def wrk_command(case: Case, port: int, seconds: int, script: Path | None) -> list[str]:
    """Return the wrk command line. It uses one thread, because it shares a single core."""
    headers = (f"Host: {case.hostname}", *case.headers)
    return [
        *("wrk", "-t1", f"-c{case.connections}", f"-d{seconds}s", "--latency"),
        *("--timeout", _TIMEOUT),
        *(word for header in headers for word in ("-H", header)),
        *(("-s", str(script)) if script else ()),
        f"https://{case.hostname}:{port}{case.path}"
        if case.tls
        else f"http://127.0.0.1:{port}{case.path}",
    ]


def post_script(size: int) -> str:
    """Return a wrk script that posts `size` bytes."""
    return f'wrk.method = "POST"\nwrk.body = string.rep("x", {size})\n'


def tls_script() -> str:
    """Return a wrk script that requests a hostname but connects to loopback."""
    return """\
function wrk.resolve(host, service)
  wrk.addrs = wrk.lookup("127.0.0.1", service)
end
"""


def varied_script() -> str:
    """Return a wrk script that varies the URL, the per-user headers and the client address.

    Each request takes a single format call, because wrk shares its core with the upstream.
    Preparing the requests in advance would delay the start of an interleaved run by many slices.
    """
    return (
        f"local clients = {CLIENT_ADDRESSES}"
        + r"""
local random, format, floor = math.random, string.format, math.floor
local locales = {"en-US", "en-GB", "de-DE", "es-MX", "fr-FR", "ja-JP"}
local template, constant_headers, body

local function id()
  return random(0, 0x7fffffff)
end

function init(args)
  math.randomseed(os.time())
  hostnames = hostnames or {wrk.headers["Host"]}
  for _, name in ipairs({"Host", "Accept-Language", "Cookie", "Referer"}) do
    wrk.headers[name] = nil
  end
  body = wrk.body or ""
  wrk.headers["Content-Length"] = wrk.body and #body
  constant_headers = ""
  for name, value in pairs(wrk.headers) do
    constant_headers = constant_headers .. name .. ": " .. value .. "\r\n"
  end
  template = wrk.method .. " " .. wrk.path .. "items/%d?page=%d&search=%08x HTTP/1.1\r\n"
    .. "Host: %s\r\n%s"
    .. "Referer: " .. wrk.scheme .. "://%s/items/%d\r\n"
    .. "Accept-Language: %s,en;q=0.8\r\n"
    .. "Cookie: session=%08x%08x%08x%08x; visitor=%d; theme=dark\r\n"
    .. "traceparent: 00-%08x%08x%08x%08x-%08x%08x-00\r\n"
    .. "X-Forwarded-For: 198.18.%d.%d\r\n%s\r\n%s"
end

function request()
  local hostname, client = hostnames[random(#hostnames)], random(0, clients - 1)
  local conditional = ""
  if wrk.method == "GET" and random(3) == 1 then
    conditional = format('If-None-Match: "%08x"\r\n', id())
  end
  return format(
    template, id(), random(40), id(),
    hostname, constant_headers,
    hostname, id(),
    locales[random(#locales)],
    id(), id(), id(), id(), id(),
    id(), id(), id(), id(), id(), id(),
    floor(client / 256), client % 256, conditional, body
  )
end
"""
    )


def case_script(case: Case) -> str:
    """Return the wrk script that a case needs, or an empty string if it needs none."""
    parts = [
        post_script(case.body) if case.body else "",
        tls_script() if case.tls else "",
        varied_script() if case.varied else "",
    ]
    return "".join(parts)


def half_load_script(connections: int, highest_rps: float) -> str:
    """Return a wrk script that pauses randomly, so that clients send half of `highest_rps`."""
    # A client's cycle is its pause and one request. wrk pauses for whole milliseconds.
    mean_ms = 1000 * (2 * connections - 1) / highest_rps
    return f"""\
function delay()
  return math.floor(-{mean_ms:.4f} * math.log(1 - math.random()) + math.random())
end
"""


def rotation_script(hostnames: Sequence[str]) -> str:
    """Return a wrk script that sends each varied request to a random one of the hostnames."""
    names = ",".join(f'"{name}"' for name in hostnames)
    return f"hostnames = {{{names}}}\n{varied_script()}"


class Load:
    """A load generator that runs against one proxy for `seconds`.

    `script` replaces the wrk script that the case would otherwise use.

    Raises LoadFailed if the program is not installed.
    """

    def __init__(self, case: Case, port: int, seconds: int, script: Path | None) -> None:
        self._deadline = time.monotonic() + seconds + _GRACE_SECONDS
        self._folder = tempfile.TemporaryDirectory(prefix="smartgw-load-")
        if case.websocket:
            command = [
                *(sys.executable, "-m", "tests.bench.websocket", ECHO_HOSTNAME),
                *(str(port), str(case.connections), str(seconds)),
            ]
        elif case.streams:
            command = [
                *(sys.executable, "-m", "tests.bench.pageload", case.hostname),
                *(str(port), str(case.connections), str(seconds), str(case.streams)),
            ]
        else:
            if script is None and (text := case_script(case)):
                script = Path(self._folder.name, "case.lua")
                script.write_text(text)
            command = wrk_command(case, port, seconds, script)
        self._program = command[0]
        try:
            self._process = subprocess.Popen(
                command,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
                cwd=ROOT,
                env=os.environ | DEFAULT_OPENSSL_ENV,
                preexec_fn=partial(
                    die_with, os.getpid()
                ),  # A stopped process would never exit by itself.
            )
        except FileNotFoundError:
            self._folder.cleanup()
            raise LoadFailed(f"{self._program} is not installed") from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        with self._folder, self._process:
            self._process.kill()

    @property
    def finished(self) -> bool:
        """Whether the generator has exited or is long overdue."""
        return self._process.poll() is not None or time.monotonic() > self._deadline

    def run_for(self, seconds: float) -> None:
        """Resume the generator for a time, then pause it. Its connections stay open."""
        self._process.send_signal(signal.SIGCONT)
        time.sleep(seconds)
        self._process.send_signal(signal.SIGSTOP)

    def result(self) -> Result:
        """Wait for the generator to exit and return its result. Raises LoadFailed."""
        try:
            text, errors = self._process.communicate(timeout=self._deadline - time.monotonic())
        except subprocess.TimeoutExpired:
            raise LoadFailed(f"{self._program} did not end in time") from None
        if code := self._process.returncode:
            raise LoadFailed(errors.strip()[-1000:] or f"{self._program} ended {code}")
        return parse_wrk(text) if self._program == "wrk" else read_result(text)


def run(case: Case, port: int, seconds: int, script: Path | None) -> Result:
    """Run the load once against a proxy. Raises LoadFailed."""
    with Load(case, port, seconds, script) as load:
        return load.result()


def write_result(result: Result) -> str:
    """Serialize a result as one line for `read_result`."""
    return json.dumps(asdict(result))


def read_result(text: str) -> Result:
    """Parse the output of `write_result`. Raises LoadFailed for anything else."""
    try:
        return Result(**json.loads(text))
    except ValueError, TypeError:
        raise LoadFailed(text.strip()[-1000:] or "no result") from None
