"""Everything that was observed during a run. All times are seconds since the run began."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from pydantic import TypeAdapter

from tests.chaos.schedule import Step
from tests.support.workload.client import HTTP1

RequestKind = Literal[
    "read",
    "write",
    "wake",
    "stream",
    "feed",
    "limited",
    "model",
    "create-key",
    "use-key",
    "revoke-key",
    "change-guards",
    "use-password",
    "use-path",
]
_REJECTIONS = {
    "limited": (429,),
    "model": (401, 429),
    "use-key": (401,),
    "revoke-key": (404,),
    "use-password": (401, 429),
    "use-path": (403,),
}
"""The statuses that the workload provokes. A key can be unknown because a restore removed it."""


@dataclass(slots=True)
class Request:
    """A client's request and its outcome.

    Attributes:
        id: A unique number, which the app records and repeats in its response.
        status: The HTTP status, or 0 if no response arrived.
        error: The gateway's error reason, or the client's exception.
        sent: The value of `X-Smartgw-Request-Sent`.
        body: The body of an app's successful response, as far as it arrived.
        key: The ID of the API key that the request uses, creates or revokes.
        guards: The number of the guards that the request stores, or of the last ones that admit it.
        dropped: The app was told to apply this write and then drop the connection.
        abandoned: The client closed this feed, which is an endless stream, at the end of the run.
    """

    id: int
    kind: RequestKind
    app: str
    gateway: str
    start: float
    end: float = 0.0
    status: int = 0
    error: str = ""
    detail: str = ""
    sent: str = ""
    body: str = ""
    key: str = ""
    guards: int = 0
    dropped: bool = False
    abandoned: bool = False
    protocol: str = HTTP1

    @property
    def succeeded(self) -> bool:
        return 200 <= self.status < 300 and not self.error

    @property
    def failed(self) -> bool:
        """Whether the request failed, as opposed to being served or rejected on purpose."""
        rejected = self.status in _REJECTIONS.get(self.kind, ())
        return not (self.succeeded or self.dropped or rejected)

    def __str__(self) -> str:
        outcome = f"{self.status} {self.error} {self.detail}".strip()
        path = f"through {self.gateway} over {self.protocol}"
        return f"{self.kind} {self.id} of {self.app} {path} ({outcome})"


@dataclass(frozen=True, slots=True)
class Delivery:
    """A request as an app received it. `host` is "impostor" for a server without a key."""

    id: int
    host: str
    time: float


@dataclass(slots=True)
class Event:
    """A step as it was carried out.

    Attributes:
        end: When the fault was healed and repaired, or the operation succeeded.
        error: Why the step could not be completed.
        revoked: For `revoke-host`, the period in which the host had no enrollment.
        rewound: For `restore`, the period between the backup and the restore.
        lost: For `burst`, the error of each client that was not served.
        owner: For a move that has succeeded, the app's new owner.
        skipped: For a forced move, the gateways that did not confirm it.
        booted: When a machine started again after a stop, a power loss or a restore of its disk.
    """

    step: Step
    start: float
    end: float = 0.0
    error: str = ""
    revoked: tuple[float, float] | None = None
    rewound: tuple[float, float] | None = None
    lost: list[str] = field(default_factory=list)
    owner: str = ""
    skipped: list[str] = field(default_factory=list)
    booted: float | None = None

    def overlaps(self, start: float, end: float) -> bool:
        return self.start <= end and start <= self.end


@dataclass(frozen=True, slots=True)
class Problem:
    """A problem. `text` has its subject, a colon and its message."""

    id: str
    text: str
    reporters: list[str] = field(default_factory=list)

    @property
    def key(self) -> tuple[str, str]:
        """The ID and the name of the subject."""
        return self.id, self.text.partition(": ")[0]


@dataclass(frozen=True, slots=True)
class Status:
    """The warnings and critical problems that one gateway listed, as active and as resolved."""

    time: float
    gateway: str
    problems: list[Problem]
    resolved: list[Problem] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class AppStatus:
    """An app's status at a gateway, and whether a client's requests through that gateway worked.

    An open app is probed with a read and a write. For the others, a probe would use up a limit or
    a budget, so `works` is the result of the workload's latest request.
    """

    time: float
    gateway: str
    app: str
    live: bool
    reason: str | None
    works: bool


@dataclass(frozen=True, slots=True)
class Usage:
    """A sample of one process's resources."""

    time: float
    memory_mib: int
    descriptors: int


def visitor_name(app: str, kind: str, protocol: str) -> str:
    return f"{kind} of {app} over {protocol}"


@dataclass(slots=True)
class History:
    """The record of a run.

    Attributes:
        command: The command that repeats the schedule.
        only_check: For a planted bug, the one check that the run lasted long enough for.
        started_at: The Unix time at which the run began.
        visits: How often each kind of unruly visitor achieved its behavior, by `visitor_name`.
        usage: The samples of each process.
        final_problems: What each gateway still reported at the end.
        final_keys: For each gateway, the API keys that it lists and whether they are revoked.
        certificates: How many certificates the CA issued for the custom domain.
        wakes: How often the host of the sleeping app was started.
    """

    command: str = ""
    only_check: str = ""
    started_at: float = 0.0
    duration: float = 0.0
    events: list[Event] = field(default_factory=list)
    requests: list[Request] = field(default_factory=list)
    deliveries: list[Delivery] = field(default_factory=list)
    statuses: list[Status] = field(default_factory=list)
    app_statuses: list[AppStatus] = field(default_factory=list)
    visits: dict[str, int] = field(default_factory=dict)
    usage: dict[str, list[Usage]] = field(default_factory=dict)
    tracebacks: list[str] = field(default_factory=list)
    final_problems: dict[str, list[Problem]] = field(default_factory=dict)
    final_keys: dict[str, dict[str, bool]] = field(default_factory=dict)
    certificates: int = 0
    wakes: int = 0

    def of_kind(self, *kinds: RequestKind) -> list[Request]:
        return [request for request in self.requests if request.kind in kinds]

    def during(self, start: float, end: float) -> list[Event]:
        return [event for event in self.events if event.overlaps(start, end)]

    def save(self, path: Path) -> None:
        path.write_bytes(TypeAdapter(History).dump_json(self))

    @staticmethod
    def load(path: Path) -> History:
        return TypeAdapter(History).validate_json(path.read_bytes())
