"""Derives a schedule of faults and operations from a seed.

A schedule is a list of episodes. The steps of an episode overlap, and the next episode begins after
all of them have ended. An episode wipes or replaces at most one disk, so a majority of the NATS
servers always keeps its data.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from random import Random

from tests.chaos.topology import GATEWAYS, HOSTS, MEMBERS, MOVED_APPS, SPARE, WITH_WORKERS

_HOSTS = tuple(HOSTS)
_MACHINES = (*MEMBERS, *HOSTS)

PARTIAL_FAULTS = {
    "half-broken-host": ("sidecar-1", "tunnel-1"),
    "small-mtu": (*MEMBERS, "tunnel-1"),
    "stalled-disk": MEMBERS,
}
"""Faults that health checks do not notice."""
_HALF_BROKEN_SECONDS = 80
"""`status` warns at the first failed trial after 30 seconds, and trials can be 40 seconds apart."""
FAULTS = {
    "kill-gateway": MEMBERS,
    "kill-gateway-twice": MEMBERS,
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
    **PARTIAL_FAULTS,
}
"""The machines to which each kind of fault can be applied."""
DISK_REPLACEMENTS = frozenset(("wipe-machine", "old-disk", "recent-disk"))
"""Faults after which a machine boots with no disk, its first snapshot, or one taken just now."""
INSTANT_FAULTS = frozenset(
    (
        "kill-gateway",
        "kill-gateway-twice",
        "kill-worker",
        "kill-nats",
        "kill-valkey",
        "wipe-nats",
        "wipe-valkey",
    )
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
STOPS = ("stop-gateway", "start-without-nats")
"""Orderly stops. After the second, the gateway starts while its NATS server reaches no other."""
CONDITIONS = {
    "stopped": "stop-gateway",
    "killed": "power-loss",  # A gateway that is killed by itself is back before a move can end.
    "frozen": "freeze-gateway",
    "cut-off": "partition",
    "starting": "start-without-nats",
}
"""The fault that puts a gateway in each condition while apps move away from its cluster."""
_MOVES: dict[str, tuple[str, ...]] = {
    "moves": tuple(MOVED_APPS),
    "planned-move": ("move",),
    "forced-move": ("force-move",),
}
MOVE_EPISODES = {
    f"{prefix}-{condition}": (fault, moves)
    for prefix, moves in _MOVES.items()
    for condition, fault in CONDITIONS.items()
}
"""The fault and the moves of each episode that moves apps away from a gateway's cluster."""
KINDS = (*TARGETS, BLACKOUT, *MOVE_EPISODES)
_MOVE_POSITION = 1
_MOVE_ROTATION: tuple[str | None, ...] = (None, *CONDITIONS)
_OLD_OWNERS = (*MEMBERS, "gw-3", "gw-3")
"""gw-3 is the hardest case, because it has no sibling that tells its hosts about a move."""
_BLACKOUT_INTERVAL = 5
_PARTIAL_POSITION = 3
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
        app: The app that a move applies to.
        away_from: For a move, the faulty gateway whose cluster must own the app beforehand.
    """

    kind: str
    machine: str
    delay: int = 0
    duration: int = 0
    peers: tuple[str, ...] = ()
    amount: int = 0
    app: str = ""
    away_from: str = ""

    def __str__(self) -> str:
        if self.app:
            origin = f" from {GATEWAYS[self.away_from]}" if self.away_from else ""
            return f"{self.kind} {self.app}{origin} on {self.machine}"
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
    The first usually moves apps away from a faulty gateway: any six consecutive seeds begin with
    each of the five `CONDITIONS`, and with one ordinary episode.
    The third begins with one of the `PARTIAL_FAULTS`, which take turns in the same way.
    With an even seed, a gateway that is killed is killed again soon after its restart.
    A longer schedule extends a shorter one.
    """
    random = Random(seed)
    deck = [kind for kind in FAULTS if kind not in (*PARTIAL_FAULTS, "kill-gateway-twice")]
    crash = "kill-gateway" if seed % 2 else "kill-gateway-twice"
    faults = (crash if kind == "kill-gateway" else kind for kind in _shuffled_forever(random, deck))
    operations = _shuffled_forever(random, OPERATIONS)
    schedule: list[Episode] = []
    for number in range(1, episodes + 1):
        condition = _MOVE_ROTATION[(seed + number // _BLACKOUT_INTERVAL) % len(_MOVE_ROTATION)]
        if number % _BLACKOUT_INTERVAL == _MOVE_POSITION and condition:
            schedule.append(_move_episode(random, f"moves-{condition}"))
            continue
        if number % _BLACKOUT_INTERVAL == 0:
            schedule.append(_blackout(random, schedule))
            continue
        if number % _BLACKOUT_INTERVAL == _ROUTINE_POSITION:
            steps = zip(ROUTINE, _ROUTINE_DELAYS, strict=True)
            schedule.append([_step(random, kind, delay, duration=0) for kind, delay in steps])
            continue
        if number % _BLACKOUT_INTERVAL == _PARTIAL_POSITION:
            kind = list(PARTIAL_FAULTS)[(seed + number // _BLACKOUT_INTERVAL) % len(PARTIAL_FAULTS)]
        else:
            kind = next(faults)
        first = _step(random, kind, delay=0, duration=random.randint(30, 36))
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
        machines = MEMBERS if kind in MOVE_EPISODES else TARGETS.get(kind)
        if machines is None:
            raise ValueError(f"unknown kind {kind!r}; choose from {', '.join(KINDS)}")
        if machine and machine not in machines:
            raise ValueError(f"{kind} applies only to {', '.join(machines)}")
        if kind in MOVE_EPISODES:
            schedule.append(_move_episode(random, kind, machine))
        else:
            schedule.append([_step(random, kind, delay=0, duration=30, machine=machine)])
    return schedule


def for_one_gateway(seed: int, episodes: int) -> list[Episode]:
    """Return episodes that each cut the power of an installation's only gateway."""
    random = Random(seed)
    return [
        [Step("power-loss", MEMBERS[0], random.randint(10, 30), random.randint(5, 20))]
        for _ in range(episodes)
    ]


def _move_episode(random: Random, name: str, gateway: str = "") -> Episode:
    """Return a gateway's fault, and moves away from its cluster that run in the other cluster."""
    fault, moves = MOVE_EPISODES[name]
    gateway = gateway or random.choice(_OLD_OWNERS)
    others = tuple(member for member in MEMBERS if member != gateway)
    machine = random.choice([other for other in others if GATEWAYS[other] != GATEWAYS[gateway]])
    duration = random.randint(8, 12) if fault in STOPS else random.randint(14, 18)
    peers = others if fault in ("partition", "start-without-nats") else ()
    episode = [Step(fault, gateway, duration=duration, peers=peers)]
    for kind in moves:
        delay = random.randint(2, 4)
        if kind == "move" and fault == "start-without-nats":
            delay += duration + 5  # The gateway drains for five seconds before it stops.
        episode.append(Step(kind, machine, delay, app=MOVED_APPS[kind], away_from=gateway))
    return episode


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
    elif kind == "half-broken-host":
        duration = _HALF_BROKEN_SECONDS
    if kind in INSTANT_FAULTS or kind not in FAULTS:
        duration = 0
    return Step(kind, machine, delay, duration, tuple(peers), amount, app=MOVED_APPS.get(kind, ""))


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
    if fault.kind == "stalled-disk":
        return other.kind in FAULTS  # A process that waits for the disk cannot even be killed.
    # A machine without power has no process to which the other fault could apply.
    without_power = {"power-loss", *DISK_REPLACEMENTS}
    return other.kind in FAULTS and bool({fault.kind, other.kind} & without_power)
