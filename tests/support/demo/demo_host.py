"""The demo app with the embedded SDK. Arguments: CLUSTER HOST_ID APP KEY_FILE NATS_URL."""

import asyncio
import socket
import sys
from pathlib import Path
from typing import Any

from smartgw.cli.demo.app import DemoApp, SharedCounter, serve
from smartgw_hosts import keyfile
from smartgw_hosts.agent import HostAgent
from smartgw_hosts.middleware import aiohttp_middleware


async def main(cluster: str, host_id: str, app_id: str, key_file: str, nats_url: str) -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    agent = HostAgent(
        cluster=cluster,
        host_id=host_id,
        identity=keyfile.load(Path(key_file)),
        address=f"http://127.0.0.1:{listener.getsockname()[1]}",
        apps=[app_id],
        nats_servers=[nats_url],
    )
    counter = SharedCounter(Path(key_file).parent, cluster)
    application = DemoApp(cluster, host_id, "1.0", (app_id,), counter).application()
    middleware: Any = aiohttp_middleware(agent)
    application.middlewares.append(middleware)
    async with serve(application, listener), agent:
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
