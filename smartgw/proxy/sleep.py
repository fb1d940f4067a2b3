"""What a process knows about apps that sleep: their visits, and the requests that wait for them.

Times are monotonic seconds.
"""

import re
from collections.abc import Callable
from typing import Final

from smartgw.base.client_ip import client_ip_key
from smartgw.proxy.error_format import prefers_html
from smartgw.telemetry.traffic_counts import adjust_count
from smartgw.transport.exchange import Exchange
from smartgw.transport.headers import first_value

MAX_PER_CLIENT: Final = 500
MAX_PER_APP: Final = 1_000
MAX_PER_TENANT: Final = 2_000
MAX_PER_PROCESS: Final = 4_000
"""The limits on the requests that wait for sleeping apps."""
_LIMITS: Final = (MAX_PER_CLIENT, MAX_PER_APP, MAX_PER_TENANT, MAX_PER_PROCESS)
STARTING_PAGE_SECONDS: Final = 3.0
"""How long a browser waits before it is shown that the app is starting."""
REPEAT_SECONDS: Final = 1.0
"""How often the control plane is told that requests still wait for an app."""
_MIN_PRUNE_SIZE: Final = 256
_HEALTH_CHECKERS: Final = re.compile(
    rb"kube-probe/|ELB-HealthChecker/|Amazon-Route53-Health-Check|GoogleHC/|Envoy/HC"
    rb"|GoogleStackdriverMonitoring|Edge Health Probe|Consul Health Check|Blackbox[ -]Exporter/"
    rb"|Cloudflare-(?:Healthchecks|Traffic-Manager)|UptimeRobot/|Uptime-Kuma/|Gatus/"
    rb"|Pingdom\.com_bot|StatusCake|Better Uptime Bot"
)
_MAX_AGENT_BYTES: Final = 256


def is_health_check(exchange: Exchange) -> bool:
    """Return whether a load balancer or an uptime monitor has sent a request."""
    request = exchange.request
    if request.method not in (b"GET", b"HEAD"):
        return False
    agent = first_value(request.lines, b"user-agent") or b""
    return _HEALTH_CHECKERS.search(agent, 0, _MAX_AGENT_BYTES) is not None


def is_navigation(exchange: Exchange) -> bool:
    """Return whether a browser will show the response as a page, and can safely ask again."""
    request = exchange.request
    if request.method != b"GET" or not prefers_html(exchange):
        return False
    if (mode := first_value(request.lines, b"sec-fetch-mode")) is not None:
        return mode == b"navigate"
    # Browsers send no Sec-Fetch headers over plain HTTP. They send this one only for pages.
    return first_value(request.lines, b"upgrade-insecure-requests") is not None


def is_served_by_plugin(exchange: Exchange) -> bool:
    """Return whether a plugin responds for the app, as with a redirect, and not as a guard."""
    routed = exchange.routed
    if routed is None or routed.answer is None or not routed.plugins:
        return False
    answer = routed.answer
    return not (answer.is_sign_in or answer.cause or 400 <= answer.status < 500)


class OpenVisits:
    """The requests to apps that sleep or expire. Each is a visit for as long as it is open."""

    def __init__(self) -> None:
        self._open: list[tuple[str, Exchange]] = []
        self._visited: set[str] = set()
        self._prune_size = _MIN_PRUNE_SIZE

    def add(self, app_id: str, exchange: Exchange) -> None:
        """Note a request that has passed its guards and its rate limit."""
        if not is_health_check(exchange):
            self._open.append((app_id, exchange))
            if len(self._open) >= self._prune_size:
                self._prune()

    def take(self) -> set[str]:
        """Return the apps that have had an open request since the last call."""
        self._prune()
        visited, self._visited = self._visited, set()
        return visited

    def _prune(self) -> None:
        self._visited.update(app_id for app_id, _ in self._open)
        self._open = [visit for visit in self._open if _is_open(visit[1])]
        self._prune_size = max(_MIN_PRUNE_SIZE, 2 * len(self._open))


def _is_open(exchange: Exchange) -> bool:
    return not exchange.ended or (exchange.relay is not None and not exchange.relay.closed)


class WakeQueue:
    """Limits the requests that wait for sleeping apps, and says which apps they want.

    Attributes:
        on_wanted: Gets an app's ID every `REPEAT_SECONDS` while requests want the app.
        failed: Has the IDs of the apps that have not woken in time.
    """

    def __init__(self) -> None:
        self.on_wanted: Callable[[str], None] = lambda app_id: None
        self.failed: dict[str, bool] = {}
        self._waiting: dict[Exchange, tuple[str, ...]] = {}
        self._counts: tuple[dict[str, int], ...] = tuple({} for _ in _LIMITS)
        self._wanted: set[str] = set()
        self._repeat_at = 0.0

    def want(self, app_id: str, now: float) -> None:
        """Ask for an app to be started."""
        if now >= self._repeat_at:
            self._repeat_at = now + REPEAT_SECONDS
            self._wanted.clear()
        if app_id not in self._wanted:
            self._wanted.add(app_id)
            self.on_wanted(app_id)

    def enter(self, exchange: Exchange) -> bool:
        """Give a request a place until `leave`. Return False if a limit has been reached."""
        names = client_ip_key(exchange.client), exchange.app_id, exchange.tenant, ""
        for counts, name, limit in zip(self._counts, names, _LIMITS, strict=True):
            if counts.get(name, 0) >= limit:
                return False
        self._waiting[exchange] = names
        self._count(names, 1)
        return True

    def leave(self, exchange: Exchange) -> bool:
        """Free a request's place, and return whether it had one."""
        names = self._waiting.pop(exchange, None)
        if names is not None:
            self._count(names, -1)
        return names is not None

    def _count(self, names: tuple[str, ...], step: int) -> None:
        for counts, name in zip(self._counts, names, strict=True):
            adjust_count(counts, name, step)
