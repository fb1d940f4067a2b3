"""`smartgw controller`: serves Kubernetes Ingress and Gateway API objects."""

import argparse
import asyncio
import re
from contextlib import suppress
from dataclasses import replace
from functools import partial
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from smartgw.client.client import GATEWAY_OPTIONS, ApiClient, select_gateway
from smartgw.client.errors import CommandError
from smartgw.client.output import print_result
from smartgw.client.parser import Command, argument, argument_type, check_cluster
from smartgw.client.process import cancel_on_signal, log_to_stderr
from smartgw.kubernetes import controller
from smartgw.kubernetes.admin_client import AdminClient, Unavailable
from smartgw.kubernetes.applier import Applier
from smartgw.kubernetes.connection import connect_pinned, require_tls
from smartgw.kubernetes.controller import Options
from smartgw.kubernetes.ingress_classes import read_classes
from smartgw.kubernetes.model import TranslationSettings
from smartgw_hosts.containers.kubernetes.client import Client
from smartgw_hosts.containers.kubernetes.credentials import CredentialsError, load_credentials
from smartgw_hosts.containers.kubernetes.namespaces import Namespaces
from smartgw_hosts.protocol.ids import check_id, safe_repr

_LABEL: Final = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"


def _service(text: str) -> tuple[str, str]:
    match = re.fullmatch(rf"({_LABEL})/({_LABEL})", text)
    if match is None:
        raise ValueError(f"{safe_repr(text)} is not a namespace and name, such as smartgw/smartgw")
    return match[1], match[2]


def _tenant(text: str) -> tuple[str, str]:
    match = re.fullmatch(rf"({_LABEL})=(.+)", text)
    if match is None:
        raise ValueError(f"{safe_repr(text)} is not a namespace and a tenant, such as shop=acme")
    return match[1], check_id("tenant id", match[2])


def _address(text: str) -> str:
    with suppress(ValueError):
        return str(ip_address(text))
    if len(text) > 253 or not re.fullmatch(rf"(?:{_LABEL}\.)*(?!\d+$){_LABEL}", text):
        raise ValueError(f"{safe_repr(text)} is not an IP address or a lowercase DNS name")
    return text


def _peer_address(text: str) -> tuple[str, int]:
    url = urlsplit(f"//{text}")
    if not url.hostname or not url.port:
        raise ValueError(f"{safe_repr(text)} is not a host and port, such as gateway:8443")
    return url.hostname, url.port


def _connect(args: argparse.Namespace) -> ApiClient:
    endpoint = select_gateway(args)
    require_tls(endpoint.address)
    if args.peer_address is not None:
        pinned = partial(connect_pinned, args.peer_address, args.pin_file)
        endpoint = replace(endpoint, connect=pinned)
    return ApiClient(endpoint)


def run(args: argparse.Namespace) -> int:
    if (args.peer_address is None) != (args.pin_file is None):
        args.usage_error("--peer-address and --pin-file must be used together")
    api = AdminClient(partial(_connect, args))
    if args.release:
        return _release(args, api)
    if args.service is None:
        args.usage_error("--service is required")
    if args.address and not args.name:
        args.usage_error("--address needs --name, because Kubernetes clusters may share gateways")
    options = _options(args)
    _connect(args)  # Fail now if the endpoint or the token file is unusable.
    log_to_stderr("info", as_json=args.json)
    asyncio.run(_serve(args, api, options))
    return 0


def _options(args: argparse.Namespace) -> Options:
    tenants: dict[str, str] = {}
    for namespace, tenant in args.tenant:
        if tenants.setdefault(namespace, tenant) != tenant:
            args.usage_error(f"--tenant: the namespace {namespace} has more than one tenant")
    try:
        namespaces = Namespaces(args.namespace)
    except ValueError as error:
        args.usage_error(f"--namespace: {error}")
    try:
        classes = read_classes(args.ingress_class)
    except ValueError as error:
        args.usage_error(f"--ingress-class: {error}")
    return Options(
        namespace=args.service[0],
        release=args.service[1],
        policy=TranslationSettings(
            classes=classes,
            gateway_annotations=tuple(args.gateway_annotation),
            gateway_labels=tuple(args.gateway_label),
            gateway_addresses=tuple(map(str, args.gateway_address)),
            tenants=tenants,
            namespaces=namespaces,
            external_networks=tuple(args.external_network),
        ),
        holder=args.name,
        addresses=tuple(args.address),
    )


async def _serve(args: argparse.Namespace, api: AdminClient, options: Options) -> None:
    try:
        credentials = load_credentials(args.kubeconfig)
        if args.ready_file:
            args.ready_file.touch()  # Fail now if the file cannot be created.
            args.ready_file.unlink()
    except (CredentialsError, OSError) as error:
        raise CommandError(str(error)) from None
    on_ready = args.ready_file.touch if args.ready_file else lambda: None
    cancel_on_signal()
    with suppress(asyncio.CancelledError):
        async with Client(credentials) as client:
            await controller.run(client, api, options, on_ready=on_ready)


def _release(args: argparse.Namespace, api: AdminClient) -> int:
    applier = Applier(api, holder=args.release)
    try:
        count = asyncio.run(applier.release())
    except Unavailable as error:
        raise CommandError(str(error)) from None
    line = f"Released the listeners, certificates and {count} apps of controller {args.release}."
    holders = sorted(applier.holders())
    if not count:
        line = f"Controller {args.release} holds no apps."
        if holders:
            line += f" These controllers do: {', '.join(holders)}."
    result = {"controller": args.release, "apps": count, "remaining_controllers": holders}
    return print_result(args, result, [line])


EPILOG = """\
The Helm chart runs this command if controller.enabled is true. It needs a token for its tenants
with the read, write and controller permissions. Several replicas may run, and they elect a leader.
See docs/kubernetes/ingress.md.

examples:
  smartgw controller --service smartgw/smartgw --token-file token
  smartgw controller --service smartgw/smartgw --ingress-class 'nginx={"address": "shared"}'
  smartgw controller --release west
"""

COMMAND = Command(
    epilog=EPILOG,
    run=run,
    arguments=(
        argument(
            "--service",
            metavar="NAMESPACE/NAME",
            type=argument_type(_service),
            one_of="mode",
            help="the gateways' Service; the controller stores its own objects in the same "
            "namespace",
        ),
        argument(
            "--release",
            metavar="NAME",
            type=argument_type(check_cluster),
            one_of="mode",
            help="release all resources held by the stopped controller with this name, and exit",
        ),
        argument(
            "--name",
            type=argument_type(check_cluster),
            help="a name that is unique to this Kubernetes cluster (default: the ID of the "
            "gateways' cluster)",
        ),
        argument(
            "--address",
            action="append",
            default=[],
            type=argument_type(_address),
            help="IP address or DNS name for the status of Ingresses (repeatable; default: the "
            "Service's address)",
        ),
        argument(
            "--ingress-class",
            metavar="NAME[=JSON]",
            action="append",
            default=[],
            help="serve this IngressClass, with the settings of an entry in the chart's "
            "controller.classes (repeatable)",
        ),
        argument(
            "--gateway-annotation",
            metavar="PATTERN",
            action="append",
            default=[],
            help="annotation keys that Gateways may set on their Services (repeatable)",
        ),
        argument(
            "--gateway-label",
            metavar="PATTERN",
            action="append",
            default=[],
            help="label keys that Gateways may set on their Services (repeatable)",
        ),
        argument(
            "--gateway-address",
            metavar="CIDR",
            action="append",
            default=[],
            type=argument_type(ip_network),
            help="network in which Gateways may request an address (repeatable)",
        ),
        argument(
            "--external-network",
            metavar="CIDR",
            action="append",
            default=[],
            type=argument_type(ip_network),
            help="the same networks as for the agents (repeatable)",
        ),
        argument(
            "--tenant",
            metavar="NAMESPACE=TENANT",
            action="append",
            default=[],
            type=argument_type(_tenant),
            help="assign a namespace to a tenant other than default (repeatable)",
        ),
        argument(
            "--namespace",
            metavar="NAMESPACE=HOSTNAMES",
            action="append",
            default=[],
            help="reserve hostnames, as in shop=*.shop.example (repeatable)",
        ),
        argument(
            "--kubeconfig",
            metavar="FILE",
            type=Path,
            help="credentials for the API server (default: $KUBECONFIG, the pod's service "
            "account, or ~/.kube/config)",
        ),
        argument(
            "--ready-file",
            metavar="FILE",
            type=Path,
            help="file to create once all objects have been listed",
        ),
        argument(
            "--peer-address",
            metavar="HOST:PORT",
            type=argument_type(_peer_address),
            help="reach the API of --endpoint at this peer port, which needs no public DNS record "
            "or certificate",
        ),
        argument(
            "--pin-file",
            metavar="FILE",
            type=Path,
            help="file with a join token, whose cluster keys authenticate --peer-address",
        ),
        *GATEWAY_OPTIONS,
    ),
)
