"""The packages of the project, and which of their modules may do I/O."""

from pathlib import Path

from tests.support.paths import REPO

PACKAGES = {
    "smartgw_hosts": REPO / "hosts/smartgw_hosts",
    "smartgw_dns": REPO / "dns/smartgw_dns",
    "smartgw_certs": REPO / "certs/smartgw_certs",
    "smartgw": REPO / "smartgw",
}
# Modules, or packages with all in them, that do I/O and decide nothing.
DOES_IO = {
    "smartgw.__main__",
    "smartgw.transport",
    "smartgw.admission.budget_counters",
    "smartgw.admission.meter",
    *("smartgw.admission.shared_counters", "smartgw.admission.store_connection"),
    "smartgw.admission.store_places",
    *("smartgw.apart", "smartgw.api"),
    *("smartgw.app", "smartgw.config.certificate_files", "smartgw.certificates"),
    "smartgw.executor",
    *("smartgw.changes.acceptance", "smartgw.changes.history", "smartgw.changes.judged_file"),
    "smartgw.cli",
    "smartgw.config.load",
    "smartgw.config.fields",
    *(
        "smartgw.domains.public_suffixes",
        "smartgw.domain_checks.prober",
        "smartgw.domain_checks.watcher",
    ),
    *("smartgw.domain_checks.web_file", "smartgw.domain_checks.wiring"),
    *("smartgw.demo", "smartgw.descriptors", "smartgw.exhaustion", "smartgw.gateway_bus"),
    "smartgw.backup",
    "smartgw.gateway_queries",
    "smartgw.http_client",
    "smartgw.listeners",
    *("smartgw.memory", "smartgw.nameserver"),
    "smartgw.peers.follow",
    "smartgw.peers.sources",
    "smartgw.peers.certificate",
    "smartgw.peers.whereabouts",
    *("smartgw.installation", "smartgw.native"),
    "smartgw.plugins.interpreter",
    *("smartgw.probes.core.answer", "smartgw.probes.look", "smartgw.probes.service"),
    "smartgw.probes.addresses",
    *("smartgw.rollouts.leader", "smartgw.rollouts.lease"),
    *("smartgw.rollouts.participant", "smartgw.rollouts.service"),
    "smartgw.processes",
    "smartgw.proxy",
    "smartgw.state",
    *("smartgw.scratch", "smartgw.trust"),
    "smartgw.usage.ledger",
    *("smartgw.wiring", "smartgw.watch"),
    "smartgw_certs.account",
    *("smartgw_dns.authority", "smartgw_dns.forwarder", "smartgw_dns.server"),
    *("smartgw_dns.update", "smartgw_dns.transfers.notifier", "smartgw.zones"),
    *("smartgw_hosts.agent", "smartgw_hosts.boot", "smartgw_hosts.pinned_tls"),
    "smartgw_hosts.ownership.source",
    "smartgw_hosts.tunnel.pins",
    "smartgw_hosts.write_guard",
    "smartgw.nats_monitor",
    "smartgw_hosts.bus.client",
    "smartgw_hosts.bus.connection",
    "smartgw_hosts.bus.queue",
    "smartgw_hosts.bus.requests",
    "smartgw_hosts.bus.user_key",
    "smartgw_hosts.registry.enrolment_file",
    "smartgw_hosts.keyfile",
    "smartgw_hosts.registry.discovery",
    "smartgw_hosts.middleware",
    *("smartgw_hosts.protocol.rate_limited_log", "smartgw_hosts.resolver"),
    "smartgw_hosts.tasks",
    *("smartgw_hosts.sidecar.deployments", "smartgw_hosts.sidecar.server"),
    *("smartgw_hosts.sidecar.provider", "smartgw_hosts.sidecar.replies"),
    "smartgw_hosts.sidecar.checks",
    "smartgw_hosts.sidecar.upstream",
    "smartgw_hosts.sidecar.http",
    "smartgw_hosts.sidecar.raw",
    *("smartgw_hosts.http.relay", "smartgw_hosts.http.http2_session", "smartgw_hosts.http.writer"),
    *("smartgw_hosts.http.http2_roles", "smartgw_hosts.tunnel.http2_app"),
    "smartgw_hosts.tunnel.known_gateways",
    *("smartgw_hosts.tunnel.agent", "smartgw_hosts.tunnel.connection", "smartgw_hosts.tunnel.dial"),
}
# Within a package that does I/O, what is pure all the same.
PURE = {
    *("smartgw.transport.headers", "smartgw.proxy.load_balancer", "smartgw.proxy.log_line"),
    "smartgw.proxy.plugins.circuit",
    *("smartgw.transport.upstream.fair_queue", "smartgw.proxy.sticky"),
    "smartgw.transport.upstream.url_health",
    *("smartgw.transport.websocket", "smartgw.api.models"),
    "smartgw.api.forms",
    *("smartgw.apart.portion", "smartgw.apart.taken", "smartgw.state.tenants"),
    "smartgw.api.page.tables",
    "smartgw.state.buckets",
    *("smartgw.certificates.records", "smartgw.certificates.sites"),
    *("smartgw.routing.names", "smartgw.state.records", "smartgw.state.rule_records"),
    *("smartgw.state.desired", "smartgw.state.durable", "smartgw.state.jetstream"),
    *("smartgw.state.zone_records", "smartgw.state.domain_records"),
    "smartgw.state.drain_records",
    *("smartgw.processes.messages", "smartgw.processes.reload"),
}


def module_name(package: str, path: Path) -> str:
    """Return the name that a file of a package is imported under."""
    parts = path.relative_to(PACKAGES[package]).with_suffix("").parts
    return ".".join([package, *parts]).removesuffix(".__init__")


def does_io(module: str) -> bool:
    """Tell whether a module of ours may do I/O."""
    return _within(module, DOES_IO) and not _within(module, PURE)


def _within(module: str, names: set[str]) -> bool:
    return any(module == name or module.startswith(f"{name}.") for name in names)
