"""The packages of the project, and which of their modules may do I/O."""

import functools
from fnmatch import fnmatchcase
from pathlib import Path

from tests.support.paths import REPO

PACKAGES = {
    "smartgw_hosts": REPO / "hosts/smartgw_hosts",
    "smartgw_dns": REPO / "dns/smartgw_dns",
    "smartgw_certs": REPO / "certs/smartgw_certs",
    "smartgw": REPO / "smartgw",
}


def _patterns(table: str) -> list[str]:
    """Expand entries of the form `package: child child` into dotted names."""
    patterns = []
    package = ""
    for word in table.split():
        if word.endswith(":"):
            package = word.removesuffix(":")
        else:
            patterns.append(f"{package}.{word}")
    return patterns


# Modules and whole subpackages that may do I/O. `*` stands for any one name, so the conventional
# files of a new feature need no entry.
DOES_IO = _patterns("""
    smartgw: __main__ app cli client machine transport
    smartgw.base: allowance build certificate_keys encryption http_client os slices startup
        sorted_keys
    smartgw.control: api core credential_use feature handover last_uses limit_table monitor
        readiness recovery settings staleness status visits workers
    smartgw.control.health: compiled heartbeat_service nats_monitor queries redis_health
    smartgw.control.sync: acks applier
    smartgw.features: change_rules kinds
    smartgw.features.*: api cli data feature service settings
    smartgw.features.*.*: api cli feature service
    smartgw.features.apps: creation_times loading mistakes monitor preparation
    smartgw.features.apps.moves: doubt
    smartgw.features.certificates: acme bucket bucket_file listing served summaries uploads
    smartgw.features.certificates.probes: addresses client monitor schedule
    smartgw.features.certificates.remote: receiver source
    smartgw.features.certificates.supplied: checks
    smartgw.features.changes: backup earlier_history history stored_history
    smartgw.features.credentials: host_revocation join_tokens
    smartgw.features.credentials.keys: budget_groups_api
    smartgw.features.credentials.remote: authentication client
    smartgw.features.credentials.tokens: delegation expiry kinds oidc pending_sign_outs records
        sessions sessions_api tenant_api
    smartgw.features.dashboard: pages
    smartgw.features.distribution: downloads
    smartgw.features.dns: catalog failover shadows store
    smartgw.features.domains: addresses prober shared_target_api waiters
    smartgw.features.expiry: decision events
    smartgw.features.gateways: gateways_api host_access join_api lifecycle local machines_api
        ownership redundancy rotation
    smartgw.features.gateways.clusters: directory
    smartgw.features.hosts: cache expiry in_flight known_hosts registration siblings status trust
    smartgw.features.hosts.registry: discovery
    smartgw.features.hosts.tunnels: addresses departures enrollments handover handshakes inventories
        joining keys readiness replicas
    smartgw.features.remote: source
    smartgw.features.sign_in: failures form logins records revived
    smartgw.features.sign_in.links: pages records
    smartgw.features.status: apps avoided_hosts domain_propagation hostnames
    smartgw.features.status.outages: evidence reader store
    smartgw.features.tenants: admission deletion former memory names_api overview_api records
    smartgw.features.traffic: collector inventory lost_hosts messages models peers verdict
    smartgw.features.usage: balances_api callers owners remote_api report spending spool storage
        uploader
    smartgw.features.webhooks: outbox queue sender sources
    smartgw.kubernetes: admin_client applier cli connection controller lease listener_records
        release reporter watch
    smartgw.proxy: access_log api_responses app_rules chooser destination_guards encoded_bodies
        explain filters hooks https local_reply proxy readmission response_headers router selection
        targets trace_exporter tracer upstreams usage_meter waiting worker write_fence
    smartgw.proxy.auth: filter token_cache verified_tokens
    smartgw.proxy.limits: budget_counters counter deferred filter meter redis_client
        redis_connection redis_counter redis_discovery selector shared_counters shared_table
        table_counter
    smartgw.proxy.plugins: login_services password_checks password_failures rate_limit runner
    smartgw.proxy.plugins.python: interpreter process
    smartgw.settings: gateway keys load sections values
    smartgw.state: comparison disk_cache keyvalue lease nats_connection predecessor pruning service
        store tenant_queue view watcher writer
    smartgw.state.disk: folder
    smartgw.telemetry: detect_runtime recent_requests
    smartgw_certs: account dns_provider lexicon_process system_trust
    smartgw_dns: authority forwarder server
    smartgw_hosts: agent boot file_watch files joining keyfile machine middleware nats_client
        key_exchange pinned_tls resolver segments servers signals system tasks ticks write_guard
        listen_queue race text verified_tls version
    smartgw_hosts.containers: agent directory docker image_labels pool sleep
    smartgw_hosts.containers.kubernetes: client credentials external_names mirror source
    smartgw_hosts.deploy: app_check checks comparison control reads
    smartgw_hosts.http: early_responses http2_scheduler http2_session reader relay tls tls_client
        writer
    smartgw_hosts.ownership: source
    smartgw_hosts.protocol: rate_limited_log
    smartgw_hosts.sidecar: app_connection checks drain http loopback model_servers provider raw
        replies server spool uploads upstream
    smartgw_hosts.tunnel: agent connection dial http2_app known_gateways link pins returned_body
""")
# Modules that match DOES_IO but must stay pure.
PURE = _patterns("""
    smartgw.base.os: record_file
    smartgw.client: errors operator_proof suggest
    smartgw.control.api: models services
    smartgw.features.certificates.data: probe_nonce records source_plan validity
    smartgw.features.hosts.api: models
    smartgw.features.models.data: body_reader call call_reports caller_budgets cap_refusal
        call_limits decompression interruption json_strings key_mask ollama provider_fields
        token_counts
        event_stream fallback field_reader held_body layouts model_list operations output_counter
        plan requested_model response_ids salts usage
    smartgw.features.rollouts.data: traffic
    smartgw.features.usage.data: spending
    smartgw.transport: body_memory grpc_web headers http2_frames limit_headers websocket
    smartgw.transport.upstream: fair_queue url_health
    smartgw_hosts.joining: token token_text
    smartgw_hosts.nats_client: credentials
""")


def module_name(package: str, path: Path) -> str:
    """Return the dotted module name of a file in a package."""
    parts = path.relative_to(PACKAGES[package]).with_suffix("").parts
    return ".".join([package, *parts]).removesuffix(".__init__")


@functools.cache
def does_io(module: str) -> bool:
    """Return whether one of our modules may do I/O."""
    if any(matches(module, pattern) for pattern in PURE):
        return False
    return any(matches(module, pattern) for pattern in DOES_IO)


def matches(module: str, pattern: str) -> bool:
    """Return whether a pattern matches a module or one of its parent packages."""
    depth = pattern.count(".") + 1
    return fnmatchcase(".".join(module.split(".")[:depth]), pattern)
