"""Tenant quotas and their default limits."""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final, NamedTuple

from smartgw_hosts.shell import shell

MAX_QUOTA: Final = 1 << 40


class Quota(StrEnum):
    """A resource that is limited per tenant."""

    APPS = "apps"
    API_KEYS = "api_keys"
    BUDGET_GROUPS = "budget_groups"
    DOMAINS = "domains"
    SECRETS = "secrets"
    POLICIES = "policies"
    WEBHOOKS = "webhooks"
    HOSTS = "hosts"
    REMOTE_GATEWAYS = "remote_gateways"
    LISTENER_PORTS = "listener_ports"
    SUPPLIED_CERTIFICATES = "supplied_certificates"
    ROLLOUTS = "rollouts"
    STORED_BYTES = "stored_bytes"
    RULES_BYTES = "rules_bytes"
    MEMORY_BYTES = "memory_bytes"
    APP_SECRET_BYTES = "app_secret_bytes"
    CHECKED_URLS = "checked_urls"
    LIMIT_ENTRIES = "limit_entries"
    LIMIT_WINDOWS = "limit_windows"
    REGEXES = "regexes"
    WRITE_BYTES = "write_bytes"
    WRITES_PER_MINUTE = "writes_per_minute"
    WRITE_BYTES_PER_MINUTE = "write_bytes_per_minute"
    CONCURRENT_REQUESTS = "concurrent_requests"


class QuotaSpec(NamedTuple):
    """The definition of a quota.

    Attributes:
        default: The limit that applies unless the tenant's record overrides it.
        counts: A plural noun phrase that describes the limited resource.
        fix: Advice for a tenant that has reached the limit.
        protects_traffic: Whether the resource is consumed while serving traffic. If so, the default
            limit also applies when the operator writes on the tenant's behalf.
    """

    default: int
    counts: str
    fix: str
    protects_traffic: bool = False


QUOTAS: Final[Mapping[Quota, QuotaSpec]] = {
    Quota.APPS: QuotaSpec(1_000, "apps", "Delete an app"),
    Quota.API_KEYS: QuotaSpec(
        1_000,
        "API keys, including those revoked in the last 30 days",
        "Rotate an existing key instead of creating one",
    ),
    Quota.BUDGET_GROUPS: QuotaSpec(100, "budget groups", "Delete a budget group"),
    Quota.DOMAINS: QuotaSpec(
        1_000,
        "custom domains, including those removed in the last 30 days",
        "Remove a domain and wait for 30 days",
    ),
    Quota.SECRETS: QuotaSpec(1_000, "secrets", "Delete a secret"),
    Quota.POLICIES: QuotaSpec(100, "policies", "Delete a policy"),
    Quota.WEBHOOKS: QuotaSpec(5, "webhooks", "Delete a webhook"),
    Quota.HOSTS: QuotaSpec(
        200,
        "containers, and hosts that have joined or can still join with an app's join token",
        "Revoke a join token or remove containers",
    ),
    Quota.REMOTE_GATEWAYS: QuotaSpec(10, "remote gateways", "Remove a remote gateway"),
    Quota.LISTENER_PORTS: QuotaSpec(8, "ports of Kubernetes Gateways", "Delete a Gateway"),
    Quota.SUPPLIED_CERTIFICATES: QuotaSpec(
        200, "certificates from Kubernetes Secrets", "Use one certificate for several hostnames"
    ),
    Quota.ROLLOUTS: QuotaSpec(3, "rollouts in progress", "Complete or abort a rollout"),
    Quota.STORED_BYTES: QuotaSpec(16 << 20, "bytes of stored records", "Delete or shorten records"),
    Quota.RULES_BYTES: QuotaSpec(
        4 << 20,
        "bytes of rules, including the secrets they reference",
        "Shorten rules or secrets",
        protects_traffic=True,
    ),
    Quota.MEMORY_BYTES: QuotaSpec(
        64 << 20,
        "bytes of memory that the tenant's records take in each gateway",
        "Use fewer or simpler regular expressions, or fewer apps, routes and plugins",
        protects_traffic=True,
    ),
    Quota.APP_SECRET_BYTES: QuotaSpec(
        128 << 10,
        "bytes of secrets referenced by a single app's rules",
        "Use shorter secrets or fewer references to them",
        protects_traffic=True,
    ),
    Quota.CHECKED_URLS: QuotaSpec(
        100,
        "upstream URLs with a health check",
        "Remove `check` from an upstream",
        protects_traffic=True,
    ),
    Quota.LIMIT_ENTRIES: QuotaSpec(
        1_000,
        "distinct `rate_limit` plugin entries",
        "Use the same entry for several routes",
        protects_traffic=True,
    ),
    Quota.LIMIT_WINDOWS: QuotaSpec(
        8,
        "distinct `rate_limit` window lengths",
        "Reuse a window length",
        protects_traffic=True,
    ),
    # Even a short expression can occupy over 100 KiB in every worker.
    Quota.REGEXES: QuotaSpec(
        500, "regular expressions in routes", "Match by path or prefix", protects_traffic=True
    ),
    Quota.WRITE_BYTES: QuotaSpec(1 << 20, "bytes in a single API write", "Split the change"),
    Quota.WRITES_PER_MINUTE: QuotaSpec(600, "API writes per minute", "Retry later"),
    Quota.WRITE_BYTES_PER_MINUTE: QuotaSpec(
        16 << 20, "bytes written through the API per minute", "Retry later"
    ),
    Quota.CONCURRENT_REQUESTS: QuotaSpec(
        32, "API requests in progress", "Send fewer requests at once"
    ),
}


def exceeded_message(
    tenant: str, quota: Quota, *, limit: int, usage: int, needed: int, for_operator: bool = False
) -> str:
    """Return the error message for a request that would raise a tenant's usage to `needed`."""
    spec = QUOTAS[quota]
    option = t"--apps N" if quota is Quota.APPS else t"--quota {quota}=N"
    higher = "ask support for a higher limit."
    if for_operator:
        higher = shell(t"raise the limit: smartgw tenants set {tenant} {option}")
    counts = "" if spec.counts == quota.replace("_", " ") else f" ({spec.counts})"
    return (
        f'Tenant "{tenant}" would exceed its quota "{quota}"{counts}: the limit is '
        f"{limit:,}, the usage is {usage:,}, and this request needs {needed:,} in total. "
        f"{spec.fix}, or {higher}"
    )
