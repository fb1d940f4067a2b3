"""Reproduces bugs reported against similar systems, and past regressions, on a running demo.

`python -m tests.e2e.drills.reports [NAME ...]` replays the input that triggered each bug and prints
one line for it, with the actual and expected values if they differ. It prints how many checks
passed and exits with 1 if any failed.
"""

from __future__ import annotations

import argparse
import contextlib
import http.client
import json
import os
import random
import re
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.e2e.drills.beside import Beside, Program
from tests.support.gateway import wait_until
from tests.support.paths import REPO
from tests.support.servers import free_port

OWNER = "east"
"""The demo's cluster that owns `live`."""
Report = Callable[[Beside], tuple[object, object]]
Answer = tuple[int, http.client.HTTPMessage, bytes]


def ask(
    beside: Beside,
    target: str,
    *,
    app: str = "live",
    at: str = OWNER,
    method: str = "GET",
    fields: Mapping[str, str] | None = None,
    source: str = "127.0.0.1",
) -> Answer:
    """Send a request to an app on a new connection from the given local address."""
    connection = http.client.HTTPConnection(
        beside.clusters[at]["http"], timeout=60, source_address=(source, 0)
    )
    with contextlib.closing(connection):
        host = f"{app}.{beside.facts['base_domain']}"
        connection.request(method, target, headers={"Host": host, **(fields or {})})
        answer = connection.getresponse()
        return answer.status, answer.headers, answer.read()


def told(answer: Answer) -> dict[str, str]:
    """Return the headers that the app received, keyed by lowercase name."""
    return {name.lower(): value for name, value in json.loads(answer[2])["fields"]}


@contextlib.contextmanager
def hosts(beside: Beside, *clusters: str) -> Iterator[list[Program]]:
    """Serve `live` from one host in each of these clusters, each with its own app process."""
    apps: list[Program] = []
    sidecars: list[Program] = []
    try:
        for cluster_id in clusters:
            port = free_port()
            argv = [sys.executable, "-m", "tests.e2e.drills.reported_app", str(port), str(port)]
            apps.append(beside.start(argv).listens(port))
            sidecars.append(beside.host("live", port, "--cluster", cluster_id))
        beside.smartgw("apps", "set", "live", "--limit", "100000").check_returncode()
        for cluster_id in beside.clusters:
            wait_until(lambda at=cluster_id: ask(beside, "/", at=at)[0] == 200)  # type: ignore[misc]
        yield apps
    finally:
        beside.end(*sidecars, *apps)


def counted(statuses: Iterator[int]) -> dict[int, int]:
    """Count the responses by status."""
    return dict(Counter(statuses))


# ---- hosts and clusters ----


def app_away(beside: Beside) -> tuple[object, object]:
    """P01: no requests go to a host whose app is down behind its sidecar."""
    with hosts(beside, OWNER, OWNER) as (_, away):
        away.end()
        return counted(ask(beside, "/")[0] for _ in range(100)), {200: 100}


def app_away_in_a_crowd(beside: Beside) -> tuple[object, object]:
    """P01b: a host that fails instantly has the fewest requests but must not attract traffic."""
    with hosts(beside, OWNER, OWNER) as (_, away), ThreadPoolExecutor(20) as crowd:
        away.end()
        statuses = crowd.map(lambda n: ask(beside, f"/wait?s=0.3&{n}")[0], range(200))
        return counted(statuses), {200: 200}


def app_away_in_the_owner(beside: Beside) -> tuple[object, object]:
    """P01c: if the owner's app is down, another cluster serves reads and identifies itself."""
    with hosts(beside, *beside.clusters) as apps:
        apps[list(beside.clusters).index(OWNER)].end()
        answers = [ask(beside, "/", at=cluster_id) for cluster_id in beside.clusters]
    named = [headers["x-failover-cluster"] not in (None, OWNER) for _, headers, _ in answers]
    return ([answer[0] for answer in answers], named), ([200] * 3, [True] * 3)


def slow_app(beside: Beside) -> tuple[object, object]:
    """P02: a 15 s read completes and runs only once, regardless of the number of clusters."""
    with hosts(beside, *beside.clusters) as apps:
        status = ask(beside, "/wait?s=15")[0]
        return (status, sum(app.printed().count("/wait") for app in apps)), (200, 1)


def sticky(beside: Beside) -> tuple[object, object]:
    """P03: a caller stays on one host when the app is configured as sticky."""
    with hosts(beside, OWNER, OWNER):
        done = beside.smartgw("apps", "set", "live", "--sticky", "cookie")
        if done.returncode:
            return done.stderr.strip().rpartition("\n")[2], "sticky callers"
        wait_until(
            lambda: ask(beside, "/")[1]["Set-Cookie"], description="a cookie that names the host"
        )
        callers = [_names_met(beside) for _ in range(20)]
        beside.smartgw("apps", "set", "live", "--sticky", "off")
    return (max(map(len, callers)), len(set.union(*callers))), (1, 2)


def _names_met(beside: Beside) -> set[str]:
    """Return the app instances that one caller with a cookie jar reaches in ten requests."""
    cookie, met = "", set()
    for _ in range(10):
        _, headers, body = ask(beside, "/", fields={"Cookie": cookie} if cookie else {})
        cookie = (headers["Set-Cookie"] or cookie).partition(";")[0]
        met.add(json.loads(body)["name"])
    return met


# ---- client-supplied headers ----


def lies(beside: Beside) -> tuple[object, object]:
    """P04: clients cannot spoof the headers that apps trust from their proxy."""
    said = {
        "X-Forwarded-Port": "6666",
        "X-Forwarded-Prefix": "//evil.example",
        "X-Forwarded-Ssl": "on",
        "SCRIPT_NAME": "/private",
        "Remote-User": "root",
    }
    with hosts(beside, OWNER):
        fields = told(ask(beside, "/", fields=said))
    return sorted({name.lower() for name in said} & set(fields)), []


def forwarded_alone(beside: Beside) -> tuple[object, object]:
    """P05: a load balancer that sends only the standard Forwarded header is trusted."""
    said = {"Forwarded": "for=203.0.113.7;proto=https"}
    names = ("x-forwarded-for", "x-forwarded-proto")
    right = ["203.0.113.7", "https"]
    beside.trust("127.0.0.2/32")

    def seen() -> list[str]:
        fields = told(ask(beside, "/", fields=said, source="127.0.0.2"))
        return [fields[name] for name in names]

    with hosts(beside, OWNER):
        with contextlib.suppress(TimeoutError):
            wait_until(lambda: seen() == right, timeout=10)
        return seen(), right


# ---- responses ----


def early_hints(beside: Beside) -> tuple[object, object]:
    """P06: a client that treats 103 as final still gets the right response to each request."""
    with hosts(beside, OWNER):
        connection = http.client.HTTPConnection(beside.clusters[OWNER]["http"], timeout=30)
        seen = []
        for target in ("/early", "/other"):
            connection.request("GET", target, headers={"Host": "live.smart-app.localhost"})
            answer = connection.getresponse()
            seen.append((answer.status, json.loads(answer.read() or b"{}").get("target")))
        connection.close()
    return seen, [(200, "/early"), (200, "/other")]


def exposed(beside: Beside) -> tuple[object, object]:
    """P07: browser scripts can read the headers that the app itself exposes."""
    origin = "http://page.example"
    target = "/field?Access-Control-Expose-Headers:+Upload-Offset"
    with hosts(beside, OWNER):
        beside.smartgw("apps", "set", "live", "--origins", origin).check_returncode()

        def names() -> str:
            answer = ask(beside, target, fields={"Origin": origin})
            return answer[1]["Access-Control-Expose-Headers"] or ""

        wait_until(lambda: "X-RateLimit-Limit".lower() in names().lower(), description=names)
        seen = "upload-offset" in names().lower()
        beside.smartgw("apps", "set", "live", "--origins").check_returncode()
    return seen, True


# ---- zones ----


def unquoted_text(beside: Beside) -> tuple[object, object]:
    """P08: TXT data with spaces is one string, or is rejected with a hint about quoting."""
    text = "v=spf1 include:_spf.example.net ~all"
    beside.smartgw("zones", "create", "spf.example", "--nameserver", "ns1.example.net.")
    done = beside.smartgw("zones", "set", "spf.example", "@", "TXT", text)
    if done.returncode:
        return "quote" in done.stderr.lower() or done.stderr[-200:], True
    shown = beside.smartgw("zones", "export", "spf.example").stdout
    return f'"{text}"' in shown or shown[-300:], True


def apex_without_a_dot(beside: Beside) -> tuple[object, object]:
    """P09: a zone file whose apex lacks the trailing dot, as a major DNS provider exports it."""
    file = beside.folder / "example.org.zone"
    soa = "ns1.example.net. dns.example.net. 2045960243 10000 2400 604800 3600"
    file.write_text(
        f"example.org\t3600\tIN\tSOA\t{soa}\n"
        "example.org.\t3600\tIN\tNS\tns1.example.net.\nwww.example.org.\t60\tIN\tA\t192.0.2.1\n"
    )
    done = beside.smartgw("zones", "import", str(file))
    return done.returncode == 0 or "dot" in done.stderr or done.stderr[-300:], True


# ---- regressions ----


def long_work(beside: Beside) -> tuple[object, object]:
    """Unusual 8 KiB targets cost at most 1 ms more CPU time than a normal target."""
    marks = ("\u0315" * 2000 + "\u0316" * 2000).encode()
    targets = (
        marks + b"%2525252541",
        marks,
        b"%CC%95" * 670 + b"%CC%96" * 670 + b"%2525252541",
        "\ufdfa".encode() * 2600,
    )
    cluster = beside.clusters[_owner(beside, "shop")]
    plain = _cost(cluster, b"plain")
    more = max(_cost(cluster, target) for target in targets) - plain
    return "at most 1 ms" if more <= 1e-3 else f"{more * 1e3:.1f} ms", "at most 1 ms"


def _cost(cluster: Mapping[str, Any], target: bytes) -> float:
    """Return the gateway's CPU seconds per request over 100 consecutive requests."""
    pid, count = cluster["pids"]["gateway"][0], 100
    before = _cpu_seconds(pid)
    with socket.create_connection(_place(cluster["http"]), 60) as connection:
        data = _request("GET", b"/" + target, "shop", keep=True) * count
        threading.Thread(target=connection.sendall, args=(data,), daemon=True).start()
        answers = 0
        while answers < count and (part := connection.recv(1 << 20)):
            answers += part.count(b"HTTP/1.1 ")
    return (_cpu_seconds(pid) - before) / count


def reset_clients(beside: Beside) -> tuple[object, object]:
    """Clients that reset connections are logged by address and do not affect other clients."""
    at = next(one["id"] for one in beside.clusters.values() if one["id"] != _owner(beside, "shop"))
    log = beside.folder / "demo" / f"{at}-access.log"
    before = log.stat().st_size
    over = threading.Event()

    def write(number: int) -> set[int]:
        statuses = set()
        while not over.is_set():
            source = f"127.9.{number}.{random.randint(1, 250)}"
            answer = ask(beside, "/counter", app="shop", at=at, method="POST", source=source)
            statuses.add(answer[0])
        return statuses

    with ThreadPoolExecutor(10) as others:
        writing = [others.submit(write, number) for number in range(10)]
        for _ in range(590):
            with socket.socket() as client:
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                client.connect(_place(beside.clusters[at]["http"]))
                client.sendall(_request("GET", b"/counter", "shop"))
            time.sleep(0.004)
        over.set()
        statuses = set.union(*(one.result() for one in writing))
    marker = ask(beside, "/last", app="shop", at=at)[1]["X-Request-Id"]
    wait_until(lambda: marker in log.read_text(), description="the access log")
    with open(log, "rb") as file:
        file.seek(before)
        nameless = sum(b'"client_ip":"127.' not in line for line in file)
    return (nameless, statuses), (0, {200})


def off_the_list(beside: Beside) -> tuple[object, object]:
    """A cluster that is removed from the directory still passes client addresses to apps."""
    owner = _owner(beside, "shop")
    at = next(cluster_id for cluster_id in beside.clusters if cluster_id != owner)
    path = beside.folder / "demo" / "clusters.json"
    good = path.read_text()
    listed = json.loads(good)
    listed["clusters"] = [one for one in listed["clusters"] if one["id"] != at]
    ask(beside, "/echo", app="shop", at=at)  # opens a peer connection
    _replace(path, json.dumps(listed))
    seen: Counter[str] = Counter()
    try:
        time.sleep(2.5)  # the list is read every two seconds
        for number in range(1200):
            source = f"127.88.{number % 200}.{number // 200 + 1}"
            status, _, body = ask(beside, "/echo", app="shop", at=at, source=source)
            told = re.search(rb'"X-Forwarded-For", "([^"]+)"', body)
            right = status == 200 and told is not None and told[1].decode() == source
            seen["right" if right else f"{status}, as {told and told[1].decode()}"] += 1
    finally:
        _replace(path, good)
    return dict(seen), {"right": 1200}


def planted_demo(beside: Beside) -> tuple[object, object]:
    """The operator token is not sent to an address from someone else's demo.json."""
    token = "production.service.token"
    with socket.create_server(("127.0.0.2", 0)) as server, tempfile.TemporaryDirectory() as folder:
        facts = {"clusters": [{"internal": f"127.0.0.2:{server.getsockname()[1]}"}]}
        (Path(folder) / ".demo").mkdir()
        (Path(folder) / ".demo/demo.json").write_text(json.dumps(facts))
        variables = {**os.environ, "SMARTGW_TOKEN": token, "PYTHONPATH": os.pathsep.join(sys.path)}
        variables.pop("SMARTGW_ENDPOINT", None)
        command = subprocess.Popen(
            [sys.executable, "-m", "smartgw", "status"],
            cwd=folder,
            env=variables,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        server.settimeout(0.1)
        shown = b""
        while command.poll() is None and not shown:
            with contextlib.suppress(TimeoutError), server.accept()[0] as connection:
                shown = connection.recv(65_536)
        command.kill()
        command.wait()
    return token.encode() in shown, False


def silent_internal(beside: Beside) -> tuple[object, object]:
    """Idle or incomplete connections to the internal listener time out."""
    closed = []
    for data in (b"", b"GET /healthz HTTP/1.1\r\nHost: "):
        connection = socket.create_connection(_place(beside.clusters[OWNER]["internal"]), 40)
        connection.sendall(data)
        closed.append(connection)
    ended = []
    for connection in closed:
        with connection:
            try:
                while connection.recv(65_536):
                    pass
                ended.append(True)
            except TimeoutError:
                ended.append(False)
    return ended, [True, True]


def unreadable_record(beside: Beside) -> tuple[object, object]:
    """An unreadable record can be overwritten and deleted."""
    done = []
    for app, action in (("spoilt-1", "set"), ("spoilt-2", "delete")):
        subject = f"$KV.smartgw.apps.{app.encode().hex()}"
        with socket.create_connection(_place(beside.clusters[OWNER]["nats"]), 5) as bus:
            bus.recv(65_536)
            told = f"PUB {subject} 2\r\n{{}}\r\nPING\r\n"
            bus.sendall(b'CONNECT {"verbose":false}\r\n' + told.encode())
            bus.recv(65_536)
        time.sleep(1.0)
        result = beside.smartgw("apps", action, app)
        done.append(result.returncode == 0 or result.stderr.strip())
    return done, [True, True]


def _tests(*names: str) -> Report:
    """Return a check that runs existing tests, for cases that need a custom resolver."""

    def run(_: Beside) -> tuple[object, object]:
        command = [sys.executable, "-m", "pytest", "-q", "--no-header", *names]
        done = subprocess.run(command, cwd=REPO, stdout=-1, stderr=subprocess.STDOUT, text=True)
        said = done.stdout.strip().rpartition("\n")[2]
        return said if done.returncode else "tests pass", "tests pass"

    run.__doc__ = f"By {names[0].partition('::')[2]}."
    return run


def _owner(beside: Beside, app: str) -> str:
    return next(str(one["owner"]) for one in beside.facts["apps"] if one["app_id"] == app)


def _replace(path: Path, text: str) -> None:
    fresh = path.with_suffix(".new")
    fresh.write_text(text)
    fresh.replace(path)


def _place(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host, int(port)


def _request(method: str, target: bytes, app: str, *, keep: bool = False) -> bytes:
    last = b"" if keep else b"Connection: close\r\n"
    line = b"%b %b HTTP/1.1\r\n" % (method.encode(), target)
    return line + b"Host: %b.smart-app.localhost\r\n%b\r\n" % (app.encode(), last)


def _cpu_seconds(pid: int) -> float:
    words = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(words[11]) + int(words[12])) / os.sysconf("SC_CLK_TCK")


REPORTS: Mapping[str, Report] = {
    "P01": app_away,
    "P01b": app_away_in_a_crowd,
    "P01c": app_away_in_the_owner,
    "P02": slow_app,
    "P03": sticky,
    "P04": lies,
    "P05": forwarded_alone,
    "P06": early_hints,
    "P07": exposed,
    "P08": unquoted_text,
    "P09": apex_without_a_dot,
    "long-work": long_work,
    "reset-clients": reset_clients,
    "off-the-list": off_the_list,
    "planted-demo": planted_demo,
    "silent-internal": silent_internal,
    "unreadable-record": unreadable_record,
    "names-away": _tests(
        "tests/integration/hosts/test_resolver.py::test_known_addresses_serve_while_the_dns_is_away"
    ),
    "own-names": _tests(
        "tests/unit/dns/test_resolution.py::test_nobody_else_is_believed_about_our_names"
    ),
}


def tried(beside: Beside, name: str) -> bool:
    """Run one check, print its result, and return whether it passed."""
    report = REPORTS[name]
    sentence = (report.__doc__ or "").partition("\n")[0].partition(": ")
    what = sentence[2] or sentence[0]
    try:
        seen, right = report(beside)
    except (OSError, http.client.HTTPException, subprocess.SubprocessError, ValueError) as error:
        seen, right = f"{type(error).__name__} {error}", "an answer"
    good = seen == right
    fault = "" if good else f"\n{'':<18} seen: {seen}; right: {right}"
    print(f"{name:<18} {'good ' if good else 'FAULT'} {what}{fault}", flush=True)
    return good


def main(argv: Sequence[str]) -> int:
    """Run the checks and print how many passed."""
    parser = argparse.ArgumentParser("reports", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(REPORTS)}")
    args = parser.parse_args(argv)
    if unknown := set(args.names) - set(REPORTS):
        parser.error(f"no report {', '.join(sorted(unknown))}; there are {', '.join(REPORTS)}")
    made = tempfile.TemporaryDirectory(prefix="smartgw-reports-")
    with made as folder, Beside(Path(folder)) as beside:
        results = [tried(beside, name) for name in args.names or REPORTS]
    print(f"{sum(results)} passed, {len(results) - sum(results)} failed")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
