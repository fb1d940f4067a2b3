"""Runs the OpenAI and Anthropic clients and a failing model through a gateway with budgets.

`python -m tests.e2e.drills.model_clients` runs the clients against the demo's model. The `llmock
[CALLS]` argument makes a host abort, reject and fail calls, and compares the logged cost of each
call with contract 14.16. The `issuer` argument signs in to oidc-provider-mock and calls with its
token. Packages are installed in a temporary directory.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

from tests.support.budget_gateway import CHAT, BudgetGateway, model
from tests.support.gateway import BASE_DOMAIN, Host, Sidecar, wait_until
from tests.support.paths import DATA_DIR
from tests.support.servers import die_with, free_port
from tests.support.upstreams import per_request

CLIENTS = DATA_DIR / "models/clients.py"
CALLS = 2_000
_FAULTS = (
    *("--stream-fault", "truncate=0.2", "--stream-fault", "disconnect=0.2"),
    *("--error-rate", "429=0.2", "--error-rate", "500=0.1"),
)


def install(folder: Path, *packages: str) -> dict[str, str]:
    """Install packages into a directory and return an environment that can import them."""
    uv = shutil.which("uv")
    pip = [uv, "pip", "install", "--python", sys.executable] if uv else []
    pip = pip or [sys.executable, "-m", "pip", "install"]
    subprocess.run([*pip, "-q", "--target", str(folder), *packages], check=True)
    return {**os.environ, "PYTHONPATH": str(folder)}


def clients(folder: Path) -> int:
    """Run the OpenAI and Anthropic clients with an API key."""
    environment = install(folder, "openai", "anthropic")
    with BudgetGateway(folder) as metered:
        host = metered.app(per_request(model), callers=["keys"], limit=40)
        expected = {"apps": [host.app]}
        status, body = metered.gateway.internal("/api/v3/keys", "POST", expected)
        assert status == 201, body
        key = json.loads(body)["key"]
        wait_until(lambda: grants_access(metered, host, key), description="the key applied")
        url = f"http://127.0.0.1:{metered.gateway.port}"
        argv = [sys.executable, str(CLIENTS), url, host.hostname, key]
        done = subprocess.run(argv, env=environment, capture_output=True, text=True)
        print(done.stdout + done.stderr)
        print(f"{len(done.stdout.splitlines())} things work, exit code {done.returncode}")
        return done.returncode


def grants_access(metered: BudgetGateway, host: Host, key: str) -> bool:
    """Return whether a key grants access to an app."""
    return (
        metered.gateway.request(host.hostname, "/v1/models", "GET", f"X-Api-Key: {key}").status
        < 400
    )


@contextmanager
def mock_server(folder: Path, package: str, *arguments: str) -> Iterator[int]:
    """Run a package's mock server with the given arguments and yield its port."""
    environment, port, parent = install(folder, package), free_port(), os.getpid()
    argv = [sys.executable, str(folder / "bin" / package), *arguments, "--port", str(port)]
    with subprocess.Popen(
        argv,
        env=environment,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        preexec_fn=lambda: die_with(parent),
    ) as process:
        try:
            wait_until(lambda: _is_listening(port), 120, package)
            yield port
        finally:
            process.terminate()


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def sign_in(port: int, subject: str) -> str:
    """Complete the authorization code flow and return the ID token (RFC 6749 4.1)."""
    form = {"Content-Type": "application/x-www-form-urlencoded"}
    client = "client_id=smart-apps&redirect_uri=http://localhost/"
    with closing(HTTPConnection("127.0.0.1", port)) as connection:
        target = f"/oauth2/authorize?{client}&response_type=code&scope=openid"
        connection.request("POST", target, f"sub={subject}", form)
        answer = connection.getresponse()
        answer.read()
        code = answer.headers["Location"].partition("?")[2]
        grant = f"{client}&client_secret=any&grant_type=authorization_code&{code}"
        connection.request("POST", "/oauth2/token", grant, form)
        return str(json.load(connection.getresponse())["id_token"])


def issuer(folder: Path) -> int:
    """Call a multi-worker gateway with tokens from an issuer configured only by its URL."""
    claims = json.dumps({"sub": "alice", "roles": ["invoker"]})
    with mock_server(folder / "issuer", "oidc-provider-mock", "--user-claims", claims) as port:
        url = f"http://127.0.0.1:{port}"
        auth = {"issuer": [{"issuer": url, "audience": "smart-apps", "roles": ["caller"]}]}
        with BudgetGateway(folder, {"auth": auth, "processes": {"workers": 2}}) as metered:
            host = metered.app(callers=[{"issuer": url, "role": "invoker"}])
            alice, bob = sign_in(port, "alice"), sign_in(port, "bob")
            forged = f"{alice.rpartition('.')[0]}.{bob.rpartition('.')[2]}"
            headers = [f"Authorization: Bearer {token}" for token in (alice, bob, forged)]
            statuses = [
                metered.call(host, {"messages": []}, CHAT, field).status for field in headers
            ]
    print(f"with the role, without it and forged: {statuses}")
    return int(statuses != [200, 403, 401])


def call_flaky_model(metered: BudgetGateway, hostname: str, number: int) -> tuple[str, int]:
    """Make a call and return its request ID and the cost expected from the response."""
    call: dict[str, object] = {
        "model": "m",
        "messages": [{"role": "user", "content": f"call {number:04}"}],
    }
    call |= {"max_tokens": 100, "stream": number % 4 > 0}
    if call["stream"]:
        call["stream_options"] = {"include_usage": True}
    data = json.dumps(call).encode()
    with metered.gateway.downstream() as client:
        head = f"POST {CHAT} HTTP/1.1\r\nHost: {hostname}\r\nAuthorization: Bearer x\r\n"
        last = b"Content-Type: application/json\r\nConnection: close\r\n"
        last += b"Content-Length: %d\r\n\r\n" % len(data)
        client.send(head.encode(), last, data)
        head_bytes, _, body = client.read_to_end().partition(b"\r\n\r\n")
    head = head_bytes.decode("latin1").lower()
    request_id = re.search(r"x-request-id: (\S+)", head)
    assert request_id is not None, head
    chunked = "transfer-encoding: chunked" in head
    complete = body.endswith(b"0\r\n\r\n") or not chunked
    status = int(head.split(" ")[1])
    if complete and (400 <= status < 500 or status == 503):
        return request_id[1], 1
    reported_usage = re.findall(rb'"usage": ?{[^{}]*"total_tokens": ?([0-9]+)', body)
    if reported_usage and (complete or b"[DONE]" in body):
        return request_id[1], int(reported_usage[-1])
    return request_id[1], 0  # 0 stands for the reserved amount


def check_failure_costs(folder: Path, count: int) -> int:
    """Call a model that fails in many ways, and check the cost of each call."""
    with (
        BudgetGateway(folder) as metered,
        mock_server(folder / "llmock", "llmock", "serve", *_FAULTS) as port,
    ):
        host_id, app = metered.cluster.new_host_id(), metered.cluster.new_app()
        with Sidecar(metered.cluster, host_id, [app], port):
            metered.put(app, protocol="llm", budget={"app": None, "caller": None}, limit=1_000_000)
            hostname = f"{app}.{BASE_DOMAIN}"
            with ThreadPoolExecutor(16) as pool:
                results = pool.map(
                    lambda number: call_flaky_model(metered, hostname, number), range(count)
                )
                expected = dict(results)
            lines = {line["request_id"]: line for line in metered.entries(app, count)}
    costs: Counter[str] = Counter()
    wrong = []
    for request_id, units in expected.items():
        line = lines[request_id]
        kind = "reserved" if not units else "refused" if units == 1 else "used"
        costs[f"{line['status']} {kind}"] += 1
        if line["units"] != (units or line["reserved_units"]) or not line["units"]:
            wrong.append(line)
    print(*wrong[:5], sep="\n")
    print(f"{count} calls: {dict(costs)}, {len(wrong)} charged otherwise than 14.16 says")
    return 1 if wrong else 0


def main(argv: list[str]) -> int:
    with tempfile.TemporaryDirectory(prefix="smartgw-models-") as folder:
        if argv[:1] == ["llmock"]:
            return check_failure_costs(Path(folder), int(argv[1]) if argv[1:] else CALLS)
        return (issuer if argv == ["issuer"] else clients)(Path(folder))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
