"""Reads the error reason that a gateway gives for an app."""

import json

from tests.support.gateway import Gateway, wait_until


def reason(gateway: Gateway, hostname: str) -> str:
    """Return the reason a request is rejected, or "" if it is served."""
    answer = gateway.ask(hostname, "/", "GET", "Accept: application/json")
    return "" if answer.status == 200 else str(json.loads(answer.body)["error"]["reason"])


def wait_reason(gateways: list[Gateway], hostname: str, wanted: str) -> None:
    """Wait until all gateways return this reason for a hostname."""
    for gateway in gateways:
        wait_until(
            lambda gateway=gateway: reason(gateway, hostname) == wanted,  # type: ignore[misc]
            what=f"{hostname}: {wanted or 'served'}",
        )
