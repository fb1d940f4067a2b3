"""A service client that calls real gateways at their API hostname, for black-box tests."""

import json
from typing import Any
from urllib.parse import urlencode

from tests.support.api import issuer as issuing
from tests.support.clients.raw_http import RawResponse
from tests.support.gateways.gateway import Gateway
from tests.support.samples.catalogs import open_if_catalog


class Service:
    """Calls a gateway's API, on the public listener by default."""

    def __init__(self, gateway: Gateway) -> None:
        self.gateway = gateway
        self.token = issuing.token(exp=1 << 34)

    def call(self, method: str, path: str, body: object = None, *headers: str) -> RawResponse:
        """Send an API request and return the response."""
        request_headers = [f"Authorization: Bearer {self.token}", *headers]
        data = b""
        if body is not None:
            data = json.dumps(body).encode()
            request_headers.append("Content-Type: application/json")
        return self.gateway.request(issuing.API, path, method, *request_headers, body=data)

    def put(self, app_id: str, **app_fields: Any) -> dict[str, Any]:
        """Register an app or replace its settings."""
        response = self.call("PUT", f"/api/v3/apps/{app_id}", open_if_catalog(app_fields))
        assert response.status in (200, 201), response.body
        app: dict[str, Any] = json.loads(response.body)
        return app

    def explain(self, host: str, **params: str) -> dict[str, Any]:
        """Return the gateway's explanation of how it would handle a request."""
        response = self.call("GET", f"/api/v3/explain?{urlencode({'host': host, **params})}")
        assert response.status == 200, response.body
        explanation: dict[str, Any] = json.loads(response.body)
        return explanation


def reason(response: RawResponse) -> str | None:
    """Return the reason of a gateway error, or None for any other response."""
    try:
        return str(json.loads(response.body)["error"]["reason"])
    except ValueError, LookupError, TypeError:
        return None
