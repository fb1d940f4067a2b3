"""`smartgw invite gateway`: creates the token with which a machine joins as a gateway."""

import argparse
import secrets
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from smartgw.cli.client import ApiClient, action, connect
from smartgw.cli.errors import CommandError
from smartgw.cli.output import abbreviate, listing, plural, print_result
from smartgw.cli.parser import argument, argument_type, int_in_range, parse_duration
from smartgw.features.hosts.tokens import SECRET_BYTES, digest_of, token_text
from smartgw.features.installation.invitation import (
    MAX_TTL_SECONDS,
    MAX_USES,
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


def run(args: argparse.Namespace) -> int:
    invitation, cluster, result = create_invitation(connect(args), uses=args.uses, ttl=args.ttl)
    lines = [
        # Break the line explicitly. Automatic wrapping would split the command when it is pasted.
        "smartgw join \\",
        invitation,
        "",
        f"Run this on the new machine, which joins cluster {cluster}. To join or create "
        "another cluster, add --cluster NAME.",
        "Keep the token secret, because it is as powerful as root on every gateway. It admits "
        f"{plural(args.uses, 'machines')} until {result['expires']}, or until the cluster key is "
        "rotated. To revoke it, run:",
        f"  smartgw join-tokens delete {result['token_id']}",
    ]
    return print_result(args, {**result, "join": invitation}, lines)


def fetch_gateway_tokens(api: ApiClient) -> list[Any]:
    return list(api.list_all("/api/v3/gateway-tokens", "tokens")["tokens"])


def gateway_token_table(tokens: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    rows = [
        (
            token["token_id"],
            f"{len(token['machines'])}/{token['uses']}",
            token["expires"],
            abbreviate(token["machines"], 4) or "-",
        )
        for token in tokens
    ]
    return listing(("GATEWAY TOKEN", "USED", "EXPIRES", "MACHINES"), rows, "")


def revoke_gateway_token(args: argparse.Namespace) -> int:
    connect(args).delete(f"/api/v3/gateway-tokens/{args.token_id}")
    text = f"token {args.token_id} is revoked; the machines that joined with it stay"
    return print_result(args, {"removed": args.token_id}, [text])


def _ttl(text: str) -> int:
    seconds = parse_duration(text)
    if seconds > MAX_TTL_SECONDS:
        raise ValueError(f"{text!r} is not a duration from 1s to 7d, such as 30m or 2h")
    return seconds


ACTION: Final = action(
    "create a token with which another machine joins as a gateway",
    argument(
        "--uses",
        metavar="N",
        type=int_in_range(1, MAX_USES),
        default=1,
        help="number of machines that can join with the token (default: 1)",
    ),
    argument(
        "--ttl",
        metavar="DURATION",
        type=argument_type(_ttl),
        default="1h",
        help="how long the token is valid, up to 7d (default: 1h)",
    ),
    run=run,
)
