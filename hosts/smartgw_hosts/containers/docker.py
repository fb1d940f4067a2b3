"""Follows the labeled containers of a Docker or Podman engine.

The source sends only GET requests, unless it may stop and start containers. The paths have no API
version, which selects the engine's own, because new engines reject old versions and old engines
reject new ones.
"""

import asyncio
import json
import logging
import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import aiohttp

from smartgw_hosts.containers.docker_inventory import (
    STOP_TIMEOUT,
    AgentLocation,
    Details,
    build_inventory,
    has_labels,
    own_container_id,
)
from smartgw_hosts.containers.foreign_labels import read_traefik_settings
from smartgw_hosts.containers.image_labels import ImageLabels
from smartgw_hosts.containers.labels import SLEEP_LABEL
from smartgw_hosts.containers.model import Inventory, LabelProblem
from smartgw_hosts.containers.sleep import EngineError
from smartgw_hosts.protocol.ids import safe_repr
from smartgw_hosts.tasks import cancel_and_wait, wait_at_most

_log = logging.getLogger(__name__)

RESYNC_INTERVAL: Final = 60.0
"""Seconds between full listings, which make up for events that the engine dropped."""
_RETRY_DELAY: Final = 1.0
_REQUEST_TIMEOUT: Final = 10.0
_CONCURRENT_REQUESTS: Final = 8
_MAX_EVENT_BYTES: Final = 1 << 20
_MAX_TRAEFIK_SETTINGS: Final = 2_000
_DEFAULT_SOCKET: Final = "/var/run/docker.sock"
_MALFORMED: Final = (ValueError, LookupError, TypeError, AttributeError)
"""What reading an unexpected JSON document raises."""
# Podman says "died" and "remove" where Docker says "die" and "destroy".
_CONTAINER_EVENTS: Final = frozenset(
    {"start", "restart", "kill", "stop", "die", "died", "destroy", "remove"}
    | {"pause", "unpause", "create", "rename", "health_status"}
)


def find_engine(environment: Mapping[str, str]) -> str:
    """Return `DOCKER_HOST`, or else the URL of the first Docker or Podman socket that exists.

    Raises:
        ValueError: if the environment asks for a connection that the source cannot make.
    """
    if url := environment.get("DOCKER_HOST"):
        parts = urlsplit(url)
        if parts.scheme == "unix" and parts.path and not parts.netloc:
            return url
        uses_tls = environment.get("DOCKER_TLS_VERIFY") or environment.get("DOCKER_TLS")
        if parts.scheme == "tcp" and parts.hostname and not parts.username and not uses_tls:
            return f"http://{parts.netloc}{'' if parts.port else ':2375'}"
        raise ValueError(
            "DOCKER_HOST must be unix:///PATH, or tcp://HOST:PORT without TLS; "
            "run the agent on the same machine as the containers"
        )
    paths = [_DEFAULT_SOCKET, "/run/podman/podman.sock"]
    if runtime := environment.get("XDG_RUNTIME_DIR"):
        paths += [f"{runtime}/docker.sock", f"{runtime}/podman/podman.sock"]
    return f"unix://{next(filter(os.path.exists, paths), _DEFAULT_SOCKET)}"


class DockerSource:
    """A `Source` for one engine, and the `Engine` of a `Sleeper`.

    Args:
        url: The result of `find_engine`.
        resync_interval: Seconds between full listings.
        allows_sleep: Whether to list the stopped containers that ask to sleep, too.
    """

    def __init__(
        self,
        url: str,
        images: ImageLabels | None = None,
        *,
        resync_interval: float = RESYNC_INTERVAL,
        allows_sleep: bool = False,
    ) -> None:
        self._allows_sleep = allows_sleep
        self._has_mentioned_sleep = False
        self._on_inventory: Callable[[Inventory], None] = lambda _: None
        self._url = url
        self._images = images or ImageLabels()
        self._socket = url.removeprefix("unix://") if url.startswith("unix://") else None
        self._resync_interval = resync_interval
        self._own_id: str | None = None
        self._isolated = False
        self._details: dict[str, Details] = {}
        """The labeled containers that run or sleep, and the agent's own container, by id."""
        self._signals: dict[str, dict[int, float]] = {}
        """When each container last received each signal."""
        self._traefik: set[str] = set()
        """Kept when Traefik stops, which must not publish the containers that it guarded."""
        self._stale: set[str] = set()
        self._wake = asyncio.Event()
        self._published: Inventory | None = None
        self._last_error: str | None = None

    async def run(self, publish: Callable[[Inventory], None]) -> None:
        """Publish the labeled containers whenever they change, until canceled."""
        self._on_inventory = publish
        while True:
            try:
                async with self._session() as session:
                    await self._follow(session)
            except (aiohttp.ClientError, OSError, EngineError, *_MALFORMED) as error:
                _log.debug("the connection to the container engine failed", exc_info=True)
                self._report(self._explain(error))
            await asyncio.sleep(_RETRY_DELAY)

    def rejected(self, problems: Sequence[LabelProblem]) -> None:
        """Do nothing, because an engine has no place to record problems."""

    async def start(self, engine_id: str) -> None:
        """Start a container that asks to sleep. Raises EngineError."""
        await self._control(engine_id, "start")

    async def stop(self, engine_id: str) -> None:
        """Stop such a container with its own signal and timeout. Raises EngineError."""
        await self._control(engine_id, "stop")

    async def _control(self, engine_id: str, action: str) -> None:
        details = self._details.get(engine_id)
        if not (self._allows_sleep and details and details.asks_to_sleep):
            return
        path, timeout = f"/containers/{engine_id}/{action}", aiohttp.ClientTimeout(STOP_TIMEOUT)
        try:
            async with self._session() as session:
                async with session.post(path, timeout=timeout) as response:
                    if response.status in (401, 403, 405):
                        raise EngineError(f"let the agent send POST /containers/ID/{action}")
                    # 304 means that there was nothing to do, and 404 that the container is gone.
                    if response.status not in (204, 304, 404):
                        reason = json.loads(await response.read())["message"]
                        raise EngineError(f"the engine says {safe_repr(reason)}")
                await self._inspect(session, engine_id)
        except (aiohttp.ClientError, OSError, *_MALFORMED) as error:
            raise EngineError(f"the engine cannot be used: {self._explain(error)}") from None
        self._publish()

    def _session(self) -> aiohttp.ClientSession:
        return aiohttp.ClientSession(
            base_url="http://docker" if self._socket else self._url,
            connector=aiohttp.UnixConnector(self._socket) if self._socket else None,
            timeout=aiohttp.ClientTimeout(total=_REQUEST_TIMEOUT),
            read_bufsize=_MAX_EVENT_BYTES,
        )

    async def _follow(self, session: aiohttp.ClientSession) -> None:
        """Keep the inventory current until the connection fails."""
        await self._locate_agent(session)
        # Subscribe before listing, so that no change falls between the two.
        async with asyncio.timeout(_REQUEST_TIMEOUT):
            events = await session.get("/events", timeout=aiohttp.ClientTimeout())
        async with events:
            _check_status(events)
            await self._list(session)
            await self._inspect_stale(session)
            if self._last_error is not None:
                _log.info("the container engine at %s is available", self._url)
                self._last_error = None
            reader = asyncio.create_task(self._read_events(events))  # noqa: TID251 - the result is read below
            reader.add_done_callback(lambda _: self._wake.set())
            try:
                resync_at = time.monotonic() + self._resync_interval
                while not reader.done():
                    self._publish()
                    await wait_at_most(self._wake, resync_at - time.monotonic())
                    self._wake.clear()
                    self._publish()  # at once, in case a container is stopping
                    if time.monotonic() >= resync_at:
                        await self._list(session)
                        resync_at = time.monotonic() + self._resync_interval
                    await self._inspect_stale(session)
                reader.result()
            finally:
                await cancel_and_wait(reader)

    async def _locate_agent(self, session: aiohttp.ClientSession) -> None:
        """Find out whether the agent runs in one of this engine's containers, or beside them."""
        self._own_id = own_container_id(_read_mounts())
        if self._own_id and await _get(session, f"/containers/{self._own_id}/json"):
            return
        self._own_id = None
        if not self._socket and urlsplit(self._url).hostname not in (
            "localhost",
            "127.0.0.1",
            "::1",
        ):
            # The addresses of another machine's containers could belong to other containers here.
            raise EngineError("it may be on another machine; run the agent beside the containers")
        info = await _get(session, "/info")
        rootless = "name=rootless" in (info.get("SecurityOptions") or ())
        self._isolated = rootless or info.get("OperatingSystem") == "Docker Desktop"

    async def _list(self, session: aiohttp.ClientSession) -> None:
        # A label filter would hide the containers whose `smartgw.app` is misspelled.
        listing = await _get(session, "/containers/json?all=true")
        self._images.keep_only({item["Id"] for item in listing})
        still_asleep = set()
        for item in listing:
            labels, known = item.get("Labels") or {}, self._details.get(item["Id"])
            has_exited = item.get("State") == "exited"
            may_sleep = self._allows_sleep and SLEEP_LABEL in labels
            if has_exited and known is not None and not known.running:
                still_asleep.add(item["Id"])
            elif may_sleep or (has_labels(labels) and not has_exited) or _is_traefik(item):
                self._stale.add(item["Id"])
        self._stale.update(self._details.keys() - still_asleep)
        if self._own_id:
            self._stale.add(self._own_id)

    async def _inspect_stale(self, session: aiohttp.ClientSession) -> None:
        pending = list(self._stale)
        self._stale.clear()

        async def work() -> None:
            while pending:
                container_id = pending.pop()
                try:
                    await self._inspect(session, container_id)
                except (TimeoutError, EngineError, *_MALFORMED) as error:
                    # One stuck container must not hide the others. The next listing retries it.
                    _log.warning(
                        "cannot inspect container %.12s: %s", container_id, self._explain(error)
                    )

        workers = [asyncio.create_task(work()) for _ in pending[:_CONCURRENT_REQUESTS]]  # noqa: TID251 - the result is read below
        try:
            await asyncio.gather(*workers)
        finally:
            await cancel_and_wait(*workers)

    async def _inspect(self, session: aiohttp.ClientSession, container_id: str) -> None:
        document = await _get(session, f"/containers/{container_id}/json")
        config = document["Config"] if document else {}
        if _is_traefik(config) and len(self._traefik) < _MAX_TRAEFIK_SETTINGS:
            arguments = [*(document.get("Args") or ()), *(config.get("Env") or ())]
            self._traefik |= read_traefik_settings(arguments, config.get("Labels") or ())
        asks_to_sleep = SLEEP_LABEL in (config.get("Labels") or ())
        if asks_to_sleep and not (self._allows_sleep or self._has_mentioned_sleep):
            self._has_mentioned_sleep = True
            _log.info("the agent stops and starts containers only with --allow-sleep")
        if document and (document["State"]["Running"] or (asks_to_sleep and self._allows_sleep)):
            mode, _, owner = document["HostConfig"]["NetworkMode"].partition(":")
            network_owner = None
            if mode == "container":
                network_owner = await _get(session, f"/containers/{owner}/json")
            image_labels = await self._image_labels(session, document)
            details = Details.parse(document, network_owner or document, image_labels)
            if details.labels or container_id == self._own_id:
                self._details[container_id] = details
                return
        self._details.pop(container_id, None)
        self._signals.pop(container_id, None)

    async def _image_labels(
        self, session: aiohttp.ClientSession, container: Mapping[str, Any]
    ) -> Mapping[str, str]:
        """Return the labels of a labeled container's image, or none if it was never seen."""
        if not container.get("Image") or not has_labels(container["Config"].get("Labels") or {}):
            return {}
        is_known = self._images.get(container["Id"]) is not None
        if not is_known and (image := await _get(session, f"/images/{container['Image']}/json")):
            self._images.remember(container["Id"], (image.get("Config") or {}).get("Labels") or {})
        return self._images.get(container["Id"]) or {}

    async def _read_events(self, events: aiohttp.ClientResponse) -> None:
        async for line in events.content:
            self._handle_event(json.loads(line))
        raise EngineError("it closed the connection")

    def _handle_event(self, event: Mapping[str, Any]) -> None:
        action = event.get("Action", "").partition(":")[0]
        actor = event.get("Actor") or {}
        attributes = actor.get("Attributes") or {}
        if action in ("connect", "disconnect"):
            container_id = attributes.get("container") or actor["ID"]
            if container_id not in self._details:
                return
        elif event.get("Type") == "container" and action in _CONTAINER_EVENTS:
            container_id = actor["ID"]
        else:
            return
        if action == "kill" and attributes.get("signal", "").isdecimal():
            # The engine reports a container as running until it has exited, so this event is the
            # only notice that a shutdown has begun.
            signals = self._signals.setdefault(container_id, {})
            signals[int(attributes["signal"])] = event["timeNano"] / 1e9
        elif action in ("die", "died"):
            # Even if the inspection fails, because another container may get the same address.
            details = self._details.pop(container_id, None)
            if details is not None and details.asks_to_sleep and self._allows_sleep:
                self._details[container_id] = replace(details, running=False)
        self._stale.add(container_id)
        self._wake.set()

    def _publish(self) -> None:
        own = self._details.get(self._own_id) if self._own_id else None
        if self._own_id and own is None:
            raise EngineError("it does not report the agent's own container as running")
        location = AgentLocation(
            networks=None if own is None or own.host_network else own.networks,
            isolated=own is None and self._isolated,
        )
        inventory = build_inventory(
            self._details,
            signals=self._signals,
            location=location,
            now=time.time(),
            traefik=self._traefik,
            allows_sleep=self._allows_sleep,
        )
        if inventory != self._published:
            self._published = inventory
            self._on_inventory(inventory)

    def _explain(self, error: Exception) -> str:
        cause = error.os_error if isinstance(error, aiohttp.ClientConnectorError) else error
        if isinstance(cause, PermissionError):
            return "permission denied; run the agent as root or as a member of the socket's group"
        if isinstance(cause, (FileNotFoundError, ConnectionRefusedError)):
            return "it is not running; start it, mount its socket, or set DOCKER_HOST"
        if isinstance(cause, TimeoutError):
            return f"no response within {_REQUEST_TIMEOUT:g} s"
        if isinstance(cause, _MALFORMED):
            return "its response is not in the format of the Docker API"
        return str(error) if isinstance(error, EngineError) else "the connection failed"

    def _report(self, reason: str) -> None:
        if reason != self._last_error:
            self._last_error = reason
            effect = "" if self._published is None else " (known containers are still served)"
            _log.warning("cannot use the container engine at %s: %s%s", self._url, reason, effect)


def _is_traefik(container: Mapping[str, Any]) -> bool:
    # A listing shows only the image's ID once its tag has moved, but the title remains.
    title = (container.get("Labels") or {}).get("org.opencontainers.image.title")
    return title == "Traefik" or "traefik" in container.get("Image", "")


def _read_mounts() -> str:
    try:
        return Path("/proc/self/mountinfo").read_text(errors="replace")
    except FileNotFoundError:
        return ""


async def _get(session: aiohttp.ClientSession, path: str) -> Any:
    """Return a JSON document, or None if it does not exist."""
    async with session.get(path) as response:
        if response.status == 404:
            return None
        _check_status(response)
        return json.loads(await response.read())


def _check_status(response: aiohttp.ClientResponse) -> None:
    if response.status != 200:
        raise EngineError(f"GET {response.url.path} returned status {response.status}")
