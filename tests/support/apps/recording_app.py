"""An ASGI app that appends the path of each request to the file in `REQUEST_LOG`."""

import asyncio
import os
from typing import Any


def record(path: str) -> None:
    with open(os.environ["REQUEST_LOG"], "a") as log:
        log.write(path + "\n")


async def app(scope: dict[str, Any], receive: Any, send: Any) -> None:
    record(scope["path"])
    while (await receive()).get("more_body"):
        pass
    await asyncio.sleep(0.005)  # so that each shutdown finds requests in progress
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": b"ok"})
