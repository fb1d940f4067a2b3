"""The reasons why an app or a hostname is not live. The API and the reference list them."""

from typing import Literal

OwnershipReason = Literal[
    "ownership_pending",
    "ownership_incorrect",
    "ownership_failing",
    "ownership_lost",
    "domain_unmapped",
    "domain_paused",
    "domain_taken",
    "domain_expired",
    "domain_released",
    "removed",
]
RoutingReason = Literal[
    "no_address",
    "resolver_failed",
    "wrong_address",
    "stray_address",
    "unreachable",
    "cdn_redirect_loop",
    "cdn_strict",
    "cdn_origin_error",
    "cdn_host_header",
    "cdn_sni",
    "cdn_certificate",
]
CertificateReason = Literal[
    "certificate_pending",
    "certificate_missing",
    "certificate_expiring",
    "certificate_expired",
    "certificate_not_yet_valid",
    "certificate_unreadable",
    "certificate_untrusted",
]
AppReason = Literal[
    "tenant_suspended",
    "app_suspended",
    "app_retired",
    "app_internal",
    "app_moving",
    "not_registered",
    "rules_loading",
    "rules_unreadable",
    "policy_missing",
    "policy_rejected",
    "policy_unusable",
    "policy_bypassed",
    "wake_failed",
    "no_hosts",
    "no_hosts_in_owner",
    "app_unreachable",
    "app_unhealthy",
    "hosts_drained",
    "hosts_unreachable",
    "no_matching_hosts",
    "some_hosts_down",
    "owner_unreachable",
    "owner_unlisted",
    "hosts_unknown",
    "upstream_missing",
    "upstream_unreachable",
    "deployment_down",
    "fixed_error",
    "requests_failing",
    "url_failing",
]
UncheckedReason = Literal["probe_pending", "status_unknown"]
StatusReason = Literal[
    OwnershipReason, RoutingReason, CertificateReason, AppReason, UncheckedReason
]
