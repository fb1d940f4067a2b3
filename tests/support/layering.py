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
    "smartgw.proxy.limits.budget_counters",
    "smartgw.proxy.limits.meter",
    *("smartgw.proxy.limits.shared_counters", "smartgw.proxy.limits.redis_connection"),
    "smartgw.proxy.limits.redis_discovery",
    *("smartgw.apart", "smartgw.api"),
    *("smartgw.app", "smartgw.features.certificates.data.files", "smartgw.certificates"),
    "smartgw.base.os.executor",
    *(
        "smartgw.control.sync.applier",
        "smartgw.features.changes.history",
        "smartgw.control.sync.nack_file",
    ),
    "smartgw.commands.main",
    "smartgw.base.settings.load",
    "smartgw.base.settings.core",
    *(
        "smartgw.features.domains.public_suffixes",
        "smartgw.features.domains.prober",
        "smartgw.features.domains.service",
    ),
    *("smartgw.features.domains.web_file", "smartgw.features.domains.wiring"),
    *(
        "smartgw.demo",
        "smartgw.base.os.descriptors",
        "smartgw.base.os.exhaustion",
        "smartgw.state.bus",
    ),
    "smartgw.backup",
    "smartgw.control.health.queries",
    "smartgw.base.http_client",
    "smartgw.base.os.listeners",
    *("smartgw.base.os.memory", "smartgw.features.dns.service"),
    "smartgw.features.clusters.directory",
    "smartgw.features.clusters.sources",
    "smartgw.transport.peer_tls",
    "smartgw.transport.upstream.peer_addresses",
    *("smartgw.installation", "smartgw.base.build.native"),
    "smartgw.proxy.plugins.python.interpreter",
    *(
        "smartgw.features.probes.data.extension",
        "smartgw.features.probes.client",
        "smartgw.features.probes.service",
    ),
    "smartgw.features.probes.addresses",
    *("smartgw.features.rollouts.leader", "smartgw.features.rollouts.lease"),
    *("smartgw.features.rollouts.participant", "smartgw.features.rollouts.service"),
    "smartgw.processes",
    "smartgw.proxy",
    "smartgw.state",
    *("smartgw.base.os.scratch", "smartgw.features.hosts.trust"),
    "smartgw.features.metering.service",
    *("smartgw.base.identity", "smartgw.control.health.monitor"),
    "smartgw_certs.account",
    *("smartgw_dns.authority", "smartgw_dns.forwarder", "smartgw_dns.server"),
    *("smartgw_dns.update", "smartgw_dns.transfers.notifier", "smartgw.zones"),
    *("smartgw_hosts.agent", "smartgw_hosts.boot", "smartgw_hosts.pinned_tls"),
    "smartgw_hosts.ownership.source",
    "smartgw_hosts.tunnel.pins",
    "smartgw_hosts.write_guard",
    "smartgw.control.health.nats_monitor",
    "smartgw_hosts.bus.client",
    "smartgw_hosts.bus.connection",
    "smartgw_hosts.bus.queue",
    "smartgw.state.requests",
    "smartgw_hosts.bus.user_key",
    "smartgw_hosts.file_watch",
    "smartgw_hosts.registry.enrolment_file",
    "smartgw_hosts.keyfile",
    "smartgw_hosts.registry.discovery",
    "smartgw_hosts.middleware",
    *("smartgw_hosts.protocol.rate_limited_log", "smartgw_hosts.resolver"),
    "smartgw_hosts.tasks",
    *("smartgw_hosts.sidecar.deployments", "smartgw_hosts.sidecar.server"),
    *("smartgw_hosts.sidecar.provider", "smartgw_hosts.sidecar.replies"),
    "smartgw_hosts.sidecar.upstream",
    "smartgw_hosts.sidecar.http",
    "smartgw_hosts.sidecar.raw",
    *("smartgw_hosts.http.relay", "smartgw_hosts.http.http2_session", "smartgw_hosts.http.writer"),
    *("smartgw_hosts.http.http2_session", "smartgw_hosts.tunnel.http2_app"),
    "smartgw_hosts.tunnel.agent",
    *("smartgw_hosts.tunnel.agent", "smartgw_hosts.tunnel.connection", "smartgw_hosts.tunnel.dial"),
}
# Within a package that does I/O, what is pure all the same.
PURE = {
    *("smartgw.transport.headers", "smartgw.proxy.load_balancer", "smartgw.proxy.log_line"),
    "smartgw.proxy.plugins.python.circuit",
    *("smartgw.transport.upstream.fair_queue", "smartgw.proxy.sticky"),
    "smartgw.transport.upstream.url_health",
    *("smartgw.transport.websocket", "smartgw.control.api.models"),
    "smartgw.api.forms",
    *("smartgw.features.remote.scope", "smartgw.features.remote.verify", "smartgw.state.tenants"),
    "smartgw.features.dashboard.tables",
    "smartgw.state.buckets",
    *("smartgw.features.certificates.data.records", "smartgw.features.certificates.sites"),
    *("smartgw.base.hostnames", "smartgw.state.kinds", "smartgw.features.apps.rule_records"),
    *("smartgw.state.desired", "smartgw.state.interface", "smartgw.state.jetstream"),
    *("smartgw.features.dns.records", "smartgw.features.domains.records"),
    "smartgw.features.hosts.drain_records",
    "smartgw.control.workers.reload",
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
