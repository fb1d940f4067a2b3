"""The API for named listeners."""

import re
from collections.abc import Iterable

from pydantic import Field

from smartgw.control.api.models import Id, Model, Page, StoredObject
from smartgw.control.api.operations import (
    ApiRequest,
    BoundOperation,
    Endpoints,
    OperationScope,
    Reply,
    endpoint,
)
from smartgw.control.api.resources import (
    Resource,
)
from smartgw.control.api.responses import bad_parameter
from smartgw.control.context import Context
from smartgw.features.apps.records import Labels
from smartgw.features.gateways.listeners.records import BINDINGS, ListenerBinding, Port, binding_key


class ListenerWrite(Model):
    """The named listener that a pool port serves."""

    listener: Id = Field(
        examples=["partners"], description="The name that apps use in their `listener` field."
    )
    tls: bool = Field(default=False, description="Serve HTTPS with the listener's certificates.")
    labels: Labels = Field(
        default={},
        examples=[{"team": "shop"}],
        description="Key-value metadata. Keys that start with `k8s/` are reserved for Kubernetes.",
    )
    tenant: Id | None = Field(
        default=None,
        description="The tenant whose quota the record counts toward, or null for the platform.",
    )


class ListenerResource(ListenerWrite, StoredObject):
    """A port in a cluster's pool, and the named listener that it serves."""

    cluster: Id = Field(examples=["eu-1"])
    port: Port = Field(examples=[10_000])


class ListenerQuery(Page):
    """The filters for listing listeners."""

    cluster: Id | None = Field(default=None, examples=["eu-1"], description="Only this cluster.")


class ListenerPool(Model):
    """The ports that can be assigned to named listeners."""

    cluster: Id = Field(examples=["eu-1"], description="This gateway's cluster.")
    ports: list[Port] = Field(examples=[[10_000, 10_001]], description="Both used and free ports.")
    base_domains: list[str] = Field(
        examples=[["apps.example.com"]], description="The base domains of the shared listeners."
    )


def _check_port(text: str) -> str:
    if not re.fullmatch("[1-9][0-9]{0,4}", text) or int(text) > 65_535:
        raise ValueError("must be a port number from 1 to 65535")
    return text


def listener_routes(context: Context) -> Iterable[BoundOperation]:
    """Return the operations on the assignments of pool ports."""

    def make(cluster: str, port: str, body: ListenerWrite) -> ListenerBinding:
        if cluster != context.settings.cluster:
            raise bad_parameter(
                "cluster",
                f"this gateway knows only the pool of cluster {context.settings.cluster}; send "
                f"the request to a gateway of cluster {cluster}",
            )
        pool = context.listeners.pool_ports
        if int(port) not in pool:
            fix = f"use {pool[0]} to {pool[-1]}" if pool else "set listen.pool and restart"
            raise bad_parameter("port", f"port {port} is not in this gateway's listen.pool; {fix}")
        return ListenerBinding(
            cluster=cluster,
            port=int(port),
            listener=body.listener,
            tls=body.tls,
            tenant=body.tenant,
            labels=tuple(sorted(body.labels.items())),
        )

    resource = Resource(
        kind=BINDINGS.prefix,
        name="listener",
        path="/api/v3/listeners/{cluster}/{port}",
        tag="listeners",
        key=binding_key,
        make=make,
        body=ListenerWrite,
        model=ListenerResource,
        checks={"port": _check_port},
        query=ListenerQuery,
        scope=OperationScope.CONTROLLER,
        docs={
            "list": ("List listeners", "Returns the assigned pool ports of all clusters."),
            "read": ("Get a listener", "Returns the named listener that a pool port serves."),
            "put": (
                "Assign a pool port to a named listener",
                "Send this request to a gateway in the same cluster whose `listen.pool` includes "
                "the port. Open connections keep their listener.",
            ),
            "delete": ("Release a pool port", "Gateways then close new connections to the port."),
        },
    )
    return resource.routes(context)


class ListenersApi(Endpoints, tag="listeners"):
    """The pool of ports."""

    def __init__(self, context: Context) -> None:
        self._context = context

    @endpoint("GET", "/api/v3/listener-pool", ListenerPool, scope=OperationScope.CONTROLLER)
    async def read_listener_pool(self, call: ApiRequest) -> Reply:
        """Get the port pool.

        Returns the ports in this gateway's `listen.pool`.
        """
        context = self._context
        ports = list(context.listeners.pool_ports)
        return Reply(
            ListenerPool(
                cluster=context.settings.cluster,
                ports=ports,
                base_domains=list(context.settings.base_domains),
            )
        )
