"""A container that inherits its app stays refused when the engine drops the image's record."""

import asyncio
import json
from pathlib import Path

from aiohttp import web

from smartgw_hosts.containers.docker import DockerSource
from smartgw_hosts.containers.image_labels import ImageLabels
from smartgw_hosts.containers.model import Inventory
from smartgw_hosts.tasks import cancel_and_wait
from tests.support.state.state_stores import until

SHOP = {"smartgw.app": "shop"}


class Engine:
    """Each container has an image of the same name. Only `tool` gets its label from there."""

    def __init__(self) -> None:
        self.containers = {"shop": "10.0.0.2", "tool": "10.0.0.3"}
        self.images = {"shop": {}, "tool": SHOP}
        self.listings = 0

    async def handle(self, request: web.Request) -> web.StreamResponse:
        match request.path.split("/")[1:]:
            case ["info"]:
                return web.json_response({})
            case ["events"]:
                await web.StreamResponse().prepare(request)
                await asyncio.Event().wait()
            case ["containers", "json"]:
                self.listings += 1
                return web.json_response([{"Id": name, "Labels": SHOP} for name in self.containers])
            case ["containers", name, "json"] if name in self.containers:
                return web.json_response(self._inspect(name))
            case ["images", name, "json"] if name in self.images:
                return web.json_response({"Config": {"Labels": self.images[name]}})
        raise web.HTTPNotFound

    def _inspect(self, name: str) -> dict[str, object]:
        return {
            "Id": name,
            "Name": f"/{name}",
            "Image": name,
            "Created": "2027-01-01T00:00:00Z",
            "Config": {"Labels": SHOP, "ExposedPorts": {"3000/tcp": {}}},
            "State": {"Running": True, "Status": "running", "StartedAt": "2027-01-01T00:00:00Z"},
            "HostConfig": {"NetworkMode": "bridge"},
            "NetworkSettings": {"Networks": {"bridge": {"IPAddress": self.containers[name]}}},
        }

    async def wait_for_listings(self) -> None:
        goal = self.listings + 3
        await until(lambda: self.listings >= goal)


async def test_a_refused_container_stays_refused(aiohttp_raw_server, tmp_path: Path) -> None:
    engine, file = Engine(), tmp_path / "key.images"
    url = f"http://127.0.0.1:{(await aiohttp_raw_server(engine.handle)).port}"
    history: list[Inventory] = []

    def start_agent() -> asyncio.Task[None]:
        source = DockerSource(url, ImageLabels(file), resync_interval=0.01)
        return asyncio.create_task(source.run(history.append))

    agent = start_agent()
    try:
        await engine.wait_for_listings()
        engine.images.clear()
        await engine.wait_for_listings()
        await cancel_and_wait(agent)
        agent = start_agent()
        await engine.wait_for_listings()
        assert [[each.name for each in seen.containers] for seen in history] == [["shop"]] * 2
        assert "comes from the image" in history[-1].problems[0].message

        del engine.containers["tool"]
        await engine.wait_for_listings()
        assert json.loads(file.read_text()) == {}
    finally:
        await cancel_and_wait(agent)
