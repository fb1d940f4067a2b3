"""A service client that calls real gateways at their API hostname, for black-box tests."""

from __future__ import annotations

import json
from typing import Any
from urllib.parse import urlencode

from tests.support.api import issuer as issuing
from tests.support.gateway import Gateway
from tests.support.raw_http import Answer


class Service:
    """Calls a gateway's API, on the public listener by default."""

    def __init__(self, gateway: Gateway) -> None:
        self.gateway = gateway
        self.token = issuing.token(exp=1 << 34)

    def call(self, method: str, path: str, body: object = None, *fields: str) -> Answer:
        """Send an API request and return the response."""
        sent = [f"Authorization: Bearer {self.token}", *fields]
        data = b""
        if body is not None:
            data = json.dumps(body).encode()
            sent.append("Content-Type: application/json")
        return self.gateway.ask(issuing.API, path, method, *sent, body=data)

    def put(self, app_id: str, **members: Any) -> dict[str, Any]:
        """Register an app or replace its settings."""
        answer = self.call("PUT", f"/api/v3/apps/{app_id}", members)
        assert answer.status in (200, 201), answer.body
        app: dict[str, Any] = json.loads(answer.body)
        return app

    def explain(self, host: str, **asked: str) -> dict[str, Any]:
        """Return the gateway's explanation of how it would handle a request."""
        answer = self.call("GET", f"/api/v3/explain?{urlencode({'host': host, **asked})}")
        assert answer.status == 200, answer.body
        found: dict[str, Any] = json.loads(answer.body)
        return found


def reason(answer: Answer) -> str | None:
    """Return the reason of a gateway error, or None for any other response."""
    try:
        return str(json.loads(answer.body)["error"]["reason"])
    except (ValueError, LookupError, TypeError):
        return None
