"""Creates gateway tokens, for `smartgw invite gateway` and for the supervisor."""

import secrets
from typing import Any

from smartgw.cli.client import ApiClient
from smartgw.cli.errors import CommandError
from smartgw.features.hosts.tokens import SECRET_BYTES, digest_of, token_text
from smartgw.features.installation.invitation import (
    TOKEN_ID_PREFIX,
    Invitation,
)
from smartgw_hosts.protocol.addresses import format_authority, parse_address
from smartgw_hosts.protocol.identity import PublicKey


def create_invitation(api: ApiClient, *, uses: int, ttl: int) -> tuple[str, str, Any]:
    """Create a gateway token. Raises CommandError.

    Returns:
        The token's text, the cluster that it joins by default, and its resource in the API.
    """
    membership = api.get("/api/v3/membership")
    machines = [machine for machine in membership["machines"] if machine["state"] == "active"]
    if not machines:
        raise CommandError("no machine is active yet; see `smartgw machines`")
    # The gateway that responds is the only one that is known to be up.
    responder = api.get("/api/v3/status")["gateway"]["id"]
    machine = next((item for item in machines if item["id"] == responder), machines[0])
    keys = next(item["keys"] for item in membership["clusters"] if item["id"] == machine["cluster"])

    token_id = TOKEN_ID_PREFIX + secrets.token_hex(6)
    token = token_text(token_id, secrets.token_bytes(SECRET_BYTES))
    body = {
        "digest": digest_of(token.partition(".")[2]),
        "uses": uses,
        "ttl_seconds": ttl,
    }
    result = api.put(f"/api/v3/gateway-tokens/{token_id}", body)
    authority = format_authority(machine["address"], machine["ports"]["peers"])
    invitation = Invitation(
        url=parse_address(f"https://{authority}"),
        pins=tuple(map(PublicKey.parse, keys)),
        hostname=f"api.{membership['installation']['domain']}",
        token=token,
    ).encode()
    return invitation, machine["cluster"], result
