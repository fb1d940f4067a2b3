"""Reads the error reason that a gateway gives for an app."""

import json

from tests.support.gateways.gateway import Gateway, wait_until


def reason(gateway: Gateway, hostname: str) -> str:
    """Return the reason a request is rejected, or "" if it is served."""
    response = gateway.request(hostname, "/", "GET", "Accept: application/json")
    return "" if response.status == 200 else str(json.loads(response.body)["error"]["reason"])


def wait_reason(gateways: list[Gateway], hostname: str, expected: str) -> None:
    """Wait until all gateways return this reason for a hostname."""
    for gateway in gateways:
        wait_until(
            lambda gateway=gateway: reason(gateway, hostname) == expected,  # type: ignore[misc]
            description=f"{hostname}: {expected or 'served'}",
        )
        gateway.wait_until_settled()  # the response came from only one of its workers
