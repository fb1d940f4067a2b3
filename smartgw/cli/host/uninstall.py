"""`smartgw host --uninstall`: removes a host's service, and revokes the host."""

import asyncio
import json
import os
import shutil
import sys
from typing import Final

from smartgw.cli.host.service import (
    Service,
    describe,
    installed_ids,
    installed_roles,
)
from smartgw.client import systemd
from smartgw.client.output import print_error
from smartgw_hosts import keyfile
from smartgw_hosts.joining.client import COMMAND_TIMEOUT, CheckInClient
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.shell import shell
from smartgw_hosts.text import trusting
from smartgw_hosts.tunnel.dial import TunnelRefused
from smartgw_hosts.tunnel.handshake import HandshakeReason

_RUNS_ELSEWHERE: Final = "it is connected from another machine"


def uninstall(host_id: str) -> int:
    """Stop a host's service, revoke the host and delete its files.

    The user stays, because a later account with the same ID would inherit its file permissions.
    """
    service = Service(host_id)
    if not service.unit.exists():
        installed = ", ".join(map(describe, installed_ids()))
        print(f"Host {host_id} is not installed. Installed hosts: {installed or 'none'}")
        return 0
    failure = _remove(service)
    if failure is None:
        print(f"Removed {service.name} and revoked the host. To add it again, use a new token.")
    elif failure == _RUNS_ELSEWHERE:
        print(f"Removed {service.name}. The host stays enrolled, because {failure}.")
    else:
        print(f"Removed {service.name}.")
        fix = shell(t"Run on a gateway: smartgw hosts revoke {host_id}")
        print_error("smartgw host", f"warning: the host is still enrolled ({failure}). {fix}")
    return 0


def remove_replaced(host_id: str | None, revoked: JoinToken | None) -> None:
    """Uninstall the services that have a rejoining host's ID or its earlier token."""
    for installed, role in installed_roles().items():
        if installed == host_id or (revoked and role.single_use_id == revoked.token_id):
            _remove(Service(installed))
            print(f"Removed the earlier service of host {installed}.", file=sys.stderr)


def _remove(service: Service) -> str | None:
    """Stop, revoke and delete a service. Return the reason if its host is still enrolled."""
    print(f"Stopping {service.name}, which first finishes its requests.", file=sys.stderr)
    systemd.run("systemctl", "disable", "--now", service.name)
    failure = _revoke(service)
    for directory in (service.directory, service.environment.parent):
        shutil.rmtree(directory, ignore_errors=True)
    service.unit.unlink()  # last, so that an interrupted removal can be repeated
    systemd.run("systemctl", "daemon-reload")
    return failure


def _revoke(service: Service) -> str | None:
    """Have a gateway revoke an installed host. Return the reason if that fails."""
    try:
        if service.environment.exists():  # the gateways may be reachable only through its proxy
            for line in service.environment.read_text(encoding="utf-8").splitlines():
                name, _, value = line.partition("=")
                os.environ.setdefault(name, json.loads(value))
        ca_file = dict(service.options()).get("gateway-ca")
        client = CheckInClient(
            JoinToken.parse(service.token.read_text()),
            host_id=service.host_id,
            key_file=service.key,
            tls=trusting(ca_file) if ca_file else None,
            timeout=COMMAND_TIMEOUT,
        )
        asyncio.run(client.leave())
    except TunnelRefused as error:
        if error.reason == HandshakeReason.DUPLICATE_HOST:
            return _RUNS_ELSEWHERE
        return None if error.reason == HandshakeReason.NOT_ENROLLED else str(error)
    except (OSError, ValueError, keyfile.KeyFileError) as error:
        return str(error)
    return None
