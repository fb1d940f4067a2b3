"""The state machine's connections to a real gateway, and the hosts of one example."""

import contextlib
import http.client
import io
import itertools
import json
from typing import Any, NamedTuple

from smartgw.cli.main import main
from smartgw.state.disk.bundle import GENERATION_HEADER
from smartgw_hosts.joining.token import JoinToken
from tests.support.api.api_keys import make_key
from tests.support.apps.upstreams import Connection, Script
from tests.support.clients.raw_http import Downstream, RawResponse
from tests.support.gateways.gateway import BROWSER_DOMAIN, Gateway, Host, wait_until
from tests.support.hosts.tunnel_hosts import TunneledHost
from tests.support.processes.servers import WAIT_TIMEOUT
from tests.support.sequences.model import (
    APPS,
    BLOCKED_STATUS,
    BROKEN_STATUS,
    PROBES,
    Outcome,
    Probe,
    Verdict,
)

API_HOSTNAME = f"api.{BROWSER_DOMAIN}"
"""The hostname of the form, which needs no HTTPS below localhost."""

Observation = dict[tuple[str, Probe], Outcome]
"""What each probe got from each app."""

_VERDICTS_BY_STATUS = {
    401: Verdict.NEEDS_CREDENTIAL,
    BLOCKED_STATUS: Verdict.BLOCKED,
    BROKEN_STATUS: Verdict.BROKEN,
}
_VERDICTS_BY_REASON = {
    "not_allowed": Verdict.NEEDS_CREDENTIAL,
    "ip_denied": Verdict.WRONG_NETWORK,
    "no_route": Verdict.NO_ROUTE,
    "route_method_not_allowed": Verdict.NO_ROUTE,
    "unknown_host": Verdict.NO_APP,
    "unresolved_upstream": Verdict.BYPASSES_POLICY,
    "no_upstream": Verdict.NO_HOST,
    "upstream_refused": Verdict.NO_HOST,
    "upstream_reset": Verdict.NO_HOST,
}


class Answer(NamedTuple):
    """A response of the API."""

    status: int
    body: Any
    generation: int

    @property
    def is_accepted(self) -> bool:
        return self.status < 300

    @property
    def reason(self) -> str:
        return "" if self.is_accepted else str(self.body["error"]["reason"])

    @property
    def warns_of_exposure(self) -> bool:
        return any(item["code"] == "exposed" for item in (self.body or {}).get("warnings", ()))


class Site:
    """One gateway for all examples, with connections that stay open."""

    def __init__(self, gateway: Gateway) -> None:
        self.gateway = gateway
        self.examples = itertools.count()
        _, self._api_key = make_key(gateway, "*")
        self._api = http.client.HTTPConnection(
            "127.0.0.1", gateway.internal_port, timeout=WAIT_TIMEOUT
        )
        self._clients: dict[str, Downstream] = {}

    def close(self) -> None:
        """Close the connections. They are opened again when needed."""
        self._api.close()
        while self._clients:
            self._clients.popitem()[1].close()

    def call(self, method: str, path: str, body: object = None) -> Answer:
        """Send a request to the API as the operator."""
        headers = {"Authorization": f"Bearer {self.gateway.operator_token()}"}
        if body is not None:
            headers["Content-Type"] = "application/json"
        data = None if body is None else json.dumps(body).encode()
        self._api.request(method, f"/api/v3/{path}", data, headers)
        response = self._api.getresponse()
        generation = int(response.getheader(GENERATION_HEADER, "0"))
        answer = Answer(response.status, json.loads(response.read() or b"null"), generation)
        assert answer.status < 500, answer
        return answer

    def run(self, *arguments: str) -> str:
        """Run a command, which must succeed, and return its output."""
        output = io.StringIO()
        with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
            status = main(arguments)
        assert status == 0, output.getvalue()
        return output.getvalue()

    def observe(self, app_ids: dict[str, str]) -> Observation:
        """Send all probes to all apps. They are pipelined, which saves most of a step's time."""
        requests = list(itertools.product(APPS, PROBES))
        for client in {probe.client for probe in PROBES}:
            if client not in self._clients:
                self._clients[client] = Downstream(self.gateway.public, source=client)
            self._clients[client].received.clear()
            own = ((app, probe) for app, probe in requests if probe.client == client)
            self._clients[client].send(
                *(probe.encode(app_ids[app], self._api_key) for app, probe in own)
            )
        return {
            (app, probe): _outcome(self._clients[probe.client].read_response())
            for app, probe in requests
        }

    def start_direct_host(self, app: str, app_id: str, host_id: str) -> Host:
        """Start an enrolled host, and wait until the gateway has verified it."""
        host = self.gateway.cluster.host(_script(app), app_id, host_id=host_id, wait=False)
        self._wait_for_host(host)
        return host

    def start_invited_host(self, app: str, app_id: str, token: JoinToken) -> TunneledHost:
        """Start a host that joins or returns with a token, and wait until it is connected."""
        host_id = f"host-{token.token_id}"
        host = TunneledHost(
            self.gateway.cluster,
            app_id,
            host_id,
            _script(app),
            token.urls,
            token=token.secret,
            pin=token.pins,
            pin_file=self.gateway.folder / f"{host_id}.pins",
        )
        try:
            self._wait_for_host(host)
        except BaseException:
            host.stop()
            raise
        return host

    def stop_host(self, host: Host | TunneledHost) -> None:
        """Stop a host. The gateway may take a moment to notice."""
        host.stop()
        if isinstance(host, Host):
            self.gateway.cluster.hosts.remove(host)

    def _wait_for_host(self, host: Host | TunneledHost) -> None:
        def read() -> Any:
            return self.call("GET", f"hosts/{host.host_id}").body

        wait_until(lambda: read().get("state") == "healthy", description=read)


def _script(app: str) -> Script:
    """Return a script that responds with its app and the mark of the route."""

    def script(connection: Connection) -> None:
        while True:
            request = connection.request()
            connection.upstream.requests.clear()
            connection.reply(f"{app} {request.header('x-route')}".encode())

    return script


def _outcome(response: RawResponse) -> Outcome:
    if response.status == 200:
        app, _, mark = response.body.decode().partition(" ")
        return Outcome(Verdict.SERVED, app, mark)
    if response.status in _VERDICTS_BY_STATUS:
        return Outcome(_VERDICTS_BY_STATUS[response.status])
    error = json.loads(response.body)["error"]
    if error["reason"] in _VERDICTS_BY_REASON:
        return Outcome(_VERDICTS_BY_REASON[error["reason"]])
    return Outcome(Verdict.UNEXPECTED, detail=f"{response.status} {error['reason']}")
