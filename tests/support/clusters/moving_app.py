"""An app that moves between the clusters of a `Federation`."""

import json
import threading
from typing import Any

from tests.support.apps.upstreams import Connection, Request, accept_websocket, per_request
from tests.support.clients.raw_http import Downstream, RawResponse
from tests.support.clusters.federation import Federation


class Shop:
    """An app whose hosts answer with their cluster.

    Requests to /slow wait for `release`, and so do those to /stream once their response has begun.

    Attributes:
        begun: The targets of the requests whose head has reached a host.
        received: The cluster and target of each request that has reached a host in full.
    """

    def __init__(self, federation: Federation, owner: str, *others: str, **record: object) -> None:
        self.federation = federation
        self.id = federation.app(owner)
        self.hostname = federation.hostname(self.id)
        self.release = threading.Event()
        self.begun: list[str] = []
        self.received: list[tuple[str, str]] = []
        assert self.api("PUT", "?wait=10", record)[0] == 200
        self.hosts = {cluster: self._host(cluster) for cluster in (owner, *others)}

    def _host(self, cluster: str) -> Any:
        def respond(connection: Connection, request: Request) -> None:
            if request.header_values("upgrade"):
                accept_websocket(connection, request)
                connection.wait_closed()
                return
            self.begun.append(request.raw_target.decode())
            connection.read_body(request)
            self.received.append((cluster, request.raw_target.decode()))
            if request.raw_target == b"/stream":
                connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n1")
                self.release.wait(60)
                connection.send(b"2")
                return
            if request.raw_target == b"/slow":
                self.release.wait(60)
            connection.reply(cluster.encode())

        return self.federation.host(cluster, self.id, per_request(respond))

    def api(self, method: str, path: str, body: object = None, at: str = "c1") -> tuple[int, Any]:
        gateway = self.federation.gateways[at]
        status, answer = gateway.internal(f"/api/v3/apps/{self.id}{path}", method, body)
        return status, json.loads(answer)

    def move(self, to: str, at: str = "c1", **options: object) -> Any:
        """Send one request of a move, and return the progress or the reason of the error."""
        while True:
            status, move = self.api("POST", "/move", {"to": to, **options}, at)
            if status != 200:
                return move["error"]["reason"]
            is_starting = any(row["reason"] == "starting" for row in move["unconfirmed"])
            if move["phase"] != "pausing" or not is_starting:
                return move

    def post(self, at: str, path: str = "/") -> RawResponse:
        return self.federation.gateways[at].request(self.hostname, path, "POST", body=b"order")

    def writers(self) -> list[bytes]:
        """Return the cluster that accepts a write through each gateway."""
        return [self.post(at).body for at in self.federation.gateways]

    def start_write(self, at: str, path: str, *headers: str, body: bytes = b"") -> Downstream:
        """Send a write without waiting for the response."""
        client = self.federation.gateways[at].downstream()
        lines = [f"POST {path} HTTP/1.1", f"Host: {self.hostname}", f"Content-Length: {len(body)}"]
        client.send("\r\n".join([*lines, *headers, "", ""]).encode(), body)
        return client
