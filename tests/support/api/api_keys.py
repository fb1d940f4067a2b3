"""Creates protected apps and their API keys through the real API."""

import json
from typing import Any

from tests.support.gateways.gateway import Gateway
from tests.support.samples.catalogs import open_if_catalog


def register(gateway: Gateway, app: str, **fields: Any) -> None:
    """Create or replace an app."""
    query = "?force=true" if "tenant" in fields else ""  # its host may have registered it
    status, body = gateway.internal(f"/api/v3/apps/{app}{query}", "PUT", open_if_catalog(fields))
    assert status in (200, 201), body


def make_key(gateway: Gateway, *apps: str, **fields: Any) -> tuple[str, str]:
    """Create an API key and return its ID and text."""
    status, body = gateway.internal("/api/v3/keys", "POST", {"apps": apps, **fields})
    assert status == 201, body
    created = json.loads(body)
    return created["id"], created["key"]


def change_key(gateway: Gateway, method: str, path: str, body: object = None) -> dict[str, Any]:
    """Rotate, change or revoke a key."""
    status, response_body = gateway.internal(f"/api/v3/keys/{path}", method, body)
    assert status in (200, 204), response_body
    changed: dict[str, Any] = json.loads(response_body) if response_body else {}
    return changed
