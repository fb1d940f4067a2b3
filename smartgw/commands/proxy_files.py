"""Generates the files of a single-machine site for `smartgw proxy` (17.32).

`--save` keeps the files. They include systemd units, so that the site can run without the command.
"""

import json
import os
import re
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from smartgw.base.os.network import has_ipv6
from smartgw.base.os.scratch import write_private
from smartgw.commands.demo.cluster import (
    BASE_DOMAIN,
    INTERNAL_PORT,
    NATS_PORT,
    PortAllocator,
    nats_binary,
    regenerate_key,
    toml,
)
from smartgw_hosts import keyfile
from smartgw_hosts.nats_client.user_key import user_key
from smartgw_hosts.protocol.enrollment import enrollment_entry

APP: Final = "site"
HOST: Final = "site-1"
_HOST_PORT: Final = 9_000
_CONTACT_LINE: Final = re.compile(r"^email = .*\n", re.MULTILINE)
_PORTS_FILE: Final = "ports.json"
_RENAMED: Final = {
    "\n[certs]\nauthorities = ": "\n[acme]\ndirectories = ",
    "\nauthority_ca = ": "\nca_file = ",
    "\ncontact = ": "\nemail = ",
    "\nnetworks = ": "\nprivate_networks = ",
    "\n[bus]\n": "\n[nats]\n",
    "\nheartbeat = ": "\nheartbeat_interval = ",
    "\nmissed = ": "\nmax_missed_heartbeats = ",
    '\n[trust]\nmode = "enrollment"': '\n[enrollment]\nmode = "required"',
    "\nunready_wait = ": "\nshutdown_delay = ",
    "\ndrain_streams = ": "\nstream_drain_timeout = ",
    " --bus ": " --nats ",
    " --bus-nkey ": " --nats-nkey ",
}
"""Maps names in files saved by earlier versions to their current equivalents."""
_UNIT_TEMPLATE: Final = """\
# Written by `smartgw proxy`. To have systemd run the site:
#   sudo systemctl enable --now {folder}/*.service
[Unit]
Description={what}
Wants=network-online.target
After=network-online.target

[Service]
ExecStart={command}
User={user}
Restart=always
RestartSec=1
LimitNOFILE=200000
# For ports below 1024.
AmbientCapabilities=CAP_NET_BIND_SERVICE
NoNewPrivileges=yes

[Install]
WantedBy=multi-user.target
"""
_SAFE_ARGUMENT: Final = re.compile(r"[\w@+=:,./-]+", re.ASCII)


@dataclass(frozen=True, slots=True)
class SiteFiles:
    """The files for one app and its gateway. `plan_site` chooses the ports.

    Attributes:
        to: The URL of the app.
        authority: The ACME directory to order certificates from.
        authority_ca: The CA file for verifying the ACME server, if any.
        contact: The contact email address of the ACME account, if any.
    """

    folder: Path
    to: str
    http_port: int
    https_port: int
    authority: str
    authority_ca: Path | None
    internal_port: int
    nats_port: int
    host_port: int
    contact: str | None = None

    @property
    def internal(self) -> str:
        """The address of the gateway's API."""
        return f"127.0.0.1:{self.internal_port}"

    def commands(self) -> dict[str, list[str]]:
        """Return the commands for NATS, the gateway and the sidecar, by name."""
        gateway = [sys.executable, "-m", "smartgw"]
        host = {
            "app": APP,
            "to": self.to,
            "listen": f"127.0.0.1:{self.host_port}",
            "cluster": APP,
            "id": HOST,
            "key": str(self.folder / "host.seed"),
            "nats": self._nats_url,
            "nats-nkey": str(self._nats_seed),
            "gateway": f"http://{self.internal}",
        }
        options = (word for name, value in host.items() for word in (f"--{name}", value))
        return {
            "bus": [nats_binary(), "-c", str(self.folder / "nats.conf")],
            "gateway": [*gateway, "serve", "--config", str(self.folder / "smartgw.toml")],
            "host": [*gateway, "host", *options],
        }

    def write(self) -> None:
        """Write the site's files. Raises FileExistsError if saved files have different settings."""
        texts = {"smartgw.toml": self._settings(), "nats.conf": self._nats_conf()}
        for name, command in self.commands().items():
            texts[f"smartgw-{name}.service"] = _UNIT_TEMPLATE.format(
                folder=self.folder,
                what=f"Smart Gateway: {name} of {self.folder.name}",
                command=" ".join(map(_quoted, command)),
                user=os.geteuid(),
            )
        for name, text in texts.items():
            path = self.folder / name
            if not path.exists():
                continue
            saved = _upgrade_names(path.read_text(encoding="utf-8"))
            # A new contact address is the only change that may replace a saved setting.
            if _CONTACT_LINE.sub("", saved) != _CONTACT_LINE.sub("", text):
                raise FileExistsError(f"{path} already exists with different settings")
            if self.contact is None:
                texts[name] = saved
        for seed in ("host.seed", "cluster.seed"):
            if not (self.folder / seed).exists():
                regenerate_key(self.folder / seed)
        key = keyfile.load(self.folder / "host.seed").public_key
        texts["enrollment.toml"] = enrollment_entry(HOST, key, APP, [APP])
        texts[_PORTS_FILE] = json.dumps([self.internal_port, self.nats_port, self.host_port])
        for name, text in texts.items():
            write_private(self.folder / name, text)

    @property
    def _nats_seed(self) -> Path:
        return self.folder / "bus.seed"

    @property
    def _nats_url(self) -> str:
        return f"nats://127.0.0.1:{self.nats_port}"

    def _settings(self) -> str:
        top = {
            "cluster": APP,
            "gateway": f"{APP}-gateway",
            "base_domains": [BASE_DOMAIN],
            "host_networks": ["127.0.0.0/8"],
        }
        acme: dict[str, object] = {"directories": [self.authority]}
        if self.authority_ca is not None:
            acme["ca_file"] = str(self.authority_ca)
        if self.contact is not None:
            acme["email"] = self.contact
        sections: dict[str, dict[str, object]] = {
            "listen": {
                "http": wildcard_addresses(self.http_port),
                "https": wildcard_addresses(self.https_port),
                "internal": self.internal,
            },
            "acme": acme,
            # The operator owns these domains, so accept any address that they resolve to.
            "domains": {"private_networks": ["0.0.0.0/0", "::/0"]},
            "nats": {"servers": [self._nats_url], "nkey_seed_file": str(self._nats_seed)},
            "discovery": {"heartbeat_interval": 1.0, "max_missed_heartbeats": 15},
            "enrollment": {"mode": "required", "file": str(self.folder / "enrollment.toml")},
            "identity": {"seed_file": str(self.folder / "cluster.seed")},
            "state": {"dir": str(self.folder / "state"), "bucket": "smartgw", "replicas": 1},
            # An access log would eventually fill the disk of an unattended machine.
            "log": {"access": "off"},
            # There is no load balancer to notify, and Ctrl-C should not wait for endless streams.
            "processes": {"shutdown_delay": 0, "stream_drain_timeout": 0},
        }
        return toml(top) + "".join(
            f"\n[{name}]\n{toml(values)}" for name, values in sections.items()
        )

    def _nats_conf(self) -> str:
        store_dir = json.dumps(str(self.folder / "nats"))
        limits = "max_memory_store: 64MB, max_file_store: 1GB"
        listen = f'listen: "127.0.0.1:{self.nats_port}"'
        # Require authentication, because other users of this machine can connect too.
        access = f"authorization {{ users: [{{ nkey: {user_key(self._nats_seed)} }}] }}"
        return f"{listen}\n{access}\njetstream {{ store_dir: {store_dir}, {limits} }}\n"


def plan_site(
    folder: Path,
    to: str,
    ports: tuple[int, int],
    authority: str,
    authority_ca: Path | None,
    *,
    contact: str | None = None,
) -> SiteFiles:
    """Lay out a site. `ports` holds the HTTP and HTTPS ports.

    The internal ports are read from the directory if it was saved, or else chosen from free ports.
    """
    try:
        internal_ports = json.loads((folder / _PORTS_FILE).read_bytes())
    except FileNotFoundError:
        internal_ports = map(PortAllocator().choose, (INTERNAL_PORT, NATS_PORT, _HOST_PORT))
    internal, nats, host = internal_ports
    return SiteFiles(folder, to, *ports, authority, authority_ca, internal, nats, host, contact)


def _upgrade_names(text: str) -> str:
    """Replace the setting and option names that earlier versions wrote to a saved file."""
    for old, new in _RENAMED.items():
        text = text.replace(old, new)
    return text


def wildcard_addresses(port: int) -> list[str]:
    """Return the addresses for a port on all interfaces, IPv4 and IPv6."""
    return [f"0.0.0.0:{port}", *([f"[::]:{port}"] if has_ipv6() else [])]


def _quoted(word: str) -> str:
    """Quote an argument for systemd (systemd.service(5), "Command lines")."""
    escaped = word.replace("%", "%%").replace("$", "$$")
    return escaped if _SAFE_ARGUMENT.fullmatch(escaped) else json.dumps(escaped, ensure_ascii=False)
