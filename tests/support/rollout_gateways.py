"""Helpers for running rollouts on real gateways with shared state."""

import json
import tomllib
from collections.abc import Iterable, Sequence
from typing import Any

from tests.support.gateway import BASE_DOMAIN, Gateway, wait_until
from tests.support.servers import PATIENCE

STICKY = {"sticky": {"header": "x-user"}}
"""An app record that identifies callers by header, so one client can act as many."""
USERS = [f"user-{number}" for number in range(60)]
NOWHERE = {"routes": [{"name": "typo", "match": [{"prefix": "/nowhere"}]}]}


def marked(mark: str) -> dict[str, Any]:
    """Return rules that add a marker to every response."""
    return {"plugins": [{"headers": {"response": {"set": {"X-Rules": mark}}}}]}


def name_of(gateway: Gateway) -> str:
    """Return a gateway's `cluster/gateway` name."""
    return f"{gateway.cluster.cluster_id}/{tomllib.loads(gateway.config.read_text())['gateway']}"


def call(gateway: Gateway, method: str, path: str, body: object = None) -> Any:
    """Call the API and return the response body."""
    return json.loads(gateway.internal(f"/api/v3/{path}", method, body)[1] or "{}")


def reason(answer: dict[str, Any]) -> str | None:
    """Return the reason of an error response, or None for any other response."""
    return str(answer["error"]["reason"]) if "error" in answer else None


def acquainted(gateways: Sequence[Gateway]) -> None:
    """Wait until each gateway has received reports from all the others."""
    names = {*map(name_of, gateways)}

    def knows(gateway: Gateway) -> bool:
        return names <= {*call(gateway, "PUT", "apps/hello?wait=1", {}).get("acked", ())}

    wait_until(lambda: all(map(knows, gateways)), 3 * PATIENCE)


def register(gateway: Gateway, app: str, record: object = STICKY) -> None:
    """Register an app with rules marked "old", and wait for all gateways."""
    change = {"apps": {app: record}, "rules": {app: marked("old")}}
    answer = call(gateway, "POST", "changes?wait=20", change)
    assert answer.get("acked"), answer


def marks(gateway: Gateway, app: str, users: Iterable[str] = USERS) -> dict[str, str]:
    """Return the rules marker that each caller gets, or the status of its error."""
    found = {}
    with gateway.downstream() as client:
        for user in users:
            head = f"GET / HTTP/1.1\r\nHost: {app}.{BASE_DOMAIN}\r\nX-User: {user}\r\n\r\n"
            client.send(head.encode())
            answer = client.read_response("GET")
            found[user] = answer.header("x-rules") if answer.status == 200 else str(answer.status)
    return found


def served(gateways: Iterable[Gateway], app: str) -> list[set[str]]:
    """Return the set of markers that callers get at each gateway."""
    return [{*marks(gateway, app, USERS[:20]).values()} for gateway in gateways]


class Rolling:
    """A rollout of a change, controlled through `gateway`."""

    def __init__(self, gateway: Gateway, rollout: object, **change: object) -> None:
        answer = call(gateway, "POST", "changes", {**change, "rollout": rollout})
        assert answer.get("rollout"), answer
        self.gateway = gateway
        self.id: str = answer["rollout"]["id"]

    def shown(self) -> Any:
        """Return the rollout as the API reports it."""
        return call(self.gateway, "GET", f"rollouts/{self.id}")

    def act(self, act: str) -> str | None:
        """Perform an action and return the rejection reason, if any."""
        return reason(call(self.gateway, "POST", f"rollouts/{self.id}/{act}"))

    def reach(self, state: str, act: str = "", within: float = 3 * PATIENCE) -> Any:
        """Perform an optional action and wait for a state."""
        assert not act or self.act(act) is None, self.shown()
        wait_until(lambda: self.shown().get("state") == state, within, self.shown)
        return self.shown()
