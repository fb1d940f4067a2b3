"""Problem types for managed certificates. The expiry problem is in `data/files.py`."""

from smartgw.state.problems import CHANGES_BLOCKED, NATS_DOWN
from smartgw.telemetry.problem import ProblemType, Severity

CERTIFICATE_MISSING = ProblemType(
    id="certificate_missing",
    severity=Severity.WARNING,
    message="There is no certificate yet for {name}{why}.",
    effect="HTTPS connections fail.",
    next="{next}",
    caused_by=(NATS_DOWN,),
)
CERTIFICATE_SYNC_FAILING = ProblemType(
    id="certificate_sync_failing",
    severity=Severity.WARNING,
    message="This remote gateway cannot receive certificates: {why}.",
    effect="Stored certificates are still served, but new and renewed ones are not.",
    next="Check state.dir and the gateways in state.sources.",
    caused_by=(CHANGES_BLOCKED,),
)
_GET_WILDCARD = (
    "To get one wildcard certificate for all apps, run: "
    "smartgw certs dns-provider {name} --provider NAME --credentials FILE"
)
CERTIFICATE_RATE_LIMITED = ProblemType(
    id="certificate_rate_limited",
    severity=Severity.WARNING,
    message="The CA's rate limit delays the certificates for {hostnames}. The gateways order at "
    "most 40 per domain in 7 days, and a tenant gets at most half of them.",
    effect="HTTPS fails for these names until earlier orders are 7 days old.",
    next=_GET_WILDCARD,
)
