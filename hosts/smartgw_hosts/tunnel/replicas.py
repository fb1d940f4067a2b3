"""Decides which gateway processes a host dials, and when.

A replica is a gateway process that needs its own tunnels. Gateways list all replicas on each
tunnel. A gateway learns about the others through NATS. When its list may be incomplete, it says so,
and the host searches for the other gateways itself.

A host cannot choose among the replicas that share a URL. One dial therefore opens a connection for
each of them at once, and a gateway's workers take turns accepting those connections.

Times are monotonic seconds. `spread` is a random number from 0 to 1.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from smartgw_hosts.backoff import backoff_delay
from smartgw_hosts.protocol.addresses import Address, parse_address
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.ids import check_id
from smartgw_hosts.protocol.strict_json import parse_object
from smartgw_hosts.tunnel.handshake import parse_keys

PATH: Final = b"/.well-known/smartgw/replicas"
"""The path of the PUT request that lists the replicas."""
MAX_REPLICA_LIST_BYTES: Final = 1 << 20
MAX_MISSED_DIALS: Final = 20
"""Consecutive dials that may miss a replica before it is reported as unreached."""

MAX_KNOWN_URLS: Final = 256
RETIRED_SECONDS: Final = 86_400.0
"""How long to keep searching at a departed gateway's URL, in case the gateway restarts."""

_MAX_PAUSE: Final = 10.0
"""Short enough that a host reconnects within the guaranteed recovery time."""
_URGENT_SEARCH_PAUSE: Final = 2.0
"""Longest pause between search dials while a gateway process is known to be missing."""
_MAX_CONNECTIONS_PER_DIAL: Final = 64
_MAX_ALTERNATES: Final = 8
_REDIAL_PAUSE: Final = 0.1
"""Longest pause after a dial that reached a replica that already has a tunnel."""


def read_replicas(data: bytes) -> dict[str, str | None]:
    """Return the replicas that a gateway listed, each with its URL if it has one.

    Raises ValueError.
    """
    if len(data) > MAX_REPLICA_LIST_BYTES:
        raise ValueError(f"more than {MAX_REPLICA_LIST_BYTES} bytes")
    listed = parse_object(data).get("replicas")
    if not isinstance(listed, list) or not all(isinstance(entry, dict) for entry in listed):
        raise ValueError("replicas: must be a list of objects")
    result: dict[str, str | None] = {}
    for entry in listed:
        url = entry.get("url")
        if url is not None and not isinstance(url, str):
            raise ValueError("url: must be a string")
        result[check_id("replica", entry.get("id"))] = (
            None if url is None else str(parse_address(url))
        )
    return result


def read_alternates(data: bytes) -> dict[str, list[Address]]:
    """Return the other ways to reach a gateway, by the URL of its replicas. Raises ValueError."""
    listed = parse_object(data).get("alternates", {})
    if not isinstance(listed, dict) or not all(isinstance(urls, list) for urls in listed.values()):
        raise ValueError("alternates: must map URLs to lists of URLs")
    return {
        str(parse_address(url)): [parse_address(str(other)) for other in others[:_MAX_ALTERNATES]]
        for url, others in listed.items()
    }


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


def read_notice(data: bytes) -> tuple[str, str] | None:
    """Return the gateway's cluster and its notice of placements, if it sent one.

    Raises ValueError.
    """
    document = parse_object(data)
    notice = document.get("placements")
    if not isinstance(notice, str):
        return None
    return check_id("cluster id", document.get("cluster")), notice


@dataclass(slots=True)
class _Target:
    """The dial state of a replica's URL, or of the configured URLs."""

    dialing: bool = False
    due: float = float("-inf")
    failures: int = 0
    idle: int = 0


class TunnelPlan:
    """Tracks a host's tunnels and decides which dials are due.

    A target is a replica's URL, or None for the host's configured URLs.

    Attributes:
        connected: the replicas that have an up-to-date tunnel. The host adds new ones.
        backed_up: the connected replicas that need another tunnel. The host maintains this set.
        unreached: the replicas that `MAX_MISSED_DIALS` consecutive dials did not reach.
        expected: the peak number of known replicas since the lists were last complete.
    """

    def __init__(self, known_urls: Iterable[str] = ()) -> None:
        """Plan one tunnel per replica. `known_urls` were saved by an earlier process."""
        self._replica_lists: dict[str, Mapping[str, str | None]] = {}
        self.connected: set[str] = set()
        self.backed_up: set[str] = set()
        self._targets: dict[str | None, _Target] = {None: _Target()}
        self._missed: dict[str, int] = {}
        self.unreached: frozenset[str] = frozenset()
        self._incomplete: set[str] = set()
        # Maps each gateway URL to the time it first went missing from a complete replica list.
        self._retired_at: dict[str, float | None] = {}
        self._remember(known_urls)
        # Dial stored URLs at once, because a configured gateway that is gone costs a whole timeout.
        self._common_failed = bool(self._retired_at)
        self.expected = 0

    # ---- events ----

    def record_replicas(
        self,
        sender: str,
        replicas: Mapping[str, str | None],
        search: Collection[str] | None = None,
    ) -> None:
        """Record the replicas listed by the gateway `sender`.

        `search` is the result of `read_search`.
        """
        known = self._listed().keys()
        self._replica_lists[sender] = replicas
        self._common_failed = False
        self._remember(url for url in (*replicas.values(), *(search or ())) if url is not None)
        if search is None:
            self._incomplete.discard(sender)
        else:
            self._incomplete.add(sender)
        count = len(self._listed())
        self.expected = max(self.expected, count) if self.searching else count
        for target in self._targets.values():
            target.failures = 0
        for replica in replicas.keys() - known:
            # Earlier wasted dials were meant for a different process at this URL.
            if (entry := self._targets.get(replicas[replica])) is not None:
                entry.idle = 0
                entry.due = float("-inf")

    def _remember(self, urls: Iterable[str]) -> None:
        for url in urls:
            self._retired_at.pop(url, None)
            self._retired_at[url] = None
            if len(self._retired_at) > MAX_KNOWN_URLS:
                del self._retired_at[next(iter(self._retired_at))]

    def ended(self, replica: str, now: float, spread: float, *, served: bool) -> None:
        """Record that a tunnel closed. `served` is true if its gateway had listed the replicas.

        The next dial happens at a random time within a second, or later after failures.
        """
        self.connected.discard(replica)
        self.forget(replica)
        for target in self._targets.values():
            failures = 0 if served else target.failures
            target.due = max(target.due, now + spread * _max_pause(failures))
            target.failures = failures + 1

    def forget(self, replica: str) -> None:
        """Discard the list from a gateway that has no tunnels left, including outdated ones."""
        self._replica_lists.pop(replica, None)
        self._incomplete.discard(replica)

    def record_reached(self, replicas: Collection[str]) -> None:
        """Record that a dial to the configured URLs reached these replicas."""
        self._missed = {
            entry: self._missed.get(entry, 0) + 1
            for entry in self.missing()
            if entry not in replicas
        }
        self.unreached = frozenset(
            entry for entry, count in self._missed.items() if count >= MAX_MISSED_DIALS
        )

    def dialed(self, target: str | None, now: float, spread: float, *, useful: bool) -> None:
        """Record a dial that reached a gateway. `useful` is true if it opened a tunnel."""
        entry = self._targets[target]
        entry.dialing = False
        entry.idle = 0 if useful else entry.idle + 1
        if useful:
            entry.due = now
        elif self.searching and self.reached >= self.expected:
            # Nothing is known to be missing. An overloaded gateway makes all of its hosts search,
            # so quick redials would multiply its load.
            entry.due = now + spread * _max_pause(entry.idle - 1)
        elif entry.idle <= MAX_MISSED_DIALS:
            pause = _REDIAL_PAUSE if any(self._replica_lists.values()) else 1.0
            entry.due = now + spread * pause
        else:
            entry.due = now + spread * self._backoff(entry.idle - MAX_MISSED_DIALS)

    def failed(self, target: str | None, now: float, spread: float, wait: float = 0.0) -> None:
        """Record a failed dial. `wait` is the delay in seconds that the gateway requested."""
        entry = self._targets[target]
        entry.dialing = False
        entry.due = now + wait + spread * self._backoff(entry.failures)
        entry.failures += 1
        if target is None:
            self._common_failed = True

    def _backoff(self, attempts: int) -> float:
        """Return the maximum pause after this many dials without a new tunnel.

        The pause is shorter during a search for a missing gateway, because no other gateway will
        announce that it has started.
        """
        if self.searching and self.reached < self.expected:
            return min(_max_pause(attempts), _URGENT_SEARCH_PAUSE)
        return _max_pause(attempts)

    # ---- decisions ----

    @property
    def searching(self) -> bool:
        """Whether there may be gateways that no connected gateway knows of."""
        return bool(self._incomplete)

    @property
    def reached(self) -> int:
        """The number of replicas that have a tunnel."""
        return len(self.connected)

    @property
    def search_failing(self) -> bool:
        """Whether a search has failed to find a lost replica in `MAX_MISSED_DIALS` dials."""
        dials = self._targets[None].idle
        return self.searching and self.reached < self.expected and dials >= MAX_MISSED_DIALS

    def known_urls(self) -> list[str]:
        """Return the known URLs of the cluster's current gateways."""
        return [url for url, retired_at in self._retired_at.items() if retired_at is None]

    def _listed(self) -> dict[str, str | None]:
        return {
            replica: url
            for replicas in self._replica_lists.values()
            for replica, url in replicas.items()
        }

    def needs_tunnel(self, replica: str) -> bool:
        """Return whether a replica has no tunnel, or too few."""
        return replica not in self.connected or replica in self.backed_up

    def missing(self) -> dict[str, str | None]:
        """Return the known replicas that need a tunnel."""
        listed = self._listed()
        return {replica: url for replica, url in listed.items() if self.needs_tunnel(replica)}

    def connections(self, target: str | None) -> int:
        """Return how many connections a dial to this target opens at once."""
        if target not in self.missing().values():
            return 1
        return min(list(self._listed().values()).count(target), _MAX_CONNECTIONS_PER_DIAL)

    def start(self, now: float) -> list[str | None]:
        """Return the targets to dial now. Each needs `dialed` or `failed` afterwards."""
        self._retire_urls(now)
        result: list[str | None] = []
        for target in self._needed():
            entry = self._target(target)
            if not entry.dialing and entry.due <= now:
                entry.dialing = True
                result.append(target)
        return result

    def pause(self, now: float) -> float | None:
        """Return the seconds until the next dial is due, or None if none is scheduled."""
        due = [
            entry.due for target in self._needed() if not (entry := self._target(target)).dialing
        ]
        return max(0.0, min(due) - now) if due else None

    def _retire_urls(self, now: float) -> None:
        """Retire URLs that are missing from complete replica lists, and drop long-retired URLs."""
        complete = any(self._replica_lists.values()) and not self.searching
        listed_urls = {
            url for replicas in self._replica_lists.values() for url in replicas.values()
        }
        for url, retired_at in list(self._retired_at.items()):
            if retired_at is None:
                if complete and url not in listed_urls:
                    self._retired_at[url] = now
            elif now >= retired_at + RETIRED_SECONDS:
                del self._retired_at[url]

    def _target(self, target: str | None) -> _Target:
        return self._targets.setdefault(target, _Target())

    def _needed(self) -> Iterable[str | None]:
        """Return the targets that lead to missing replicas."""
        needed = set(self.missing().values())
        # A new tunnel is about to deliver a list, which may make further dials unnecessary.
        list_due = not self.connected <= self._replica_lists.keys()
        knows_none = not (list_due or any(self._replica_lists.values()))
        if knows_none:
            # Also dial the configured URLs while the only gateway is draining, because a
            # replacement may start at the same address.
            needed.add(None)
        if self.searching or (self._common_failed and knows_none):
            # A connected gateway names all of its own processes, so its URL needs no search.
            connected = {replicas.get(sender) for sender, replicas in self._replica_lists.items()}
            needed.add(None)
            needed.update(self._retired_at.keys() - connected)
        self._targets = {
            target: entry
            for target, entry in self._targets.items()
            if target is None or target in needed or entry.dialing
        }
        return needed


def _max_pause(failures: int) -> float:
    """Return the maximum pause after this many failures."""
    return backoff_delay(failures, 1.0, _MAX_PAUSE)
