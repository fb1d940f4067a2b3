"""Decides which gateway processes a host dials, and when (contract 13.6, 13.7).

A replica is a gateway process that needs its own tunnels. Gateways list all replicas on each
tunnel. A gateway learns about the others through NATS. When its list may be incomplete, it says so,
and the host searches for the other gateways itself (13.13).

Times are monotonic seconds. `spread` is a random number from 0 to 1.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from smartgw_hosts.protocol.addresses import parse_address
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.ids import check_id
from smartgw_hosts.protocol.strict_json import parse_object
from smartgw_hosts.tunnel.opening import parse_keys

PATH: Final = b"/.well-known/smartgw/places"
"""The path of the PUT request that lists the replicas."""
PLACES_BYTES: Final = 1 << 20
MOST_UNMET: Final = 20
"""Consecutive dials that may miss a replica before it is reported as unreached."""

MAX_KNOWN_URLS: Final = 256
RETIRED_SECONDS: Final = 86_400.0
"""How long a search includes the URL of a gateway that has left, because it may start again."""

_LONGEST: Final = 30.0
_SEARCH_PAUSE: Final = 10.0
"""Longest pause between the dials of a search."""
_URGENT_SEARCH_PAUSE: Final = 2.0
"""Longest pause between search dials while a gateway process is known to be missing."""
_SOON: Final = 0.2
"""Longest pause after a dial that reached a replica that already has enough tunnels."""


def read_places(data: bytes) -> dict[str, str | None]:
    """Return the replicas that a gateway listed, each with its URL if it has one.

    Raises ValueError.
    """
    if len(data) > PLACES_BYTES:
        raise ValueError(f"more than {PLACES_BYTES} bytes")
    listed = parse_object(data).get("places")
    if not isinstance(listed, list) or not all(isinstance(one, dict) for one in listed):
        raise ValueError("places: must be a list of objects")
    found: dict[str, str | None] = {}
    for one in listed:
        url = one.get("url")
        if url is not None and not isinstance(url, str):
            raise ValueError("url: must be a string")
        found[check_id("place", one.get("id"))] = None if url is None else str(parse_address(url))
    return found


def read_search(data: bytes) -> list[str] | None:
    """Return URLs where more gateways may be found, or None if the replica list is complete.

    Raises:
        ValueError: if the field is malformed.
    """
    urls = parse_object(data).get("search")
    if urls is None:
        return None
    if not isinstance(urls, list) or not all(isinstance(url, str) for url in urls):
        raise ValueError("search: must be a list of URLs")
    return [str(parse_address(url)) for url in urls[:MAX_KNOWN_URLS]]


def read_cluster_keys(data: bytes) -> tuple[PublicKey, ...]:
    """Return the cluster keys from the replica list request, if any. Raises ValueError."""
    return parse_keys(parse_object(data).get("keys", []))


class _Target:
    """The dial state of a replica's URL, or of the configured URLs."""

    __slots__ = ("dialing", "due", "failures", "idle")

    def __init__(self) -> None:
        self.dialing = False
        self.due = float("-inf")
        self.failures = 0
        self.idle = 0


class TunnelPlan:
    """Tracks a host's tunnels and decides which dials are due.

    A target is a replica's URL, or None for the host's configured URLs.

    Attributes:
        unreached: the replicas that `MAX_MISSED_DIALS` consecutive dials did not reach.
        expected: the peak number of known replicas since the lists were last complete.
    """

    def __init__(self, wanted: int, known_urls: Iterable[str] = ()) -> None:
        """Plan `wanted` tunnels per replica. `known_urls` were saved by an earlier process."""
        self._wanted = wanted
        self._told: dict[str, Mapping[str, str | None]] = {}
        self._standing: dict[str, int] = {}
        self._targets: dict[str | None, _Target] = {None: _Target()}
        self._missed: dict[str, int] = {}
        self.unmet: frozenset[str] = frozenset()
        self._incomplete: set[str] = set()
        # For each gateway URL, when a complete list first omitted it.
        self._retired_at: dict[str, float | None] = {}
        self._remember(known_urls)
        self._common_failed = False
        self.expected = 0

    # ---- events ----

    def told(
        self,
        teller: str,
        places: Mapping[str, str | None],
        search: Collection[str] | None = None,
    ) -> None:
        """Record the replicas listed by the gateway `sender`.

        `search` is the result of `read_search`.
        """
        known = {place for told in self._told.values() for place in told}
        self._told[teller] = places
        self._common_failed = False
        self._remember(url for url in (*places.values(), *(search or ())) if url is not None)
        if search is None:
            self._incomplete.discard(teller)
        else:
            self._incomplete.add(teller)
        count = len({place for told in self._told.values() for place in told})
        self.expected = max(self.expected, count) if self.searching else count
        for target in self._targets.values():
            target.failures = 0
        for place in places.keys() - known:
            # Earlier wasted dials were meant for a different process at this URL.
            if (one := self._targets.get(places[place])) is not None:
                one.idle = 0
                one.due = float("-inf")

    def _remember(self, urls: Iterable[str]) -> None:
        for url in urls:
            self._retired_at.pop(url, None)
            self._retired_at[url] = None
            if len(self._retired_at) > MAX_KNOWN_URLS:
                del self._retired_at[next(iter(self._retired_at))]

    def opened(self, place: str) -> None:
        """Record a new tunnel."""
        self._standing[place] = self._standing.get(place, 0) + 1

    def ended(self, place: str, now: float, spread: float, *, served: bool) -> None:
        """Record that a tunnel closed. `served` is true if its gateway had listed the replicas.

        The next dial happens at a random time within a second, or later after failures.
        """
        left = self._standing.get(place, 0) - 1
        if left > 0:
            self._standing[place] = left
        else:
            self._standing.pop(place, None)
            self.forget(place)
        for target in self._targets.values():
            failures = 0 if served else target.failures
            target.due = max(target.due, now + spread * _pause(failures))
            target.failures = failures + 1

    def forget(self, place: str) -> None:
        """Discard the list from a gateway that has no tunnels left, including outdated ones."""
        self._told.pop(place, None)
        self._incomplete.discard(place)

    def renew(self) -> None:
        """Require new tunnels to every replica, because the host description has changed."""
        self._standing.clear()

    def has_enough(self, place: str) -> bool:
        """Return whether a replica has enough tunnels."""
        return self._standing.get(place, 0) >= self._wanted

    def met(self, place: str) -> None:
        """Record that a dial to the configured URLs reached this replica."""
        self._missed = {one: self._missed.get(one, 0) + 1 for one in self.missing() if one != place}
        self.unmet = frozenset(one for one, count in self._missed.items() if count >= MOST_UNMET)

    def dialed(self, target: str | None, now: float, spread: float, *, useful: bool) -> None:
        """Record a dial that reached a gateway. `useful` is true if it opened a tunnel."""
        one = self._targets[target]
        one.dialing = False
        one.idle = 0 if useful else one.idle + 1
        if useful:
            one.due = now
        elif one.idle <= MOST_UNMET:
            # A worker briefly stops accepting after it answers, so every other dial is immediate.
            pause = _SOON * (one.idle % 2 == 0) if any(self._told.values()) else 1.0
            one.due = now + spread * pause
        else:
            one.due = now + spread * self._backoff(one.idle - MOST_UNMET)

    def failed(self, target: str | None, now: float, spread: float, wait: float = 0.0) -> None:
        """Record a failed dial. `wait` is the delay in seconds that the gateway requested."""
        one = self._targets[target]
        one.dialing = False
        one.due = now + wait + spread * self._backoff(one.failures)
        one.failures += 1
        if target is None:
            self._common_failed = True

    def _backoff(self, attempts: int) -> float:
        """Return the maximum pause after this many dials without a new tunnel.

        The pause is shorter during a search, because no gateway will announce that another has
        started.
        """
        if not self.searching:
            return _pause(attempts)
        missing = self.reached < self.expected
        return min(_pause(attempts), _URGENT_SEARCH_PAUSE if missing else _SEARCH_PAUSE)

    # ---- decisions ----

    @property
    def searching(self) -> bool:
        """Whether there may be gateways that no connected gateway knows of."""
        return bool(self._incomplete)

    @property
    def reached(self) -> int:
        """The number of replicas that have a tunnel."""
        return len(self._standing)

    @property
    def search_failing(self) -> bool:
        """Whether a search has failed to find a lost replica in `MAX_MISSED_DIALS` dials."""
        dials = self._targets[None].idle
        return self.searching and self.reached < self.expected and dials >= MOST_UNMET

    def known_urls(self) -> list[str]:
        """Return the URLs of the gateways that belong to the cluster, as far as known."""
        return [url for url, retired_at in self._retired_at.items() if retired_at is None]

    def missing(self) -> dict[str, str | None]:
        """Return the known replicas that need more tunnels."""
        known = {place: url for places in self._told.values() for place, url in places.items()}
        return {place: url for place, url in known.items() if not self.has_enough(place)}

    def start(self, now: float) -> list[str | None]:
        """Return the targets to dial now. Each needs `dialed` or `failed` afterwards."""
        self._retire_urls(now)
        found: list[str | None] = []
        for target in self._needed():
            one = self._targets.setdefault(target, _Target())
            if not one.dialing and one.due <= now:
                one.dialing = True
                found.append(target)
        return found

    def pause(self, now: float) -> float | None:
        """Return the seconds until the next dial is due, or None if none is scheduled."""
        due = [one.due for target in self._needed() if not (one := self._target(target)).dialing]
        return max(0.0, min(due) - now) if due else None

    def _retire_urls(self, now: float) -> None:
        """Retire the URLs that complete lists omit, and forget those that retired long ago."""
        complete = any(self._told.values()) and not self.searching
        named = {url for places in self._told.values() for url in places.values()}
        for url, retired_at in list(self._retired_at.items()):
            if retired_at is None:
                if complete and url not in named:
                    self._retired_at[url] = now
            elif now >= retired_at + RETIRED_SECONDS:
                del self._retired_at[url]

    def _target(self, target: str | None) -> _Target:
        return self._targets.setdefault(target, _Target())

    def _needed(self) -> Iterable[str | None]:
        """Return the targets that lead to missing replicas."""
        needed = set(self.missing().values())
        if not any(self._told.values()):
            # This also applies while the only gateway drains, because another may replace it at
            # that address.
            needed.add(None)
        if self.searching or (self._common_failed and not any(self._told.values())):
            # A connected gateway names all of its own processes, so its URL needs no search.
            connected = {places.get(teller) for teller, places in self._told.items()}
            needed.add(None)
            needed.update(self._retired_at.keys() - connected)
        for target in [one for one in self._targets if one is not None and one not in needed]:
            if not self._targets[target].dialing:
                del self._targets[target]
        return needed


def _pause(failures: int) -> float:
    """Return the maximum pause after this many failures."""
    return float(min(1 << min(failures, 10), _LONGEST))
