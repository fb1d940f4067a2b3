"""Checks that an environment of the installer can run, before anything is switched to it.

A package can be installed without an error and still be unusable, because it lacks a dependency
or needs a newer C library or processor. Only loading the code shows that.
"""

import importlib
from typing import Final

from smartgw.base.build.extras import role_for
from smartgw.base.os.programs import find_nats_server, find_valkey, version_of
from smartgw.cli.main import COMMANDS, SUBCOMMANDS

_LAZY_HOST_MODULES: Final = (
    "smartgw_hosts.containers.docker",
    "smartgw_hosts.containers.kubernetes.client",
    "smartgw_hosts.http.http2_session",
    "smartgw_hosts.nats_client.client",
    "smartgw_hosts.tunnel.dial",
    "idna",
    "yaml",
)
"""What a host imports only after its command has started."""
_LAZY_GATEWAY_MODULES: Final = (
    "smartgw.app",
    "smartgw.proxy.limits.redis_client",
    "smartgw.proxy.trace_exporter",
    "smartgw.proxy.worker.data_plane",
    "acme.client",
    "compression.zstd",
    "bcrypt",
    "brotli",
    "jwt",
    "lexicon.config",
    "publicsuffixlist",
    "re2",
    "uvloop",
)


def find_failure(role: str) -> str | None:
    """Describe the first thing that a "host" or a "gateway" needs and that does not work."""
    for module in required_modules(role):
        try:
            importlib.import_module(module)
        except Exception as error:  # a module that doesn't fit this Python can raise anything
            return f"cannot load {module}: {type(error).__name__}: {error}"
    if role == "gateway":
        try:
            # The operator's own servers belong to a machine's setup, and are checked there.
            version_of(find_nats_server({}))
            version_of(find_valkey({}))
        except OSError as error:
            return f"cannot run a bundled server: {error}"
    return None


def required_modules(role: str) -> list[str]:
    """Return the modules of a role's commands, and those that the commands import later."""
    commands = [
        entry.location.partition(":")[0]
        for entry in (COMMANDS | SUBCOMMANDS).values()
        if entry.location and role in ("gateway", role_for(entry.extras))
    ]
    return [*commands, *_LAZY_HOST_MODULES, *(_LAZY_GATEWAY_MODULES if role == "gateway" else ())]
