"""Helpers for running rollouts on real gateways with shared state."""

import json
import tomllib
from collections.abc import Iterable, Sequence
from typing import Any

from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, wait_until
from tests.support.processes.servers import WAIT_TIMEOUT

STICKY = {"sticky": {"header": "x-user"}}
"""An app record that identifies callers by header, so one client can act as many."""
USERS = [f"user-{number}" for number in range(60)]
UNMATCHED_RULES = {"routes": [{"name": "typo", "match": [{"prefix": "/nowhere"}]}]}


def marked_rules(marker: str) -> dict[str, Any]:
    """Return rules that add a marker to every response."""
    return {"plugins": [{"headers": {"response": {"set": {"X-Rules": marker}}}}]}


def gateway_name(gateway: Gateway) -> str:
    """Return a gateway's `cluster/gateway` name."""
    return f"{gateway.cluster.cluster_id}/{tomllib.loads(gateway.config.read_text())['gateway']}"


def call(gateway: Gateway, method: str, path: str, body: object = None) -> Any:
    """Call the API and return the response body."""
    return json.loads(gateway.internal(f"/api/v3/{path}", method, body)[1] or "{}")


def reason(response: dict[str, Any]) -> str | None:
    """Return the reason of an error response, or None for any other response."""
    return str(response["error"]["reason"]) if "error" in response else None


def wait_for_all_reports(gateways: Sequence[Gateway]) -> None:
    """Wait until each gateway has received reports from all the others."""
    names = {*map(gateway_name, gateways)}

    def knows_all(gateway: Gateway) -> bool:
        return names <= {*call(gateway, "PUT", "apps/hello?wait=1", {}).get("acked", ())}

    wait_until(lambda: all(map(knows_all, gateways)), 3 * WAIT_TIMEOUT)


def register(gateway: Gateway, app: str, record: object = STICKY) -> None:
    """Register an app with rules marked "old", and wait for all gateways."""
    change = {"apps": {app: record}, "rules": {app: marked_rules("old")}}
    names_tenant = isinstance(record, dict) and "tenant" in record
    response = call(gateway, "POST", "changes?wait=20", {**change, "force": names_tenant})
    assert response.get("acked"), response


def markers_by_user(gateway: Gateway, app: str, users: Iterable[str] = USERS) -> dict[str, str]:
    """Return the rules marker that each caller gets, or the status of its error."""
    markers = {}
    with gateway.downstream() as client:
        for user in users:
            head = f"GET / HTTP/1.1\r\nHost: {app}.{BASE_DOMAIN}\r\nX-User: {user}\r\n\r\n"
            client.send(head.encode())
            response = client.read_response("GET")
            markers[user] = (
                response.header("x-rules") if response.status == 200 else str(response.status)
            )
    return markers


def served_markers(gateways: Iterable[Gateway], app: str) -> list[set[str]]:
    """Return the set of markers that callers get at each gateway."""
    return [{*markers_by_user(gateway, app, USERS[:20]).values()} for gateway in gateways]


class RolloutDriver:
    """A rollout of a change, controlled through `gateway`."""

    def __init__(self, gateway: Gateway, rollout: object, **change: object) -> None:
        response = call(gateway, "POST", "changes", {**change, "rollout": rollout})
        assert response.get("rollout"), response
        self.gateway = gateway
        self.id: str = response["rollout"]["id"]

    def fetch(self) -> Any:
        """Return the rollout as the API reports it."""
        return call(self.gateway, "GET", f"rollouts/{self.id}")

    def act(self, act: str) -> str | None:
        """Perform an action and return the rejection reason, if any."""
        return reason(call(self.gateway, "POST", f"rollouts/{self.id}/{act}"))

    def wait_for_state(
        self, state: str, action: str = "", timeout: float = 3 * WAIT_TIMEOUT
    ) -> Any:
        """Perform an optional action and wait for a state."""
        assert not action or self.act(action) is None, self.fetch()
        wait_until(lambda: self.fetch().get("state") == state, timeout, self.fetch)
        return self.fetch()
