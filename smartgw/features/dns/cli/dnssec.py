"""`smartgw zones sign`, `roll`, `unsign` and `check` (8.8 to 8.10)."""

import argparse
from collections.abc import Iterator, Mapping
from typing import Any

from smartgw.cli.client import ApiAnswer, ApiClient, action
from smartgw.cli.errors import CommandError
from smartgw.cli.output import clean, print_result, show, table
from smartgw.cli.parser import argument

_ZONE = argument("zone", metavar="ZONE", help="zone name")
ACTIONS = {
    "sign": action(
        "enable DNSSEC and print the DS record for the registrar",
        _ZONE,
        argument(
            "--force",
            action="store_true",
            help=(
                "offer the DS record immediately; safe only for a new zone that no resolver has "
                "cached"
            ),
        ),
    ),
    "rotate-key": action(
        "start a DNSSEC key rollover",
        _ZONE,
        argument(
            "--force",
            action="store_true",
            help="remove the old key during a rollover, even though resolvers may still need it",
        ),
    ),
    "unsign": action(
        "disable DNSSEC after the parent has removed the DS record",
        _ZONE,
        argument(
            "--graceful",
            dest="when_safe",
            action="store_true",
            help="ask the parent to remove the DS record, then stop signing automatically",
        ),
        argument(
            "--force",
            action="store_true",
            help="stop signing now, even though validating resolvers may fail",
        ),
    ),
    "check": action(
        "check the zone's and its parent's name servers; exit with 1 on a problem", _ZONE
    ),
}
_CALLS = {
    "sign": ("PUT", "dnssec"),
    "rotate-key": ("POST", "dnssec/roll"),
    "unsign": ("DELETE", "dnssec"),
    "check": ("GET", "check"),
}
_STATES = {
    "unsigned": "is not signed",
    "signed": "is signed; resolvers validate it once its parent has the DS",
    "anchored": "is anchored: it is signed, and its parent has the DS",
    "rolling": "is rolling: the old and the new key both sign",
    "unsigning": "is unsigning: it stays signed while resolvers may have its DS",
}


def run(api: ApiClient, zone: str, path: str, args: argparse.Namespace) -> int:
    """Run one of ACTIONS on the zone at this API path."""
    method, rest = _CALLS[args.action]
    flags = "&".join(f"{name}=true" for name in ("force", "when_safe") if vars(args).get(name))
    answer = api.request(method, f"{path}/{rest}?{flags}".removesuffix("?"))
    found = api.result(advised(answer, zone), name=zone)
    if args.json:
        print_result(args, found, ())
    elif args.action == "check":
        _show_signing(found["dnssec"])
        show(_checked(found))
    else:
        _show_signing(found)
        if found["state"] == "unsigned" and not found["parent_managed"]:
            show(["If you gave the registrar a DS record that is not published yet, withdraw it."])
    return 1 if found.get("problems") else 0


def advised(answer: ApiAnswer, zone: str) -> ApiAnswer:
    """Return the response, or raise CommandError with advice if unsigning was rejected."""
    if answer.detail("reason") in ("ds_present", "ds_expected", "parent_unknown"):
        raise CommandError(
            f"{answer.error}\n  to stop signing safely: smartgw zones unsign {zone} --graceful\n "
            " or add --force, which breaks the whole zone for resolvers that have its DS record"
        )
    return answer


def _show_signing(found: Mapping[str, Any]) -> None:
    show([f"{found['zone']} {_STATES[found['state']]}"])
    if not found["keys"]:
        return
    *old, key = found["keys"]
    if found["parent_managed"] or found["state"] == "unsigning":
        show([f"key tag: {key['key_tag']}", f"next: {found['next_step']}"])
        return
    if not key["ds_required"]:
        show(["", "Do NOT set this DS yet: resolvers would fail. See `next` below."])
    # Do not wrap these lines, because users copy the values.
    print(
        "",
        f"  key tag      {key['key_tag']}" + "".join(f" (old: {one['key_tag']})" for one in old),
        f"  algorithm    {key['algorithm']} (ECDSA P-256 with SHA-256)",
        f"  digest type  {key['digest_type']} (SHA-256)",
        f"  digest       {key['digest']}",
        "",
        clean(f"{found['zone']} IN DS {key['ds']}"),
        clean(f"{found['zone']} IN DNSKEY {key['flags']} 3 {key['algorithm']} {key['public_key']}"),
        "",
        sep="\n",
    )
    show([f"next: {found['next_step']}"])


def _checked(found: Mapping[str, Any]) -> Iterator[str]:
    servers = [
        (one["server"], str(one["serial"] or "-"), one["error"] or "ok") for one in found["servers"]
    ]
    parent = [
        (one["server"], ", ".join(map(str, one["key_tags"])) or "-", one["error"] or "ok")
        for one in found["parent"]
    ]
    own = ("this gateway", str(found["serial"]), "ok")
    yield from ("", *table([("NAME SERVER", "SERIAL", "STATE"), own, *servers]), "")
    if parent:
        yield from (*table([("PARENT", "DS", "STATE"), *parent]), "")
    yield from [f"problem: {problem}" for problem in found["problems"]] or ["no problems"]
