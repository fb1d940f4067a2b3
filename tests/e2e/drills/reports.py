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

from tests.e2e.drills.demo_environment import DemoEnvironment, Program
from tests.support.gateway import wait_until
from tests.support.paths import REPO
from tests.support.servers import free_port

OWNER = "east"
"""The demo's cluster that owns `live`."""
Report = Callable[[DemoEnvironment], tuple[object, object]]
Answer = tuple[int, http.client.HTTPMessage, bytes]


def send_request(
    demo: DemoEnvironment,
    target: str,
    *,
    app: str = "live",
    entry_cluster: str = OWNER,
    method: str = "GET",
    request_headers: Mapping[str, str] | None = None,
    source: str = "127.0.0.1",
) -> Answer:
    """Send a request to an app on a new connection from the given local address."""
    connection = http.client.HTTPConnection(
        demo.clusters[entry_cluster]["http"], timeout=60, source_address=(source, 0)
    )
    with contextlib.closing(connection):
        host = f"{app}.{demo.facts['base_domain']}"
        connection.request(method, target, headers={"Host": host, **(request_headers or {})})
        answer = connection.getresponse()
        return answer.status, answer.headers, answer.read()


def received_headers(answer: Answer) -> dict[str, str]:
    """Return the headers that the app received, keyed by lowercase name."""
    return {name.lower(): value for name, value in json.loads(answer[2])["fields"]}


@contextlib.contextmanager
def hosts(demo: DemoEnvironment, *clusters: str) -> Iterator[list[Program]]:
    """Serve `live` from one host in each of these clusters, each with its own app process."""
    apps: list[Program] = []
    sidecars: list[Program] = []
    try:
        for cluster_id in clusters:
            port = free_port()
            argv = [sys.executable, "-m", "tests.e2e.drills.reported_app", str(port), str(port)]
            apps.append(demo.start(argv).wait_for_port(port))
            sidecars.append(demo.host("live", port, "--cluster", cluster_id))
        demo.smartgw("apps", "set", "live", "--limit", "100000").check_returncode()
        for cluster_id in demo.clusters:
            wait_until(
                lambda entry_cluster=cluster_id: (  # type: ignore[misc]
                    send_request(demo, "/", entry_cluster=entry_cluster)[0] == 200
                )
            )
        yield apps
    finally:
        demo.end(*sidecars, *apps)


def count_statuses(statuses: Iterator[int]) -> dict[int, int]:
    """Count the responses by status."""
    return dict(Counter(statuses))


# ---- hosts and clusters ----


def app_down(demo: DemoEnvironment) -> tuple[object, object]:
    """P01: no requests go to a host whose app is down behind its sidecar."""
    with hosts(demo, OWNER, OWNER) as (_, stopped_app):
        stopped_app.end()
        return count_statuses(send_request(demo, "/")[0] for _ in range(100)), {200: 100}


def app_down_under_load(demo: DemoEnvironment) -> tuple[object, object]:
    """P01b: a host that fails instantly has the fewest requests but must not attract traffic."""
    with hosts(demo, OWNER, OWNER) as (_, stopped_app), ThreadPoolExecutor(20) as pool:
        stopped_app.end()
        statuses = pool.map(lambda n: send_request(demo, f"/wait?s=0.3&{n}")[0], range(200))
        return count_statuses(statuses), {200: 200}


def app_down_in_owner(demo: DemoEnvironment) -> tuple[object, object]:
    """P01c: if the owner's app is down, another cluster serves reads and identifies itself."""
    with hosts(demo, *demo.clusters) as apps:
        apps[list(demo.clusters).index(OWNER)].end()
        answers = [
            send_request(demo, "/", entry_cluster=cluster_id) for cluster_id in demo.clusters
        ]
    named = [headers["x-failover-cluster"] not in (None, OWNER) for _, headers, _ in answers]
    return ([answer[0] for answer in answers], named), ([200] * 3, [True] * 3)


def slow_app(demo: DemoEnvironment) -> tuple[object, object]:
    """P02: a 15 s read completes and runs only once, regardless of the number of clusters."""
    with hosts(demo, *demo.clusters) as apps:
        status = send_request(demo, "/wait?s=15")[0]
        return (status, sum(app.output().count("/wait") for app in apps)), (200, 1)


def sticky(demo: DemoEnvironment) -> tuple[object, object]:
    """P03: a caller stays on one host when the app is configured as sticky."""
    with hosts(demo, OWNER, OWNER):
        done = demo.smartgw("apps", "set", "live", "--sticky", "cookie")
        if done.returncode:
            return done.stderr.strip().rpartition("\n")[2], "sticky callers"
        wait_until(
            lambda: send_request(demo, "/")[1]["Set-Cookie"],
            description="a cookie that names the host",
        )
        callers = [_instances_reached(demo) for _ in range(20)]
        demo.smartgw("apps", "set", "live", "--sticky", "off")
    return (max(map(len, callers)), len(set.union(*callers))), (1, 2)


def _instances_reached(demo: DemoEnvironment) -> set[str]:
    """Return the app instances that one caller with a cookie jar reaches in ten requests."""
    cookie, reached = "", set()
    for _ in range(10):
        _, headers, body = send_request(
            demo, "/", request_headers={"Cookie": cookie} if cookie else {}
        )
        cookie = (headers["Set-Cookie"] or cookie).partition(";")[0]
        reached.add(json.loads(body)["name"])
    return reached


# ---- client-supplied headers ----


def spoofed_headers(demo: DemoEnvironment) -> tuple[object, object]:
    """P04: clients cannot spoof the headers that apps trust from their proxy."""
    spoofed = {
        "X-Forwarded-Port": "6666",
        "X-Forwarded-Prefix": "//evil.example",
        "X-Forwarded-Ssl": "on",
        "SCRIPT_NAME": "/private",
        "Remote-User": "root",
    }
    with hosts(demo, OWNER):
        request_headers = received_headers(send_request(demo, "/", request_headers=spoofed))
    return sorted({name.lower() for name in spoofed} & set(request_headers)), []


def forwarded_header_only(demo: DemoEnvironment) -> tuple[object, object]:
    """P05: a load balancer that sends only the standard Forwarded header is trusted."""
    spoofed = {"Forwarded": "for=203.0.113.7;proto=https"}
    names = ("x-forwarded-for", "x-forwarded-proto")
    expected = ["203.0.113.7", "https"]
    demo.trust("127.0.0.2/32")

    def seen() -> list[str]:
        request_headers = received_headers(
            send_request(demo, "/", request_headers=spoofed, source="127.0.0.2")
        )
        return [request_headers[name] for name in names]

    with hosts(demo, OWNER):
        with contextlib.suppress(TimeoutError):
            wait_until(lambda: seen() == expected, timeout=10)
        return seen(), expected


# ---- responses ----


def early_hints(demo: DemoEnvironment) -> tuple[object, object]:
    """P06: a client that treats 103 as final still gets the right response to each request."""
    with hosts(demo, OWNER):
        connection = http.client.HTTPConnection(demo.clusters[OWNER]["http"], timeout=30)
        seen = []
        for target in ("/early", "/other"):
            connection.request("GET", target, headers={"Host": "live.smart-app.localhost"})
            answer = connection.getresponse()
            seen.append((answer.status, json.loads(answer.read() or b"{}").get("target")))
        connection.close()
    return seen, [(200, "/early"), (200, "/other")]


def exposed_headers(demo: DemoEnvironment) -> tuple[object, object]:
    """P07: browser scripts can read the headers that the app itself exposes."""
    origin = "http://page.example"
    target = "/field?Access-Control-Expose-Headers:+Upload-Offset"
    with hosts(demo, OWNER):
        demo.smartgw("apps", "set", "live", "--origins", origin).check_returncode()

        def names() -> str:
            answer = send_request(demo, target, request_headers={"Origin": origin})
            return answer[1]["Access-Control-Expose-Headers"] or ""

        wait_until(lambda: "X-RateLimit-Limit".lower() in names().lower(), description=names)
        seen = "upload-offset" in names().lower()
        demo.smartgw("apps", "set", "live", "--origins").check_returncode()
    return seen, True


# ---- zones ----


def unquoted_text(demo: DemoEnvironment) -> tuple[object, object]:
    """P08: TXT data with spaces is one string, or is rejected with a hint about quoting."""
    text = "v=spf1 include:_spf.example.net ~all"
    demo.smartgw("zones", "create", "spf.example", "--nameserver", "ns1.example.net.")
    done = demo.smartgw("zones", "set", "spf.example", "@", "TXT", text)
    if done.returncode:
        return "quote" in done.stderr.lower() or done.stderr[-200:], True
    exported = demo.smartgw("zones", "export", "spf.example").stdout
    return f'"{text}"' in exported or exported[-300:], True


def apex_without_a_dot(demo: DemoEnvironment) -> tuple[object, object]:
    """P09: a zone file whose apex lacks the trailing dot, as a major DNS provider exports it."""
    file = demo.folder / "example.org.zone"
    soa = "ns1.example.net. dns.example.net. 2045960243 10000 2400 604800 3600"
    file.write_text(
        f"example.org\t3600\tIN\tSOA\t{soa}\n"
        "example.org.\t3600\tIN\tNS\tns1.example.net.\nwww.example.org.\t60\tIN\tA\t192.0.2.1\n"
    )
    done = demo.smartgw("zones", "import", str(file))
    return done.returncode == 0 or "dot" in done.stderr or done.stderr[-300:], True


# ---- regressions ----


def expensive_targets(demo: DemoEnvironment) -> tuple[object, object]:
    """Unusual 8 KiB targets cost at most 1 ms more CPU time than a normal target."""
    marks = ("\u0315" * 2000 + "\u0316" * 2000).encode()
    targets = (
        marks + b"%2525252541",
        marks,
        b"%CC%95" * 670 + b"%CC%96" * 670 + b"%2525252541",
        "\ufdfa".encode() * 2600,
    )
    cluster = demo.clusters[_owner(demo, "shop")]
    plain = _cost(cluster, b"plain")
    extra_seconds = max(_cost(cluster, target) for target in targets) - plain
    return (
        "at most 1 ms" if extra_seconds <= 1e-3 else f"{extra_seconds * 1e3:.1f} ms",
        "at most 1 ms",
    )


def _cost(cluster: Mapping[str, Any], target: bytes) -> float:
    """Return the gateway's CPU seconds per request over 100 consecutive requests."""
    pid, count = cluster["pids"]["gateway"][0], 100
    before = _cpu_seconds(pid)
    with socket.create_connection(_parse_address(cluster["http"]), 60) as connection:
        data = _request("GET", b"/" + target, "shop", keep=True) * count
        threading.Thread(target=connection.sendall, args=(data,), daemon=True).start()
        answers = 0
        while answers < count and (part := connection.recv(1 << 20)):
            answers += part.count(b"HTTP/1.1 ")
    return (_cpu_seconds(pid) - before) / count


def reset_clients(demo: DemoEnvironment) -> tuple[object, object]:
    """Clients that reset connections are logged by address and do not affect other clients."""
    entry_cluster = next(
        candidate["id"]
        for candidate in demo.clusters.values()
        if candidate["id"] != _owner(demo, "shop")
    )
    log = demo.folder / "demo" / f"{entry_cluster}-access.log"
    before = log.stat().st_size
    stopping = threading.Event()

    def write(number: int) -> set[int]:
        statuses = set()
        while not stopping.is_set():
            source = f"127.9.{number}.{random.randint(1, 250)}"
            answer = send_request(
                demo,
                "/counter",
                app="shop",
                entry_cluster=entry_cluster,
                method="POST",
                source=source,
            )
            statuses.add(answer[0])
        return statuses

    with ThreadPoolExecutor(10) as others:
        writing = [others.submit(write, number) for number in range(10)]
        for _ in range(590):
            with socket.socket() as client:
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                client.connect(_parse_address(demo.clusters[entry_cluster]["http"]))
                client.sendall(_request("GET", b"/counter", "shop"))
            time.sleep(0.004)
        stopping.set()
        statuses = set.union(*(candidate.result() for candidate in writing))
    marker = send_request(demo, "/last", app="shop", entry_cluster=entry_cluster)[1]["X-Request-Id"]
    wait_until(lambda: marker in log.read_text(), description="the access log")
    with open(log, "rb") as file:
        file.seek(before)
        without_address = sum(b'"client_ip":"127.' not in line for line in file)
    return (without_address, statuses), (0, {200})


def delisted_cluster(demo: DemoEnvironment) -> tuple[object, object]:
    """A cluster that is removed from the directory still passes client addresses to apps."""
    owner = _owner(demo, "shop")
    entry_cluster = next(cluster_id for cluster_id in demo.clusters if cluster_id != owner)
    path = demo.folder / "demo" / "clusters.json"
    good = path.read_text()
    listed = json.loads(good)
    listed["clusters"] = [
        candidate for candidate in listed["clusters"] if candidate["id"] != entry_cluster
    ]
    send_request(demo, "/echo", app="shop", entry_cluster=entry_cluster)  # opens a peer connection
    _replace(path, json.dumps(listed))
    seen: Counter[str] = Counter()
    try:
        time.sleep(2.5)  # the list is read every two seconds
        for number in range(1200):
            source = f"127.88.{number % 200}.{number // 200 + 1}"
            status, _, body = send_request(
                demo, "/echo", app="shop", entry_cluster=entry_cluster, source=source
            )
            forwarded_for = re.search(rb'"X-Forwarded-For", "([^"]+)"', body)
            expected = (
                status == 200 and forwarded_for is not None and forwarded_for[1].decode() == source
            )
            seen[
                "right"
                if expected
                else f"{status}, as {forwarded_for and forwarded_for[1].decode()}"
            ] += 1
    finally:
        _replace(path, good)
    return dict(seen), {"right": 1200}


def planted_demo(demo: DemoEnvironment) -> tuple[object, object]:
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
        exported = b""
        while command.poll() is None and not exported:
            with contextlib.suppress(TimeoutError), server.accept()[0] as connection:
                exported = connection.recv(65_536)
        command.kill()
        command.wait()
    return token.encode() in exported, False


def silent_internal(demo: DemoEnvironment) -> tuple[object, object]:
    """Idle or incomplete connections to the internal listener time out."""
    closed = []
    for data in (b"", b"GET /healthz HTTP/1.1\r\nHost: "):
        connection = socket.create_connection(_parse_address(demo.clusters[OWNER]["internal"]), 40)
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


def unreadable_record(demo: DemoEnvironment) -> tuple[object, object]:
    """An unreadable record can be overwritten and deleted."""
    done = []
    for app, action in (("spoilt-1", "set"), ("spoilt-2", "delete")):
        subject = f"$KV.smartgw.apps.{app.encode().hex()}"
        with socket.create_connection(
            _parse_address(demo.clusters[OWNER]["nats"]), 5
        ) as nats_socket:
            nats_socket.recv(65_536)
            commands = f"PUB {subject} 2\r\n{{}}\r\nPING\r\n"
            nats_socket.sendall(b'CONNECT {"verbose":false}\r\n' + commands.encode())
            nats_socket.recv(65_536)
        time.sleep(1.0)
        result = demo.smartgw("apps", action, app)
        done.append(result.returncode == 0 or result.stderr.strip())
    return done, [True, True]


def _tests(*names: str) -> Report:
    """Return a check that runs existing tests, for cases that need a custom resolver."""

    def run(_: DemoEnvironment) -> tuple[object, object]:
        command = [sys.executable, "-m", "pytest", "-q", "--no-header", *names]
        done = subprocess.run(command, cwd=REPO, stdout=-1, stderr=subprocess.STDOUT, text=True)
        spoofed = done.stdout.strip().rpartition("\n")[2]
        return spoofed if done.returncode else "tests pass", "tests pass"

    run.__doc__ = f"By {names[0].partition('::')[2]}."
    return run


def _owner(demo: DemoEnvironment, app: str) -> str:
    return next(
        str(candidate["owner"]) for candidate in demo.facts["apps"] if candidate["app_id"] == app
    )


def _replace(path: Path, text: str) -> None:
    fresh = path.with_suffix(".new")
    fresh.write_text(text)
    fresh.replace(path)


def _parse_address(address: str) -> tuple[str, int]:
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
    "P01": app_down,
    "P01b": app_down_under_load,
    "P01c": app_down_in_owner,
    "P02": slow_app,
    "P03": sticky,
    "P04": spoofed_headers,
    "P05": forwarded_header_only,
    "P06": early_hints,
    "P07": exposed_headers,
    "P08": unquoted_text,
    "P09": apex_without_a_dot,
    "long-work": expensive_targets,
    "reset-clients": reset_clients,
    "off-the-list": delisted_cluster,
    "planted-demo": planted_demo,
    "silent-internal": silent_internal,
    "unreadable-record": unreadable_record,
    "names-away": _tests(
        "tests/integration/hosts/test_resolver.py::test_cached_addresses_are_used_during_a_dns_outage"
    ),
    "own-names": _tests(
        "tests/unit/dns/test_resolution.py::test_resolvers_are_not_trusted_for_local_names"
    ),
}


def run_report(demo: DemoEnvironment, name: str) -> bool:
    """Run one check, print its result, and return whether it passed."""
    report = REPORTS[name]
    sentence = (report.__doc__ or "").partition("\n")[0].partition(": ")
    description = sentence[2] or sentence[0]
    try:
        seen, expected = report(demo)
    except (OSError, http.client.HTTPException, subprocess.SubprocessError, ValueError) as error:
        seen, expected = f"{type(error).__name__} {error}", "an answer"
    good = seen == expected
    mismatch = "" if good else f"\n{'':<18} seen: {seen}; right: {expected}"
    print(f"{name:<18} {'good ' if good else 'FAULT'} {description}{mismatch}", flush=True)
    return good


def main(argv: Sequence[str]) -> int:
    """Run the checks and print how many passed."""
    parser = argparse.ArgumentParser("reports", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(REPORTS)}")
    args = parser.parse_args(argv)
    if unknown := set(args.names) - set(REPORTS):
        parser.error(f"no report {', '.join(sorted(unknown))}; there are {', '.join(REPORTS)}")
    temp_dir = tempfile.TemporaryDirectory(prefix="smartgw-reports-")
    with temp_dir as folder, DemoEnvironment(Path(folder)) as demo:
        results = [run_report(demo, name) for name in args.names or REPORTS]
    print(f"{sum(results)} passed, {len(results) - sum(results)} failed")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
