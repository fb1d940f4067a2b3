"""The same app as a host by itself, without a sidecar."""

import os
from contextlib import asynccontextmanager

from fastapi_app import app

from smartgw_hosts.agent import HostAgent
from smartgw_hosts.keyfile import load
from smartgw_hosts.middleware import SmartgwASGI

agent = HostAgent(
    cluster=os.environ["CLUSTER"],
    host_id=os.environ["HOST_ID"],
    identity=load(os.environ["KEY"]),
    address=os.environ["ADDRESS"],
    apps=[os.environ["APP"]],
    nats_servers=[os.environ["BUS"]],
    gateways=[os.environ["GATEWAY"]],
)


@asynccontextmanager
async def lifespan(app):
    async with agent:
        yield


app.router.lifespan_context = lifespan
app.add_middleware(SmartgwASGI, agent=agent)
