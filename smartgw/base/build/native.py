"""Lists the modules that mypyc compiles, and loads the compiled versions.

Compiled modules are used only if they match the current source. Otherwise Python falls back to the
slower interpreted source. Wheels include them, and `smartgw compile` builds them.
"""

import hashlib
import importlib.util
import os
import sys
import sysconfig
from collections.abc import Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec
from pathlib import Path
from types import ModuleType

MODULES = (
    "smartgw_hosts.nats_client.queue",
    "smartgw.features.hosts.registry.health_checks",
    "smartgw_hosts.http.chunked",
    "smartgw_hosts.protocol.enrollment",
    "smartgw_hosts.http.syntax",
    "smartgw.features.hosts.registry.grants",
    "smartgw_hosts.http.heads",
    "smartgw.features.hosts.registry.leases",
    "smartgw.features.hosts.registry.pool",
    "smartgw.features.hosts.registry.records",
    "smartgw.features.hosts.registry.clock",
    "smartgw.features.hosts.registry.timers",
    "smartgw_hosts.protocol.messages",
    "smartgw_hosts.sidecar.app_connection",
    "smartgw_hosts.tunnel.connection",
    "smartgw_hosts.tunnel.headers",
    "smartgw_hosts.tunnel.http2_app",
    "smartgw_hosts.tunnel.windows",
    "smartgw.proxy.limits.budgets",
    "smartgw.transport.limit_headers",
    "smartgw.base.fair_share",
    "smartgw.proxy.limits.shared_table",
    "smartgw.proxy.limits.table",
    "smartgw.proxy.limits.window",
    "smartgw.features.models.data.body_reader",
    "smartgw.features.models.data.call",
    "smartgw.features.models.data.caller_budgets",
    "smartgw.features.models.data.event_stream",
    "smartgw.features.models.data.held_body",
    "smartgw.features.models.data.interruption",
    "smartgw.features.models.data.json_strings",
    "smartgw.features.models.data.layouts",
    "smartgw.features.models.data.field_reader",
    "smartgw.features.models.data.model_router",
    "smartgw.features.models.data.output_counter",
    "smartgw.features.models.data.token_counts",
    "smartgw.features.models.data.usage",
    "smartgw.transport.upstream.peer_pool",
    "smartgw.telemetry.traffic_counts",
    "smartgw.telemetry.usage_row",
    "smartgw.proxy.log_line",
    "smartgw.proxy.load_balancer",
    "smartgw.transport.client_address",
    "smartgw.telemetry.counters",
    "smartgw.transport.downstream.http1_server",
    "smartgw.transport.downstream.listener",
    "smartgw.transport.downstream.memory_levels",
    "smartgw.transport.downstream.overload",
    "smartgw.transport.downstream.socket_buffers",
    "smartgw.transport.http2_fields",
    "smartgw.transport.http2_frames",
    "smartgw_hosts.http.buffer_budget",
    "smartgw_hosts.http.reader",
    "smartgw_hosts.http.slicing",
    "smartgw_hosts.http.http2_scheduler",
    "smartgw_hosts.http.http2_session",
    "smartgw.transport.upstream.http2_client",
    "smartgw.transport.upstream.tunnel_client",
    "smartgw.transport.upstream.tunnel_pool",
    "smartgw.transport.upstream.container_pool",
    "smartgw.transport.upstream.url_pool",
    "smartgw.transport.downstream.http2_server",
    "smartgw.transport.downstream.https",
    "smartgw.transport.downstream.tls_server",
    "smartgw_hosts.http.tls",
    "smartgw_hosts.http.tls_client",
    "smartgw.proxy.https",
    "smartgw.transport.delivery",
    "smartgw.transport.exchange",
    "smartgw.transport.exchange_handler",
    "smartgw.routing.consumer",
    "smartgw.routing.credentials",
    "smartgw.routing.access_config",
    "smartgw.proxy.auth.token_cache",
    "smartgw.proxy.auth.verified_tokens",
    "smartgw.proxy.auth.filter",
    "smartgw.features.models.data.buffering",
    "smartgw.features.models.data.call_edits",
    "smartgw.features.models.data.filter",
    "smartgw.proxy.filters",
    "smartgw.proxy.forwarded_charges",
    "smartgw.proxy.hooks",
    "smartgw.transport.headers",
    "smartgw.proxy.limits.counter",
    "smartgw.proxy.limits.deferred",
    "smartgw.proxy.limits.filter",
    "smartgw.proxy.limits.meter",
    "smartgw.proxy.limits.query_budgets",
    "smartgw.proxy.limits.redis_counter",
    "smartgw.proxy.limits.selector",
    "smartgw.proxy.limits.table_counter",
    "smartgw.proxy.chooser",
    "smartgw.proxy.router",
    "smartgw.proxy.waiting",
    "smartgw.proxy.scoring",
    "smartgw.proxy.selection",
    "smartgw.proxy.targets",
    "smartgw.proxy.write_fence",
    "smartgw.transport.upstream.fair_queue",
    "smartgw_hosts.http.writer",
    "smartgw.proxy.proxy",
    "smartgw.proxy.response_headers",
    "smartgw.proxy.encoded_bodies",
    "smartgw.proxy.plugins.forward_auth",
    "smartgw.proxy.plugins.login_services",
    "smartgw.proxy.plugins.ip_filter",
    "smartgw.proxy.plugins.headers",
    "smartgw.proxy.plugins.rate_limit",
    "smartgw.proxy.plugins.python.plugin",
    "smartgw.proxy.plugins.python.process",
    "smartgw.proxy.plugins.runner",
    "smartgw.proxy.upstreams",
    "smartgw.proxy.usage_meter",
    "smartgw.transport.upstream.issue_clock",
    "smartgw.transport.upstream.pool",
    "smartgw.transport.upstream.host_pool",
    "smartgw.transport.upstream.pools",
    "smartgw.transport.body_memory",
    "smartgw.transport.timeouts",
    "smartgw.transport.scheduling",
    "smartgw.transport.upgrade",
    "smartgw.transport.upstream.http1_client",
    "smartgw.transport.websocket",
    "smartgw.routing.clusters.retries",
    "smartgw.routing.cors",
    "smartgw.routing.clusters.failover",
    "smartgw.routing.clusters.placement",
    "smartgw.routing.clusters.forward_tokens",
    "smartgw.base.client_ip",
    "smartgw.base.hostnames",
    "smartgw.routing.app_config",
    "smartgw.base.persistent_map",
    "smartgw.routing.host_candidate",
    "smartgw.routing.host_score",
    "smartgw.routing.snapshot",
    "smartgw.routing.wellknown",
    "smartgw.routing.rules.document",
    "smartgw.routing.rules.index",
    "smartgw.routing.rules.networks",
    "smartgw.routing.rules.paths",
    "smartgw.routing.rules.routed",
    "smartgw.routing.rules.table",
    "smartgw.routing.rules.weights",
)
"""Modules on the hot path of requests and host messages. Add a module only if a benchmark shows
that compiling it helps.
"""

LIBRARY = "smartgw_native"
"""The name of the shared library into which mypyc links all compiled modules."""
CODE_FILE = f"{LIBRARY}__mypyc{EXTENSION_SUFFIXES[0]}"

BUILD_LOCK = "compile.lock"
"""A file in the directory `VARIABLE` that is locked while a background build is under way."""
VARIABLE = "SMARTGW_NATIVE"
"""Set to `off` to ignore compiled modules, or to an absolute path to build them there."""

_ROOTS = Path(__file__).parents[3], Path(__file__).parents[3] / "hosts"
_active = False


def sources() -> dict[str, Path]:
    """Return the source file of each module."""
    paths = {}
    for module in MODULES:
        relative = Path(*module.split(".")).with_suffix(".py")
        paths[module] = next(
            (root / relative for root in _ROOTS if (root / relative).exists()), _ROOTS[0] / relative
        )
    return paths


def stub_file(module: str) -> str:
    """Return the file name of the stub library that imports a module from `CODE_FILE`.

    Each package has its own stub library. A single library would not work, because Python calls
    `PyInit_pool` for any module named `pool`, and several packages have such a module.
    """
    return module.rpartition(".")[0] + EXTENSION_SUFFIXES[0]


def is_checkout() -> bool:
    """Return whether the package is running from a source checkout."""
    return (_ROOTS[0] / "pyproject.toml").exists()


def build_dir(location: str | None = None) -> Path:
    """Return the directory of compiled modules for the current source and Python version.

    Args:
        location: Where to look if the environment has no build. It overrides `VARIABLE`.
    """
    digest = hashlib.sha256()
    for module, path in sources().items():
        # The file name includes the ABI tag, which all builds of a Python version share.
        digest.update(f"\0{module}\0{stub_file(module)}\0".encode() + path.read_bytes())
    folder = Path(LIBRARY, digest.hexdigest()[:16])
    candidates = [_ROOTS[0] / folder, sysconfig.get_path("platlib") / folder]
    location = location or os.environ.get(VARIABLE, "")
    if os.path.isabs(location):
        candidates.append(location / folder)
    return next(filter(Path.is_dir, candidates), candidates[-1])


def install() -> bool:
    """Install the import hook for compiled modules. Return False if no build matches.

    Set `SMARTGW_NATIVE=off` to disable compiled modules when debugging.
    """
    global _active
    if os.environ.get(VARIABLE) == "off":
        return False
    try:
        folder = build_dir()
        if not folder.is_dir():
            return False
    except OSError:
        return False
    sys.meta_path.insert(0, _Finder(folder))
    _active = True
    return True


def active() -> bool:
    """Return whether this process uses compiled modules."""
    return _active


class _Finder(MetaPathFinder):
    """Finds the compiled modules and their shared library."""

    def __init__(self, folder: Path) -> None:
        self._files = {module: folder / stub_file(module) for module in MODULES}
        self._files[f"{LIBRARY}__mypyc"] = folder / CODE_FILE

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        file = self._files.get(fullname)
        if file is None:
            return None
        return importlib.util.spec_from_file_location(fullname, file)
