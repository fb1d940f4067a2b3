"""Runs bundle and permission cases against real gateways."""

import json
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from tests.support.api import issuer as issuing
from tests.support.cases.files import Outcome, lines
from tests.support.gateways.gateway import Cluster
from tests.support.gateways.tenant_gateways import (
    FileSource,
    Platform,
    make_remote_gateway,
    run_platform,
)


def bundles(file: Path) -> Iterator[Outcome]:
    """A remote gateway's verdict on each bundle.

    The same gateway is reused until it accepts a bundle.
    """
    manifest = json.loads(file.read_text())
    cases = manifest["bundles"]
    cluster, current_marker = Cluster(manifest["cluster"]), None
    with ExitStack() as outer_stack, ExitStack() as gateway_stack:
        outer_stack.callback(cluster.stop)
        for case in sorted(
            cases, key=lambda entry: (_generation_marker(entry), entry["reason"] is None)
        ):
            if _generation_marker(case) != current_marker:
                gateway_stack.close()
                source = gateway_stack.enter_context(FileSource())
                gateway = make_remote_gateway(cluster, {**manifest, "token": "any"}, [source.url])
                gateway_stack.callback(gateway.stop)
                (gateway.folder / "state").mkdir()
                (gateway.folder / "state/desired.generation").write_text(_generation_marker(case))
                gateway.spawn()
            reason = source.verdict((file.parent / case["file"]).read_bytes())
            current_marker = (
                None if reason in (None, "missing_plugin") else _generation_marker(case)
            )
            yield (
                case["file"],
                (case["verdict"], case["reason"]),
                ("nack" if reason else "ack", reason),
            )


def _generation_marker(case: Mapping[str, Any]) -> str:
    """Return the file contents of a gateway that has already seen the case's generation."""
    return f"{case['seen']} {case.get('seen_version') or '-'}\n"


def permissions(file: Path) -> Iterator[Outcome]:
    """The response status of each action."""
    with run_platform() as platform:
        yield from check_permissions(platform, file)


def check_permissions(platform: Platform, file: Path) -> Iterator[Outcome]:
    """Create a resource for each case and perform the case's action on it."""
    for number, case in enumerate(lines(file)):
        claims, tenant, name = case["token"], case["tenant"], f"case-{number}"
        token = "none" if claims is None else issuing.token(**{"sub": "another", **claims})
        match case["act"]:
            case "read" | "write":
                path, body = (f"apps/{name}", {"tenant": tenant}) if tenant else ("plugins", {})
                platform.call_ok("PUT", path, body)
                method, request_body = ("GET", None) if case["act"] == "read" else ("PUT", body)
                manifest = platform.call(method, path, request_body, token)
            case "gateways" if tenant:
                platform.call_ok("PUT", f"gateways/{name}", {"tenants": [tenant]})
                manifest = platform.call("POST", f"gateways/{name}/rotate", token=token)
            case "gateways":
                continue  # Every remote gateway belongs to tenants, so there is no such operation.
            case act:
                apps, plugins = (
                    {name: {"tenant": tenant}},
                    [{"body_limit": {"max_bytes": number + 1}}],
                )
                change = {"apps": apps} if tenant else {"plugins": plugins}
                created = platform.call_ok("POST", "changes", {**change, "rollout": "canary"})
                path = f"rollouts/{created['rollout']['id']}"
                manifest = platform.call(
                    "POST", f"{path}/{'abort' if act == 'rollout' else act}", token=token
                )
                platform.call("POST", f"{path}/abort")
        yield json.dumps(case), case["status"], manifest.status
