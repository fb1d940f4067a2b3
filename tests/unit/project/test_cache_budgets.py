"""The caches that clients, tenants or hosts can fill fit in 32 MiB for each process."""

import ast
from collections.abc import Iterator

from smartgw.features.apps import exposure, guard_changes, loading, parsed
from smartgw_dns import respond
from smartgw_hosts.cache import KIB, MAX_TOTAL_BYTES, MIB
from tests.support.paths import REPO

PACKAGES = ("smartgw", "hosts/smartgw_hosts", "dns/smartgw_dns", "certs/smartgw_certs")
OTHER_PROGRAMS = ("smartgw/cli/", "smartgw/client/", "smartgw/kubernetes/", "smartgw/machine/")

BOUNDS = {
    "every Cache and Memo": MAX_TOTAL_BYTES,
    "DNS responses": respond.MAX_CACHE_BYTES,
    "parsed rules": parsed._RULES.max_size,
    "errors of rules": loading._ERRORS.max_size,
    "changes of guards": guard_changes._RESULTS.max_size,
    "routes of old rules": exposure.MAX_UNUSED_BYTES,
    # The others limit the number of entries and the length of each. These are estimates.
    "HTTP/2 header lines": 1_024 * 750,
    "hostnames in the routing table": 3 * 1_024 * 340,
    "TLS sessions": 3 * 64 * 1_100,
    "short strings in pydantic": 16_384 * 120,
    "redirects of domain proofs in urllib": 128 * 16 * KIB,
}

FUNCTOOLS_BOUNDS = {
    "dns/smartgw_dns/doh_json.py:_cached_name": 128 * 1_500,
    "dns/smartgw_dns/doh_json.py:_cached_text": 128 * 1_700,
    "dns/smartgw_dns/zones/records.py:read_question_type": 128 * 200,
    "dns/smartgw_dns/zones/zone.py:intern_ttl": 1_000 * 150,
    "dns/smartgw_dns/zones/zone.py:type_text": 128 * 200,
    "hosts/smartgw_hosts/containers/pool.py:_tls_context": 8 * 40 * KIB,
    "hosts/smartgw_hosts/protocol/release.py:is_outdated": 64 * 400,
    "smartgw/features/models/data/models.py:__init__": 1_024 * 300,
    "smartgw/features/models/data/salts.py:salts_of": 512 * 600,
    "smartgw/proxy/sticky.py:_cookie_pattern": 512 * KIB,
    "smartgw/routing/clusters/forward_tokens.py:_encode_caller": 256 * KIB,
    "smartgw/routing/clusters/forward_tokens.py:_encode_hosts": 64 * KIB,
    "smartgw/routing/clusters/forward_tokens.py:_encoded": 256 * KIB,
    "smartgw/routing/clusters/forward_tokens.py:_template": 256 * 2 * KIB,
}
"""Caches whose validated input has a maximum length: the entries times the size of the largest."""

NOT_FILLED_BY_OUTSIDERS = {
    "dns/smartgw_dns/respond.py:_opt",
    "hosts/smartgw_hosts/protocol/addresses.py:_parse_listeners",
    "smartgw/base/os/memory.py:_open",
    "smartgw/control/api/filters.py:_with_tenant_field",
    "smartgw/control/api/models.py:page_of",
    "smartgw/control/api/openapi.py:_example",
    "smartgw/control/api/relay.py:_with_gateway_field",
    "smartgw/features/apps/cli/apps.py:policy_name",
    "smartgw/features/certificates/data/records.py:decode_recent",
    "smartgw/features/dashboard/pages.py:_compress",
    "smartgw/features/dns/api/zones.py:import_file",
    "smartgw/features/dns/failover.py:_update_pool",
    "smartgw/features/gateways/feature.py:__init__",
    "smartgw/features/hosts/containers.py:_accept",
    "smartgw/features/hosts/labels/plan.py:plan_labels",
    "smartgw/features/hosts/labels/policies.py:_choices",
    "smartgw/features/rollouts/records.py:_head",
    "smartgw/features/rollouts/records.py:_ids",
    "smartgw/proxy/limits/window.py:last_day_of_month",
    "smartgw/proxy/local_reply.py:date_line",
    "smartgw/proxy/plugins/header_syntax.py:_encoding_table",
    "smartgw/settings/scope.py:setting_scopes",
    "smartgw/state/kinds.py:_codec",
}
"""Caches of the code or of the current state, and caches that last for only one operation."""


def is_cache(node: ast.AST) -> bool:
    target = node.func if isinstance(node, ast.Call) else node
    return ast.unparse(target).removeprefix("functools.") in ("cache", "lru_cache")


def caches_in(node: ast.AST, scope: str = "") -> Iterator[str]:
    """Yield the name of each cached function with parameters, or the scope that creates one."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        scope = node.name
        if ast.unparse(node.args) and any(map(is_cache, node.decorator_list)):
            yield scope
    elif isinstance(node, ast.Call) and is_cache(node):
        yield scope
    elif not scope and isinstance(node, ast.Assign | ast.AnnAssign):
        scope = ast.unparse(node.targets[0] if isinstance(node, ast.Assign) else node.target)
    for child in ast.iter_child_nodes(node):
        yield from caches_in(child, scope)


def functools_caches() -> Iterator[str]:
    for package in PACKAGES:
        for path in (REPO / package).rglob("*.py"):
            name, source = path.relative_to(REPO).as_posix(), path.read_text()
            if "functools" in source and "cache" in source and not name.startswith(OTHER_PROGRAMS):
                yield from (f"{name}:{cache}" for cache in caches_in(ast.parse(source)))


def test_the_bounds_fit_in_32_mib() -> None:
    assert sum(BOUNDS.values()) + sum(FUNCTOOLS_BOUNDS.values()) <= 32 * MIB


def test_every_functools_cache_is_listed() -> None:
    assert set(functools_caches()) == FUNCTOOLS_BOUNDS.keys() | NOT_FILLED_BY_OUTSIDERS, (
        "functools limits entries, not bytes: use smartgw_hosts.cache, or list the cache here"
    )
