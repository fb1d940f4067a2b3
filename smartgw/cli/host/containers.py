"""`smartgw host docker` and `kubernetes`: runs the container agent."""

import argparse
import asyncio
import os
import re
from collections.abc import AsyncGenerator
from functools import partial
from ipaddress import ip_network
from typing import TYPE_CHECKING, Final

from smartgw.base.build.extras import install_command
from smartgw.cli.host import service, token, tunnel
from smartgw.cli.host.check import check_key, print_steps
from smartgw.client.errors import CommandError
from smartgw_hosts.containers.model import Inventory, LabelProblem, Source
from smartgw_hosts.protocol.enrollment import allows
from smartgw_hosts.sidecar.app_check import CheckResult
from smartgw_hosts.tasks import cancel_and_wait

if TYPE_CHECKING:
    from smartgw_hosts.containers.agent import ContainerAgent

LIST_TIMEOUT: Final = 10.0
"""Seconds that --check waits for the source's first listing."""


# The sources are imported lazily, because they need the libraries of the `containers` extra.
def _docker_source(args: argparse.Namespace) -> Source:
    from smartgw_hosts.containers.docker import DockerSource, find_engine

    return DockerSource(find_engine(os.environ))


def _kubernetes_source(args: argparse.Namespace) -> Source:
    from smartgw_hosts.containers.kubernetes.credentials import load_credentials
    from smartgw_hosts.containers.kubernetes.namespaces import Namespaces
    from smartgw_hosts.containers.kubernetes.source import KubernetesSource

    node = args.node or os.environ.get("NODE_NAME", "")
    if not node:
        args.usage_error("pass --node or set $NODE_NAME; see `kubectl get nodes`")
    of_tenants = args.tenant_namespace or ()
    if not all(re.fullmatch(r"[a-z0-9-]+", name) for name in of_tenants):
        args.usage_error("--tenant-namespace must be the name of one namespace, such as shop")
    try:
        namespaces = Namespaces(args.namespace or (), of_tenants=of_tenants)
    except ValueError as error:
        args.usage_error(f"--namespace: {error}")
    try:
        networks = [ip_network(text) for text in args.external_network or ()]
    except ValueError as error:
        args.usage_error(f"--external-network: {error}")
    backends = _object_key(args, "backends")
    agents = _object_key(args, "agents")
    return KubernetesSource(
        load_credentials(args.kubeconfig),
        node=node,
        namespaces=namespaces,
        backends=backends,
        networks=networks,
        agents=agents,
    )


def _object_key(args: argparse.Namespace, option: str) -> tuple[str, str] | None:
    if (text := getattr(args, option)) is None:
        return None
    if not re.fullmatch(r"[a-z0-9-]+/[a-z0-9.-]+", text):
        args.usage_error(f"--{option} must be NAMESPACE/NAME, such as smartgw/smartgw-{option}")
    namespace, _, name = text.partition("/")
    return namespace, name


_SOURCES: Final = {"docker": _docker_source, "kubernetes": _kubernetes_source}


def run(args: argparse.Namespace) -> int:
    """Serve until a signal arrives."""
    with tunnel.command_errors():
        source, agent = _create_agent(args)
        if args.check:
            return asyncio.run(print_steps(_steps(args, source, agent), as_json=args.json))
        if args.install:
            from smartgw_hosts.containers.docker import find_engine

            return service.install(args, docker_host=find_engine(os.environ))
        tunnel.serve(args, agent, f"{args.source} agent {args.id}")
    return 0


def _create_agent(args: argparse.Namespace) -> tuple[Source, "ContainerAgent"]:
    """Create the source and its agent. Raises OSError, ValueError or keyfile.KeyFileError."""
    try:
        from smartgw_hosts.containers.agent import ContainerAgent

        source = _SOURCES[args.source](args)
    except ModuleNotFoundError as error:
        extra = "kubernetes" if args.source == "kubernetes" else "containers"
        raise CommandError(f"{error.name} is missing: {install_command(extra)}") from None
    on_url = partial(token.print_app_url, args)
    options = tunnel.tunnel_options(args)
    if args.ready_file and not args.check:
        args.ready_file.touch()  # fail now if the file cannot be created
        args.ready_file.unlink()
        options["on_serving"] = lambda _: args.ready_file.touch()
    return source, ContainerAgent(source, region=args.region, on_url=on_url, **options)


async def _steps(
    args: argparse.Namespace, source: Source, agent: "ContainerAgent"
) -> AsyncGenerator[CheckResult, None]:
    """Yield the result of each check. The caller stops after the first failure."""
    inventory = await _list_once(source)
    if inventory is None:
        fix = f"follow the advice in the log above, or see docs/guides/{args.source}.md"
        yield CheckResult(args.source, f"no list of containers within {LIST_TIMEOUT:g} s", fix)
        return
    if args.join is not None:
        inventory = _restrict(inventory, args.join.apps)
    apps = ", ".join(sorted({container.app for container in inventory.containers})) or "none"
    yield CheckResult(args.source, f"containers ready: {len(inventory.containers)}; apps: {apps}")
    yield check_key(args)
    async for result in tunnel.check_tunnels(args, agent):
        yield result
    if problems := inventory.problems:
        yield CheckResult("labels", f"problems: {len(problems)}", "\n".join(map(str, problems)))


def _restrict(inventory: Inventory, patterns: tuple[str, ...]) -> Inventory:
    """Turn the containers of apps that a token does not allow into problems, as a gateway would."""
    allowed = []
    problems = list(inventory.problems)
    for container in inventory.containers:
        if allows(patterns, container.app):
            allowed.append(container)
        else:
            message = (
                f"the join token allows {', '.join(patterns)}, but not the app {container.app!a}; "
                "correct the smartgw.app label, or use a token that allows this app"
            )
            problems.append(LabelProblem(container.source, message))
    # All pods of a Service have the same problem.
    return Inventory(containers=tuple(allowed), problems=tuple(dict.fromkeys(problems)))


async def _list_once(source: Source) -> Inventory | None:
    """Return the source's first listing, or None if there is none in time."""
    listings: asyncio.Queue[Inventory] = asyncio.Queue()
    running = asyncio.create_task(source.run(listings.put_nowait))
    first = asyncio.create_task(listings.get())
    try:
        done, _ = await asyncio.wait(
            (running, first), timeout=LIST_TIMEOUT, return_when=asyncio.FIRST_COMPLETED
        )
        return done.pop().result() if done else None
    finally:
        await cancel_and_wait(running, first)
