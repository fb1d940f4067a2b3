"""The modules that make the core's decisions, and the fast tests that are nearest to them."""

from typing import NamedTuple


class Area(NamedTuple):
    """Modules to mutate, and the tests that must notice. Test paths are relative to `tests/`."""

    modules: tuple[str, ...]
    tests: tuple[str, ...]


AREAS = {
    "ownership": Area(
        modules=(
            "smartgw_hosts.ownership.clusters",
            "smartgw.features.apps.placement",
            "smartgw.features.apps.moves.confirmations",
            "smartgw.proxy.write_fence",
            "smartgw.routing.clusters.placement",
        ),
        tests=(
            "unit/hosts/test_formula.py",
            "unit/hosts/test_clusters.py",
            "unit/features/apps/moves/test_confirmations.py",
            "unit/features/apps/test_deleted_placement.py",
            "unit/features/apps/test_move_history.py",
            "unit/features/apps/test_ownership_model.py",
            "unit/features/apps/test_placement.py",
            "unit/features/apps/test_writable_fields.py",
            "unit/proxy/test_write_fence.py",
            "unit/routing/clusters/test_clusters.py",
            "unit/routing/clusters/test_placement.py",
        ),
    ),
    "failover": Area(
        modules=("smartgw.routing.clusters.failover", "smartgw.routing.clusters.retries"),
        tests=(
            "unit/routing/clusters/test_failover.py",
            "unit/routing/clusters/test_retries.py",
            "unit/proxy/test_attempts.py",
            "unit/proxy/test_chooser.py",
            "unit/proxy/test_router.py",
        ),
    ),
    "hosts": Area(
        modules=(
            "smartgw_hosts.protocol.challenge",
            "smartgw_hosts.protocol.enrollment",
            "smartgw_hosts.protocol.identity",
            "smartgw.features.hosts.tunnels.admission",
        ),
        tests=(
            "unit/hosts/test_challenge.py",
            "unit/hosts/test_enrollment.py",
            "unit/hosts/test_identity.py",
            "unit/features/hosts/test_trust.py",
            "unit/features/hosts/tunnels",
            "unit/transport/upstream/test_issue_clock.py",
            "integration/hosts/test_gateway_authentication.py",
            "cases/test_case_files.py::test_cases[data/tunnels/openings.jsonl]",
        ),
    ),
    "routing-wiring": Area(
        modules=(
            "smartgw.proxy.router",
            "smartgw.proxy.targets",
            "smartgw.proxy.chooser",
            "smartgw.proxy.worker.table_updater",
        ),
        tests=(
            "unit/proxy/test_attempts.py",
            "unit/proxy/test_chooser.py",
            "unit/proxy/test_router.py",
            "unit/proxy/test_waiting.py",
            "unit/proxy/test_write_fence.py",
            "integration/proxy/test_forwarding.py",
            "integration/proxy/worker/test_change_queue.py",
            "integration/features/apps",
            "integration/features/hosts/test_trust_wiring.py",
        ),
    ),
    "ownership-wiring": Area(
        modules=(
            "smartgw.features.apps.moves.api",
            "smartgw.features.apps.moves.doubt",
            "smartgw.features.apps.moves.feature",
            "smartgw.features.apps.moves.service",
            "smartgw.features.hosts.api.pin",
            "smartgw.features.hosts.notices",
            "smartgw_hosts.write_guard",
        ),
        tests=(
            "unit/features/apps/test_move_watcher.py",
            "unit/hosts/test_guard.py",
            "integration/features/apps",
            "integration/features/hosts/test_trust_wiring.py",
            "integration/hosts/test_guarded_middleware.py",
            "integration/hosts/test_write_guard.py",
        ),
    ),
    "hosts-wiring": Area(
        modules=(
            "smartgw.features.hosts.tunnels.handshakes",
            "smartgw.features.hosts.tunnels.enrollments",
            "smartgw.features.hosts.tunnels.service",
            "smartgw.features.hosts.registry.discovery",
            "smartgw.features.hosts.known_hosts",
            "smartgw.features.hosts.trust",
        ),
        tests=(
            "unit/features/hosts/test_known_hosts.py",
            "unit/features/hosts/test_trust.py",
            "unit/features/hosts/tunnels",
            "integration/features/hosts/registry/test_discovery.py",
            "integration/features/hosts/test_trust_wiring.py",
        ),
    ),
    "limits": Area(
        modules=("smartgw.proxy.limits.window", "smartgw.proxy.limits.table"),
        tests=("unit/proxy/limits",),
    ),
    "domains": Area(
        modules=("smartgw.features.domains.proofs", "smartgw.features.domains.lifecycle"),
        tests=(
            "unit/features/domains",
            "integration/features/domains/test_web_file.py",
            "cases/test_case_files.py::test_cases[data/domains/contests.tsv]",
            "cases/test_case_files.py::test_cases[data/domains/lives.jsonl]",
            "cases/test_case_files.py::test_cases[data/domains/looks.jsonl]",
            "cases/test_case_files.py::test_cases[data/domains/verdicts.tsv]",
        ),
    ),
    "dns": Area(
        modules=(
            "smartgw_dns.zones.catalog",
            "smartgw_dns.resolution",
            "smartgw_dns.rates",
        ),
        tests=(
            "unit/dns/test_catalog.py",
            "unit/dns/test_lookup.py",
            "unit/dns/test_rates.py",
            "unit/dns/test_rfc_examples.py",
            "unit/dns/test_respond.py",
            "unit/dns/test_resolution.py",
        ),
    ),
    "metering": Area(
        modules=(
            "smartgw.control.api.quotas",
            "smartgw.features.dns.api.resolve",
            "smartgw.proxy.limits.query_budgets",
        ),
        tests=("integration/features/dns/api/test_resolve.py",),
    ),
    "limits-wiring": Area(
        modules=(
            "smartgw.proxy.filters",
            "smartgw.proxy.forwarded_charges",
            "smartgw.proxy.limits.filter",
            "smartgw.proxy.limits.selector",
            "smartgw.proxy.limits.meter",
        ),
        tests=(
            "unit/proxy/limits",
            "unit/proxy/test_filter_table.py",
            "integration/proxy/limits/test_charge_paths.py",
            "integration/proxy/limits/test_limit_wiring.py",
            "integration/proxy/limits/test_meter.py",
        ),
    ),
    "domains-wiring": Area(
        modules=(
            "smartgw.features.domains.feature",
            "smartgw.features.domains.service",
            "smartgw.features.domains.prober",
            "smartgw.features.domains.api.claims",
            "smartgw.features.domains.api.endpoints",
            "smartgw.features.domains.api.models",
            "smartgw.features.domains.api.sessions",
        ),
        tests=(
            "unit/features/domains/test_prober.py",
            "unit/features/domains/test_watcher.py",
            "integration/features/domains/test_api.py",
            "integration/features/domains/test_domain_wiring.py",
            "integration/features/test_removed_members.py",
            "integration/features/domains/test_web_file.py",
            "cases/test_case_files.py::test_cases[data/domains/contests.tsv]",
        ),
    ),
    "dns-wiring": Area(
        modules=(
            "smartgw.features.dns.feature",
            "smartgw.features.dns.service",
            "smartgw_dns.forwarder",
        ),
        tests=(
            "integration/dns/test_forwarder.py",
            "integration/features/dns/test_dns_wiring.py",
        ),
    ),
}

SLOW_TESTS = (
    "every_short_script",
    "test_a_crowd_of_waiting_requests",
    "test_guarantees_hold_under_random_failures",
    "test_a_write_is_sent_only_to_the_current_owner_and_runs_once",
    "test_serialized_list_round_trips",
    "flood",
    "test_memory_per_caller",
    "test_a_full_key_takes_little_memory",
    "test_gateways_share_the_daily_checks",
    "workers_and_redis",
)
"""Parts of the names of tests that are left out, because every survivor would wait for them."""
