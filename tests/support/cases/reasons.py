"""Translates the old error reasons and outcomes in case files to the current names."""

from typing import Any

REASONS = {
    "access_unknown": "access_policy_stale",
    "address_refused": "ip_denied",
    "bad_call": "invalid_request_body",
    "compressed_call": "unsupported_encoding",
    "counters_unavailable": "redis_unavailable",
    "head_too_large": "headers_too_large",
    "no_method": "route_method_not_allowed",
    "no_scope": "app_not_specified",
    "not_silent": "gateway_still_reporting",
    "over": "rollout_finished",
    "own_change": "self_approval",
    "owner_unclear": "owner_mismatch",
    "peer_silent": "peer_unresponsive",
    "plugin_head_too_large": "plugin_headers_too_large",
    "target_too_long": "uri_too_long",
    "upstream_silent": "upstream_unresponsive",
    "upstream_unproven": "upstream_unverified",
    "wave_open": "wave_in_progress",
}
OUTCOMES = {"limited": "rate_limited", "off": "disabled", "unknown": "not_found"}


def with_current_reason(expected: dict[str, Any], key: str = "reason") -> dict[str, Any]:
    """Return an expected result with the reason under `key` translated to its current name."""
    reason = expected.get(key)
    return {**expected, key: REASONS[reason]} if reason in REASONS else expected
