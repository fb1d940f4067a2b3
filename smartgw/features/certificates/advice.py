"""What to do about each failure of a certificate order or a probe.

A failure's reason is a code, optionally followed by a colon and what the CA, the resolver or the
gateway observed. A fix may ask for a DNS change only if the gateway has looked up that record.
"""

from typing import Final, NamedTuple

from smartgw.features.certificates.probes.findings import CDN_FIXES
from smartgw.features.domains.hints import ASK_SUPPORT, PLATFORM_FAULT
from smartgw_hosts.shell import shell

INTERNAL_ERROR: Final = "internal error"
PAUSED: Final = "orders are paused, because the CA is not accepting them"
_WITHHELD: Final = "order_failed"
_POINT_DNS: Final = "point the name's DNS records to the gateways, and remove any other addresses"
_CHECK_NAME_SERVERS: Final = "check the domain's registration, name servers and DNSSEC signatures"

# These reasons describe only the domain, so its owner may read all of them.
_ABOUT_DOMAIN: Final[dict[str, str]] = {
    "no_address": "create an A, ALIAS or CNAME record that points the name to the gateways",
    "resolver_failed": _CHECK_NAME_SERVERS,
    "wrong_address": _POINT_DNS,
    "stray_address": _POINT_DNS,
    "unreachable": (
        "check that the name's DNS records point to the gateways or to a working CDN, and that "
        "no firewall blocks the HTTPS port"
    ),
    "http_unreachable": (
        "if this address is a gateway's, make its port 80 reachable, and otherwise remove it from "
        "DNS; if only the gateways cannot reach it, run `smartgw certs renew`"
    ),
    "http_answer": (
        "a different server answers at this address; if it is a CDN or shares a gateway's machine, "
        "make it forward /.well-known/ to the gateways, and otherwise remove the address from DNS"
    ),
    "address_refused": "replace this private address in DNS with a public one",
    "no_answer": _CHECK_NAME_SERVERS,
    "not_everywhere": "make sure that all of the zone's name servers are in sync",
    # ACME errors (RFC 8555 6.7). Only the CA knows which address or record it tried.
    "connection": "make sure that no firewall blocks port 80 for the CA",
    "dns": _CHECK_NAME_SERVERS,
    "unauthorized": (
        "make sure that the name leads only to the gateways, and that any CDN forwards "
        "/.well-known/acme-challenge/ to them"
    ),
    "rejectedIdentifier": "the CA does not issue for this name; use `smartgw certs upload`",
}
# The details of these may name gateways or ACME accounts, so tenants get only the code.
_CODE_ONLY: Final[dict[str, str | None]] = {
    **CDN_FIXES,
    "off": "upload a certificate, because acme.custom_domains is turned off",
    "gateway_resolver": (
        "repair the gateway's resolver, in /etc/resolv.conf or domains.resolvers, and allow "
        "outbound UDP and TCP port 53 to any address"
    ),
    "covered": None,
    "busy": None,
    "retired": "resume the app",
    "no_challenge": (
        "for a custom domain, add the _acme-challenge CNAME record that `smartgw domains show` "
        "lists, whose target the gateways must host, or upload a certificate with "
        "`smartgw certs upload`; for a base domain, run "
        "`smartgw certs dns-provider`, or delegate its hosted zone to the gateways"
    ),
    "caa": (
        "allow the CA in the domain's CAA records, and correct or remove any accounturi or "
        "validationmethods parameter"
    ),
    "limits": (
        "wait until earlier orders no longer count toward the CA's rate limits; apps under a base "
        "domain can instead share a wildcard certificate, see `smartgw certs dns-provider`"
    ),
    "rateLimited": "wait for the next attempt, which is planned for when the CA allows it",
    "the CA cannot be reached": "check the CA's status and the gateways' outbound connections",
    PAUSED: "wait for the next attempt",
    _WITHHELD: "the order is retried automatically; the operator sees the cause in `smartgw certs`",
}
FIXES: Final[dict[str, str | None]] = {
    **_ABOUT_DOMAIN,
    **_CODE_ONLY,
    # Only the operator can act on these.
    "port_taken": (
        "another server on this gateway's machine has port 80; make it forward /.well-known/ to "
        "the gateway's HTTP port, or stop it and run `smartgw gateways set-address --port "
        "http=80`, or validate through DNS with `smartgw certs dns-provider`"
    ),
    INTERNAL_ERROR: "this is a bug; report it with the traceback in the gateway's log",
    "dns_update": "allow the key in acme.dns_updates to change TXT records on this server",
    "dns_provider": "check the credentials, and store them with `smartgw certs dns-provider`",
    "dns_wildcard": "create this record, so that the challenge does not hide CNAME targets",
    "the CA refused the request": "check the ACME account with the CA, or configure another CA",
}
# What a domain's owner reads, who has neither the CLI nor the settings. For a reason that is not
# listed here, there is nothing that the owner can do.
_OWNER_FIXES: Final[dict[str, str | None]] = {
    **_ABOUT_DOMAIN,
    **CDN_FIXES,
    "unreachable": (
        "check that the name's DNS records point to the gateways or to a working CDN; if they do, "
        f"the cause is an outage or a firewall on the platform's side, so {ASK_SUPPORT}"
    ),
    "http_unreachable": (
        "if you added this address for another server, remove it from DNS; otherwise, the cause "
        f"is on the platform's side, so {ASK_SUPPORT}"
    ),
    "http_answer": (
        "a different server answers at this address; if it is your CDN, make it forward "
        f"/.well-known/, and if it is your old server, remove it from DNS; otherwise, {ASK_SUPPORT}"
    ),
    "connection": (
        "if you use a CDN, make it accept plain HTTP on port 80; otherwise, the cause is on the "
        f"platform's side, so {ASK_SUPPORT}"
    ),
    "rejectedIdentifier": "the CA does not issue for this name; provide your own certificate",
    "off": "provide your own certificate, because the platform does not order one for this name",
    "covered": None,
    "busy": None,
    "no_challenge": (
        "add the _acme-challenge CNAME record that is listed with the domain's records, or "
        "contact support if it exists already"
    ),
    "caa": _CODE_ONLY["caa"],
    "limits": "wait for the next attempt, which is planned for when the CA allows it",
    "rateLimited": _CODE_ONLY["rateLimited"],
}
_CAUSES: Final = {
    **dict.fromkeys(CDN_FIXES, "the CDN does not deliver the CA's requests"),
    **dict.fromkeys(("resolver_failed", "no_answer", "dns"), "DNS lookups of the name fail"),
    **dict.fromkeys(("limits", "rateLimited"), "the CA's rate limit has been reached"),
    **dict.fromkeys(("dns_update", "dns_provider"), "the DNS challenge could not be published"),
    "address_refused": "the name points to a private address",
    "busy": "other orders have to finish first",
    "caa": "the domain's CAA records do not allow this CA",
    "connection": "the CA could not connect",
    "covered": "another certificate covers the name",
    "dns_wildcard": "a wildcard DNS record is missing",
    "gateway_resolver": "the gateway cannot query DNS",
    "http_answer": "another server answers on port 80",
    "http_unreachable": "port 80 is unreachable",
    "no_address": "the name has no address in DNS",
    "no_challenge": "the gateways cannot prove control of the name to the CA",
    "not_everywhere": "the name servers disagree",
    "not_served": "the name is not served",
    "off": "automatic certificates are turned off for custom domains",
    "port_taken": "another server has port 80",
    "rejectedIdentifier": "the CA has rejected the name",
    "retired": "the app is suspended or retired",
    "stray_address": "the name has an extra address that is not a gateway's",
    "unauthorized": "the CA did not get the response to its challenge",
    "unreachable": "no gateway answers at the name's addresses",
    "wrong_address": "the name points to a different server",
    "the CA cannot be reached": "the CA cannot be reached",
    "the CA refused the request": "the CA refused the request",
    INTERNAL_ERROR: "the last order ended with an internal error",
    PAUSED: PAUSED,
    _WITHHELD: "the last order failed",
}
_NOT_RETRIED: Final = ("off", "covered", "busy", "retired", "limits", "rateLimited")


class Advice(NamedTuple):
    """A failure's reason as its reader may see it, and the fix if one is known."""

    reason: str
    fix: str | None


def failure_code(reason: str) -> str:
    """Return the part of a reason that anyone may read. The set of codes is bounded."""
    code = _code(reason)
    return code if not reason or code in _ABOUT_DOMAIN or code in _CODE_ONLY else _WITHHELD


def advise(reason: str, *, for_operator: bool = True) -> Advice:
    """Return the advice for a failure, for the operator or else for a tenant and its customers."""
    code = _code(reason)
    if for_operator or not reason:
        return Advice(reason, FIXES.get(code))
    visible = reason if code in _ABOUT_DOMAIN else failure_code(reason)
    return Advice(visible, _OWNER_FIXES.get(code, PLATFORM_FAULT))


def describe_failure(reason: str) -> str:
    """Return a reason as a sentence without its period, followed by what was observed."""
    code = _code(reason)
    cause, observed = _CAUSES.get(code), reason.removeprefix(code).removeprefix(":").strip()
    if cause is None:
        cause, observed = _CAUSES[_WITHHELD], reason
    if observed and not observed.startswith("("):
        observed = f"({observed})"
    return f"{cause[0].upper()}{cause[1:]} {observed}".rstrip()


def retry_command(name: str, reason: str) -> str | None:
    """Return the command that repeats a failed attempt now, or None if that cannot help."""
    if not reason or _code(reason) in _NOT_RETRIED:
        return None
    return shell(t"smartgw certs renew {name}")


def _code(reason: str) -> str:
    return reason.partition(":")[0].partition(" (")[0]
