"""`smartgw host docker`, `kubernetes` and `directory`: runs the container agent."""

import asyncio
import os
import re
from collections.abc import AsyncGenerator
from functools import partial
from ipaddress import ip_network
from typing import Final

from smartgw.base.build.extras import install_command
from smartgw.cli.host import token, tunnel
from smartgw.cli.host.check import check_key, print_steps
from smartgw.cli.host.install import install
from smartgw.cli.host.options import Host, Options
from smartgw.client.errors import CommandError
from smartgw_hosts.containers.model import Inventory, LabelProblem, Source
from smartgw_hosts.deploy.app_check import CheckResult
from smartgw_hosts.protocol.enrollment import allows
from smartgw_hosts.tasks import first_of

# These need the libraries of the `containers` extra.
lazy from smartgw_hosts.containers.agent import ContainerAgent
lazy from smartgw_hosts.containers.directory import DirectorySource
lazy from smartgw_hosts.containers.docker import DockerSource, find_engine
lazy from smartgw_hosts.containers.image_labels import ImageLabels
lazy from smartgw_hosts.containers.kubernetes.credentials import load_credentials
lazy from smartgw_hosts.containers.kubernetes.namespaces import Namespaces
lazy from smartgw_hosts.containers.kubernetes.source import KubernetesSource
lazy from smartgw_hosts.containers.sleep import Sleeper

LIST_TIMEOUT: Final = 10.0
"""Seconds that --check waits for the source's first listing."""
_PAGES: Final = {
    "docker": "docs/apps/docker.md",
    "kubernetes": "docs/kubernetes/install.md",
    "directory": "docs/apps/previews.md",
}


def _docker_source(host: Host) -> Source:
    # The installed service has its own user, who must own the file.
    is_trial = host.options.check or host.options.install
    images = ImageLabels(host.key.with_name(f"{host.key.name}.images"), saves=not is_trial)
    return DockerSource(find_engine(os.environ), images, allows_sleep=host.options.allow_sleep)


def _directory_source(host: Host) -> Source:
    assert host.options.directory is not None
    return DirectorySource(host.options.directory)


def _kubernetes_source(host: Host) -> Source:
    options = host.options
    node = options.node or os.environ.get("NODE_NAME", "")
    if not node:
        options.usage_error("pass --node or set $NODE_NAME; see `kubectl get nodes`")
    of_tenants = options.tenant_namespace
    if not all(re.fullmatch(r"[a-z0-9-]+", name) for name in of_tenants):
        options.usage_error("--tenant-namespace must be the name of one namespace, such as shop")
    try:
        namespaces = Namespaces(options.namespace, of_tenants=of_tenants)
    except ValueError as error:
        options.usage_error(f"--namespace: {error}")
    try:
        networks = [ip_network(text) for text in options.external_network]
    except ValueError as error:
        options.usage_error(f"--external-network: {error}")
    backends = _object_key(options, "backends", options.backends)
    agents = _object_key(options, "agents", options.agents)
    return KubernetesSource(
        load_credentials(options.kubeconfig),
        node=node,
        namespaces=namespaces,
        backends=backends,
        networks=networks,
        agents=agents,
    )


def _object_key(options: Options, option: str, text: str | None) -> tuple[str, str] | None:
    if text is None:
        return None
    if not re.fullmatch(r"[a-z0-9-]+/[a-z0-9.-]+", text):
        options.usage_error(f"--{option} must be NAMESPACE/NAME, such as smartgw/smartgw-{option}")
    namespace, _, name = text.partition("/")
    return namespace, name


_SOURCES: Final = {
    "docker": _docker_source,
    "kubernetes": _kubernetes_source,
    "directory": _directory_source,
}


def run(host: Host) -> int:
    """Serve until a signal arrives."""
    with tunnel.command_errors():
        source, agent = _create_agent(host)
        if host.options.check:
            return asyncio.run(print_steps(_steps(host, source, agent), as_json=host.options.json))
        if host.options.install:
            is_docker = host.options.source == "docker"
            return install(host, docker_host=find_engine(os.environ) if is_docker else None)
        tunnel.serve(host, agent, f"{host.options.source} agent {host.id}")
    return 0


def _create_agent(host: Host) -> tuple[Source, ContainerAgent]:
    """Create the source and its agent. Raises OSError, ValueError or keyfile.KeyFileError."""
    try:
        from smartgw_hosts.containers.agent import ContainerAgent

        source = _SOURCES[str(host.options.source)](host)
    except ModuleNotFoundError as error:
        extra = "kubernetes" if host.options.source == "kubernetes" else "containers"
        raise CommandError(f"{error.name} is missing: {install_command(extra)}") from None
    on_url = partial(token.print_app_url, host)
    options = tunnel.tunnel_options(host)
    if (ready_file := host.options.ready_file) and not host.options.check:
        ready_file.touch()  # fail now if the file cannot be created
        ready_file.unlink()
        options["on_serving"] = lambda _: ready_file.touch()
    sleeper = None
    if host.options.allow_sleep and isinstance(source, DockerSource):
        sleeper = Sleeper(source, host.key.with_name(f"{host.key.name}.asleep"))
    region = host.options.region
    return source, ContainerAgent(source, region=region, on_url=on_url, sleeper=sleeper, **options)


async def _steps(host: Host, source: Source, agent: ContainerAgent) -> AsyncGenerator[CheckResult]:
    """Yield the result of each check. The caller stops after the first failure."""
    inventory = await _list_once(source)
    if inventory is None:
        fix = f"follow the advice in the log above, or see {_PAGES[str(host.options.source)]}"
        yield CheckResult(
            str(host.options.source), f"no list of containers within {LIST_TIMEOUT:g} s", fix
        )
        return
    if host.join is not None:
        inventory = _restrict(inventory, host.join.apps)
    apps = ", ".join(sorted({container.app for container in inventory.containers})) or "none"
    yield CheckResult(
        str(host.options.source), f"containers ready: {len(inventory.containers)}; apps: {apps}"
    )
    yield check_key(host)
    async for result in tunnel.check_tunnels(host, agent):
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
    return await first_of(
        listings.get(), source.run(listings.put_nowait), asyncio.sleep(LIST_TIMEOUT)
    )
