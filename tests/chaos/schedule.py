"""Derives a schedule of faults and operations from a seed.

A schedule is a list of episodes. The steps of an episode overlap, and the next episode begins after
all of them have ended. An episode wipes or replaces at most one disk, so a majority of the NATS
servers always keeps its data.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from random import Random

from tests.chaos.topology import HOSTS, MEMBERS, SPARE, WITH_WORKERS

_HOSTS = tuple(HOSTS)
_MACHINES = (*MEMBERS, *HOSTS)

FAULTS = {
    "kill-gateway": MEMBERS,
    "kill-worker": (WITH_WORKERS,),
    "kill-nats": MEMBERS,
    "kill-valkey": MEMBERS,
    "kill-host": _HOSTS,
    "freeze-gateway": MEMBERS,
    "freeze-worker": (WITH_WORKERS,),
    "freeze-nats": MEMBERS,
    "freeze-valkey": MEMBERS,
    "freeze-host": _HOSTS,
    "power-loss": _MACHINES,
    "partition": _MACHINES,
    "one-way-partition": _MACHINES,
    "packet-loss": _MACHINES,
    "full-disk": _MACHINES,
    "wipe-machine": ("gw-1", "gw-2", *HOSTS),  # gw-3 is the only holder of its cluster's key
    "old-disk": ("gw-1", "gw-2"),
    "recent-disk": ("gw-1", "gw-2"),
    "wipe-nats": MEMBERS,
    "wipe-valkey": MEMBERS,
    "clock-step": _MACHINES,
    "impostor": ("sidecar-1", "sdk-1"),
    "clone-host": _HOSTS,
}
"""The machines to which each kind of fault can be applied."""
DISK_REPLACEMENTS = frozenset(("wipe-machine", "old-disk", "recent-disk"))
"""Faults after which a machine boots with no disk, its first snapshot, or one taken just now."""
INSTANT_FAULTS = frozenset(
    ("kill-gateway", "kill-worker", "kill-nats", "kill-valkey", "wipe-nats", "wipe-valkey")
)
"""Faults that have no duration, because the machine restarts the process by itself."""
OPERATIONS = {
    "upgrade": MEMBERS,
    "rotate": MEMBERS,
    "join": (SPARE,),
    "leave": (SPARE,),
    "move": MEMBERS,
    "rollout": MEMBERS,
    "restore": MEMBERS,
    "revoke-host": _HOSTS,
}
"""The machines on which each kind of operation can run."""
ROUTINE = {"burst": MEMBERS, "restart-host": _HOSTS, "restart-gateway": MEMBERS}
"""Everyday events, and their machines. They run without faults, which would excuse their errors."""
TARGETS = FAULTS | OPERATIONS | ROUTINE
BLACKOUT = "blackout"
"""An episode in which all machines lose power at once, and return in a random order."""
KINDS = (*TARGETS, BLACKOUT)
_BLACKOUT_INTERVAL = 5
_ROUTINE_POSITION = 2
_ROUTINE_DELAYS = (0, 15, 45)
"""When each step of `ROUTINE` starts, so that the previous one's machine has recovered."""


@dataclass(frozen=True, slots=True)
class Step:
    """A planned fault or operation.

    Attributes:
        delay: Seconds after the start of the episode.
        duration: Seconds until a fault is healed. An operation runs until it succeeds.
        peers: The machines from which a partition separates `machine`.
        amount: The percentage of lost packets, or the seconds of a clock step.
    """

    kind: str
    machine: str
    delay: int = 0
    duration: int = 0
    peers: tuple[str, ...] = ()
    amount: int = 0

    def __str__(self) -> str:
        text = f"{self.kind} {self.machine}"
        if self.peers:
            text += f" from {', '.join(self.peers)}"
        if self.amount:
            text += f" ({self.amount:+} s)" if self.kind == "clock-step" else f" ({self.amount}%)"
        return text


Episode = list[Step]


def generate(seed: int, episodes: int) -> list[Episode]:
    """Return episodes of two faults and one operation.

    Of every five episodes, the second has the routine steps instead, and the last is a blackout.
    A longer schedule extends a shorter one.
    """
    random = Random(seed)
    faults = _shuffled_forever(random, FAULTS)
    operations = _shuffled_forever(random, OPERATIONS)
    schedule: list[Episode] = []
    for number in range(1, episodes + 1):
        if number % _BLACKOUT_INTERVAL == 0:
            schedule.append(_blackout(random, schedule))
            continue
        if number % _BLACKOUT_INTERVAL == _ROUTINE_POSITION:
            steps = zip(ROUTINE, _ROUTINE_DELAYS, strict=True)
            schedule.append([_step(random, kind, delay, duration=0) for kind, delay in steps])
            continue
        first = _step(random, next(faults), delay=0, duration=random.randint(30, 36))
        while True:
            second = _step(random, next(faults), random.randint(2, 15), random.randint(5, 20))
            if not _conflict(first, second):
                break
        while True:
            kind = next(operations)
            if kind in ("join", "leave"):
                kind = "leave" if _spare_is_member(schedule) else "join"
            operation = _step(random, kind, delay=random.randint(0, 15), duration=0)
            if not _conflict(first, operation) and not _conflict(second, operation):
                break
        schedule.append([first, second, operation])
    return schedule


def one_at_a_time(seed: int, names: Iterable[str]) -> list[Episode]:
    """Return an episode for each `KIND` or `KIND:MACHINE`. Raises ValueError for an unknown one."""
    random = Random(seed)
    schedule: list[Episode] = []
    for name in names:
        if name == BLACKOUT:
            schedule.append(_blackout(random, schedule))
            continue
        kind, _, machine = name.partition(":")
        if kind not in TARGETS:
            raise ValueError(f"unknown kind {kind!r}; choose from {', '.join(KINDS)}")
        if machine and machine not in TARGETS[kind]:
            raise ValueError(f"{kind} applies only to {', '.join(TARGETS[kind])}")
        schedule.append([_step(random, kind, delay=0, duration=30, machine=machine)])
    return schedule


def for_one_gateway(seed: int, episodes: int) -> list[Episode]:
    """Return episodes that each cut the power of an installation's only gateway."""
    random = Random(seed)
    return [
        [Step("power-loss", MEMBERS[0], random.randint(10, 30), random.randint(5, 20))]
        for _ in range(episodes)
    ]


def _blackout(random: Random, earlier: list[Episode]) -> Episode:
    machines = (*_MACHINES, SPARE) if _spare_is_member(earlier) else _MACHINES
    # The machines share a few cores, so booting them together would slow down each one's recovery.
    order = enumerate(random.sample(machines, len(machines)), 1)
    return [Step("power-loss", name, duration=4 * position) for position, name in order]


def _spare_is_member(earlier: list[Episode]) -> bool:
    kinds = [step.kind for episode in earlier for step in episode]
    return kinds.count("join") > kinds.count("leave")


def _shuffled_forever(random: Random, kinds: Iterable[str]) -> Iterator[str]:
    """Yield every kind once before any is repeated."""
    deck = list(kinds)
    while True:
        random.shuffle(deck)
        yield from deck


def _step(random: Random, kind: str, delay: int, duration: int, machine: str = "") -> Step:
    machine = machine or random.choice(TARGETS[kind])
    peers: list[str] = []
    amount = 0
    if kind.endswith("partition"):
        others = [name for name in MEMBERS if name != machine]
        peers = sorted(random.sample(others, random.randint(1, len(others))))
    elif kind == "packet-loss":
        amount = random.choice((5, 10, 20))
    elif kind == "clock-step":
        amount = random.choice((-90, -20, 20, 90))
    if kind in INSTANT_FAULTS or kind not in FAULTS:
        duration = 0
    return Step(kind, machine, delay, duration, tuple(peers), amount)


def _loses_data(step: Step) -> bool:
    return step.kind in DISK_REPLACEMENTS or step.kind.startswith("wipe-")


def _conflict(fault: Step, other: Step) -> bool:
    """Return whether two steps must not share an episode."""
    if _loses_data(fault) and _loses_data(other):
        return True
    if fault.kind == "wipe-machine" and fault.machine in HOSTS and other.kind == "restore":
        return True  # The restore would replace the host's new enrollment with the deleted one.
    if fault.kind == other.kind == "clone-host":
        return True  # There is only one machine for clones.
    if fault.machine != other.machine:
        return False
    if fault.machine in HOSTS or fault.kind == other.kind:
        return True
    # A machine without power has no process to which the other fault could apply.
    without_power = {"power-loss", *DISK_REPLACEMENTS}
    return other.kind in FAULTS and bool({fault.kind, other.kind} & without_power)
