"""Where a gateway's memory limit comes from, and the limits that follow from it."""

from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from smartgw.base.capacity import CapacityLimit
from smartgw.base.fair_share import can_acquire_share
from smartgw.base.os import descriptors, memory, resources
from smartgw.client.local_gateway import DIRECTORY_VARIABLE
from smartgw.machine.supervisor.workers import default_workers
from smartgw.settings.sections.limits import LimitsConfig
from smartgw.transport.downstream.memory_levels import CLOSE_LARGEST
from smartgw.transport.memory_limit import MemoryLimit, MemorySource, memory_limit, socket_memory

MIB = 1 << 20
LimitOn = Callable[..., MemoryLimit]


@pytest.fixture
def limit_on(monkeypatch: pytest.MonkeyPatch) -> LimitOn:
    """A function that returns the limit on a simulated machine. Its sizes are in MiB."""

    def limit_on(
        machine: int,
        *,
        workers: int = 1,
        setting: int | None = None,
        container: int | None = None,
        address_space: int | None = None,
        supervised: bool = False,
        files: int = 1 << 20,
    ) -> MemoryLimit:
        cgroups = [] if container is None else [container * MIB]
        rlimit = None if address_space is None else address_space * MIB
        monkeypatch.setattr(resources, "memory", lambda: min([machine * MIB, *cgroups]))
        monkeypatch.setattr(resources, "memory_limits", lambda: cgroups)
        monkeypatch.setattr(memory, "address_space_limit", lambda: rlimit)
        monkeypatch.setattr(descriptors, "open_file_limit", lambda: files)
        monkeypatch.setenv(DIRECTORY_VARIABLE, "/var/lib/smartgw" if supervised else "")
        settings = Mock(limits=LimitsConfig(memory_mib=setting), processes=Mock(workers=workers))
        return memory_limit(settings)

    return limit_on


@pytest.mark.parametrize(
    ("machine", "options", "total", "per_process", "source"),
    [
        (512, {}, 352, 208, MemorySource.MACHINE),
        (512, {"workers": 2}, 352, 160, MemorySource.MACHINE),
        (512, {"workers": 16}, 352, 160, MemorySource.MACHINE),
        (256, {}, 192, 160, MemorySource.MACHINE),
        (8_192, {"workers": 3}, 7_072, 1_768, MemorySource.MACHINE),
        (512, {"container": 2_048}, 352, 208, MemorySource.MACHINE),
        (8_192, {"container": 512}, 512, 288, MemorySource.CONTAINER),
        (8_192, {"container": 512, "supervised": True}, 352, 208, MemorySource.CONTAINER),
        (8_192, {"container": 160, "supervised": True}, 160, 160, MemorySource.CONTAINER),
        (8_192, {"address_space": 300}, 600, 300, MemorySource.ADDRESS_SPACE),
        (8_192, {"address_space": 300, "workers": 2}, 900, 300, MemorySource.ADDRESS_SPACE),
        (512, {"address_space": 4_096}, 352, 208, MemorySource.MACHINE),
        (512, {"setting": 130, "supervised": True}, 130, 130, MemorySource.SETTING),
        (512, {"setting": 900, "workers": 2}, 900, 300, MemorySource.SETTING),
    ],
)
def test_the_limit_and_its_source(
    limit_on: LimitOn,
    machine: int,
    options: dict[str, int],
    total: int,
    per_process: int,
    source: MemorySource,
) -> None:
    assert limit_on(machine, **options) == MemoryLimit(total * MIB, per_process * MIB, source)


@pytest.mark.parametrize("machine", [512, 1_024, 1_344, 2_048, 4_032, 65_536])
def test_many_cores_do_not_leave_the_default_workers_short(limit_on: LimitOn, machine: int) -> None:
    workers = default_workers(64, machine * MIB)
    limit = limit_on(machine, workers=workers)
    assert limit.per_process >= (352 if workers > 1 else 208) * MIB
    assert (workers + 1) * (limit.per_process - 32 * MIB) <= limit.total  # 32 MiB are shared


@pytest.mark.parametrize(
    ("machine", "options", "room"),
    [
        (512, {}, 109),
        (2_048, {}, 915),
        (2_048, {"workers": 2}, 376),
        (2_048, {"address_space": 300}, 164),
    ],
)
def test_the_room_for_the_configuration(
    limit_on: LimitOn, machine: int, options: dict[str, int], room: int
) -> None:
    assert limit_on(machine, **options).config_bytes(options.get("workers", 1)) // MIB == room


@pytest.mark.parametrize("machine", [512, 1_024, 2_048, 16_384])
@pytest.mark.parametrize(
    ("in_control", "in_worker"),
    [(26 / 23, 7 / 23), (1, 0), (0.2, 1)],
    ids=["customers", "zones", "rules"],
)
def test_the_largest_configuration_fits_and_a_flood_is_cut_back_within_the_limit(
    limit_on: LimitOn, machine: int, in_control: float, in_worker: float
) -> None:
    limit = limit_on(machine)
    config = limit.config_bytes(1)
    control = 120 * MIB + int(in_control * config)
    worker_limit = limit.adjusted(limit.adjustment(1, config=config, control=control))
    assert not CLOSE_LARGEST.is_reached(76 * MIB + int(in_worker * config), worker_limit)
    shared = 32 * MIB
    assert control + CLOSE_LARGEST.start * worker_limit - shared <= limit.total


def test_a_leak_in_the_control_process_does_not_lower_the_limit(limit_on: LimitOn) -> None:
    assert limit_on(512).adjustment(1, config=MIB, control=400 * MIB) == 0


@pytest.mark.parametrize("workers", [1, 2])
def test_a_small_machine_lowers_the_other_limits(limit_on: LimitOn, workers: int) -> None:
    limits = LimitsConfig()
    limit = limit_on(512, workers=workers)

    connections, cause = limit.connections(limits)
    assert cause is CapacityLimit.MEMORY
    assert connections * 22 * 1024 < limit.per_process
    # One address can reach its own limit, even if a single worker accepts all of its connections.
    held = limits.connections_per_address - 1
    assert can_acquire_share(connections, held, held)

    buffered, cause = limit.buffered_body_bytes(limits)
    assert cause is CapacityLimit.MEMORY
    assert buffered < limit.per_process
    assert can_acquire_share(buffered, 32 * MIB, 32 * MIB)  # the largest model call
    assert limit.window_growth_bytes < limit.stream_buffer_bytes < limit.per_process


def test_a_large_machine_keeps_the_configured_limits(limit_on: LimitOn) -> None:
    limits = LimitsConfig()
    limit = limit_on(16_384, workers=3)
    assert limit.connections(limits) == (50_000, CapacityLimit.CONNECTIONS)
    assert limit.buffered_body_bytes(limits) == (256 * MIB, CapacityLimit.HELD_BYTES)
    assert (limit.stream_buffer_bytes, limit.window_growth_bytes) == (512 * MIB, 64 * MIB)


def test_the_lowest_limit_on_connections_is_named(limit_on: LimitOn) -> None:
    few = LimitsConfig(connections=100)
    assert limit_on(512).connections(few) == (100, CapacityLimit.CONNECTIONS)
    assert limit_on(512, files=256).connections(few) == (90, CapacityLimit.OPEN_FILES)


@pytest.mark.parametrize(
    ("total", "workers", "supervised", "counted"),
    [(512, 1, False, 300), (352, 1, True, 300), (352, 2, True, 150), (100, 1, True, 48)],
)
def test_socket_buffers_count_once_they_exceed_what_the_cgroup_has_left(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    total: int,
    workers: int,
    supervised: bool,
    counted: int,
) -> None:
    statistics = tmp_path / "memory.stat"
    statistics.write_text(f"anon 1\nsock {300 * MIB}\nsock_throttled 7\n")
    monkeypatch.setattr(resources, "memory", lambda: 512 * MIB)
    monkeypatch.setattr(resources, "memory_statistics", lambda _: statistics)
    monkeypatch.setenv(DIRECTORY_VARIABLE, "/var/lib/smartgw" if supervised else "")
    limit = MemoryLimit(total * MIB, total * MIB, MemorySource.CONTAINER)
    sockets = socket_memory(Mock(processes=Mock(workers=workers)), limit)
    assert sockets is not None
    assert sockets.used() == counted * MIB
