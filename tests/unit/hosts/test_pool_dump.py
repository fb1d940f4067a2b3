"""Tests that a pool dump contains every field, including fields added later."""

import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from smartgw_hosts.protocol.challenge import Proof, Verdict
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.messages import MessageKind
from smartgw_hosts.registry.clock import WallClock
from smartgw_hosts.registry.grants import Grants, Host
from smartgw_hosts.registry.health_checks import CheckIds, HealthCheckSchedule, _Check
from smartgw_hosts.registry.leases import Leases
from smartgw_hosts.registry.pool import Pool
from smartgw_hosts.registry.records import PoolSettings, Verify
from smartgw_hosts.registry.serialize import to_jsonable
from smartgw_hosts.registry.timers import Timers
from tests.support.hosts.bus_messages import CLUSTER, WALL_CLOCK_START, SimulatedHost, identity_of

PARTS = (Pool, Host, HealthCheckSchedule, _Check, CheckIds, Grants, Leases, WallClock, Timers)
SUPPLIED_ON_LOAD: dict[type, set[str]] = {
    Pool: {"cluster", "settings"},
    Grants: {"_cluster", "_trust"},
    Leases: {"_duration"},
    WallClock: {"_skew"},
}
"""Fields that the loader supplies from the recording's configuration."""
DERIVED: dict[type, set[str]] = {
    Pool: {"_apps", "_unenrolled_count", "_unenrolled_bytes", "_changed", "_actions"},
    HealthCheckSchedule: {"_by_ticket"},
    Timers: {"_queued", "_heap"},
}
"""Fields that are derived or empty between inputs. They are compared after loading."""


def exercised_pool() -> Pool:
    """Return a pool that has processed every kind of event."""
    pool = Pool(CLUSTER, PoolSettings())
    key = identity_of("h1").public_key
    pool.enroll(
        [Enrollment("h1", key, CLUSTER, ("*", "named"), WALL_CLOCK_START + 999.0)],
        0.0,
        WALL_CLOCK_START,
    )
    speaker, unenrolled = SimulatedHost("h1"), SimulatedHost("unenrolled")
    actions = pool.receive(speaker.signed(now=1.0), 1.0, int((WALL_CLOCK_START + 1) * 1000))
    (first,) = [action for action in actions if isinstance(action, Verify)]
    pool.verdict(first.ticket, Verdict(Proof.OK), 1.1)
    pool.receive(unenrolled.signed(now=2.0), 2.0, int((WALL_CLOCK_START + 2) * 1000))
    speaker.address = "http://127.0.0.1:9999"
    pool.receive(
        speaker.signed(MessageKind.ANNOUNCE, now=3.0), 3.0, int((WALL_CLOCK_START + 3) * 1000)
    )
    pool.nats_lost(4.0)
    pool.nats_answered(4.5, 4.6)
    pool.nats_lost(5.0)
    return pool


def names(part: object) -> set[str]:
    return set(getattr(type(part), "__slots__", ())) or set(vars(part))


def fields(part: object) -> Iterator[tuple[str, object, str]]:
    """Yield a readable path, the owning object and the name of every field, recursively."""
    for name in (
        names(part) - SUPPLIED_ON_LOAD.get(type(part), set()) - DERIVED.get(type(part), set())
    ):
        value = getattr(part, name)
        path = f"{type(part).__name__}.{name}"
        if isinstance(value, PARTS):
            yield from ((f"{path} > {inner}", *location) for inner, *location in fields(value))  # type: ignore[misc]
        else:
            yield path, part, name
            if isinstance(value, dict) and value:
                first = next(iter(value.values()))
                if isinstance(first, PARTS):
                    yield from (
                        (f"{path} > {inner}", *location) for inner, *location in fields(first)
                    )  # type: ignore[misc]


def different_value(value: Any) -> Any:
    """Return a different value of the same type."""
    if isinstance(value, dict):
        return dict(list(value.items())[1:]) if value else {"x": 1.0}
    if isinstance(value, bool):
        return not value
    if isinstance(value, int | float):
        return 1.5 if value == float("-inf") else value + 1
    return 1.5 if value is None else None


def state(part: Any) -> Any:
    """Return the full state of a component as comparable values."""
    if isinstance(part, PARTS):
        compared = names(part) - ({"_heap", "_queued"} if isinstance(part, Timers) else set())
        return type(part).__name__, {name: state(getattr(part, name)) for name in compared}
    if isinstance(part, dict):
        return {key: state(value) for key, value in part.items()}
    return part


def test_every_field_is_dumped() -> None:
    """1.9: a dump must contain everything needed to explain the pool's behavior."""
    pool = exercised_pool()
    before = dump_as_json(pool)
    seen = set()
    for path, part, name in list(fields(pool)):
        value = getattr(part, name)
        setattr(part, name, different_value(value))
        assert dump_changed(lambda: dump_as_json(pool), before), f"{path} is not dumped"
        setattr(part, name, value)
        seen.add(type(part))
    assert seen == set(PARTS), "a part has no field that was looked at"
    assert dump_as_json(pool) == before


def dump_as_json(pool: Pool) -> str:
    return json.dumps(pool.dump(), default=to_jsonable)


def dump_changed(dumped: Callable[[], str], before: str) -> bool:
    """Return whether the dump changed. A value that breaks dumping counts as a change."""
    try:
        return dumped() != before
    except (TypeError, AttributeError):
        return True


@pytest.mark.parametrize("through_json", [False, True])
def test_dump_round_trip(through_json: bool) -> None:
    """1.9: a loaded pool equals the dumped pool in every field."""
    pool = exercised_pool()
    data = pool.dump()
    loaded = Pool.load(
        CLUSTER, pool.settings, json.loads(dump_as_json(pool)) if through_json else data
    )
    assert state(loaded) == state(pool)
    assert loaded.tick(400.0, WALL_CLOCK_START + 400) == pool.tick(400.0, WALL_CLOCK_START + 400)
