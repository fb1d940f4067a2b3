"""A gateway that reads app policies from a file: `with PolicyGateway(...)`.

As a program, it runs `smartgw serve` with the policies from the JSON file in its first argument.
"""

import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from smartgw.base.build import native

if __name__ == "__main__":
    # Like `smartgw`, install this before importing any module that may be compiled.
    native.install()

from smartgw.base.hostnames import canonical_origin
from smartgw.cli import main as cli
from smartgw.routing import table
from smartgw.routing.app_config import DEFAULT_CONFIG, AppConfig, AppState, read_sticky
from smartgw.routing.snapshot import HostEntry, Snapshot, VirtualHost
from tests.support.gateways.gateway import Cluster, Config, Gateway


class PolicyGateway(Gateway):
    """A gateway with fixed app policies.

    Args:
        policies: Maps an app ID to the JSON fields of its `AppConfig`.
        hostnames: Maps an alias hostname to the hostname of its app.
    """

    def __init__(
        self,
        cluster: Cluster,
        policies: Mapping[str, Mapping[str, Any]],
        changes: Config | None = None,
        *,
        hostnames: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(cluster, changes)
        self.policies = self.folder / "policies.json"
        self.policies.write_text(json.dumps({"apps": policies, "hostnames": hostnames or {}}))

    def command(self) -> list[str]:
        _, _, _, *rest = super().command()
        return [
            sys.executable,
            "-m",
            "tests.support.gateways.policy_gateway",
            str(self.policies),
            *rest,
        ]


def parse_policies(apps: Mapping[str, Mapping[str, Any]]) -> dict[str, AppConfig]:
    """Parse JSON policies, keyed by app ID."""
    return {
        app: AppConfig(
            state=AppState(policy.get("state", "active")),
            origins=frozenset(
                canonical_origin(text).encode() for text in policy.get("origins", ())
            ),
            cors_passthrough=policy.get("cors_passthrough", False),
            limit=policy.get("limit"),
            response_timeout=policy.get("response_timeout"),
            idle_timeout=policy.get("idle_timeout"),
            sticky=read_sticky(policy.get("sticky")),
            plain_http=policy.get("plain_http", False),
        )
        for app, policy in apps.items()
    }


def main(path: str, *argv: str) -> int:
    """Run the gateway with these policies attached to the routes."""
    document = json.loads(Path(path).read_text())
    policies = parse_policies(document["apps"])
    aliases = {name.encode(): target.encode() for name, target in document["hostnames"].items()}

    def route(
        app_id: str,
        hosts: tuple[HostEntry, ...],
        shares: tuple[int, ...],
        _: AppConfig,
        drained: tuple[HostEntry, ...],
        *rest: Any,
    ) -> VirtualHost:
        config = policies.get(app_id, DEFAULT_CONFIG)
        return VirtualHost(app_id, hosts, shares, config, drained, *rest)

    def snapshot(**kwargs: Any) -> Snapshot:
        if not kwargs:
            return Snapshot()
        labels, hostnames, bases = kwargs.pop("labels"), kwargs.pop("hostnames"), kwargs["bases"]
        label_editor, hostname_editor = labels.edit(), hostnames.edit()
        for name, target in aliases.items():
            label, _, base = name.partition(b".")
            app = labels.get(target.partition(b".")[0])
            if app is not None and base in bases:
                label_editor.put(label, app)
            elif app is not None:
                hostname_editor.put(name, app)
        return Snapshot(label_editor.done(), hostname_editor.done(), **kwargs)

    # Patch the Python module that constructs them, because compiled code cannot be patched.
    vars(table).update(VirtualHost=route, Snapshot=snapshot)
    return cli.main(argv)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
