"""The CPU and memory limits of containers and systemd units."""

import os
from pathlib import Path

import pytest

from smartgw.base.os import resources

MIB = 1 << 20


@pytest.mark.parametrize(
    ("membership", "files", "cores", "limits"),
    [
        pytest.param("", {}, 16, [], id="no cgroups"),
        pytest.param("0::/", {"cpu.max": "max 100000", "memory.max": "max"}, 16, [], id="no limit"),
        pytest.param(
            "0::/", {"cpu.max": "250000 100000", "memory.max": MIB}, 2.5, [MIB], id="container"
        ),
        pytest.param("0::/", {"cpu.max": "6400000 100000"}, 16, [], id="quota above the cores"),
        pytest.param(
            "0::/system.slice/smartgw.service",
            {
                "system.slice/cpu.max": "400000 100000",
                "system.slice/smartgw.service/cpu.max": "800000 100000",
                "system.slice/smartgw.service/memory.max": MIB,
                "system.slice/other.service/memory.max": 1,
            },
            4,
            [MIB],
            id="unit in a limited slice",
        ),
        pytest.param(
            "4:memory:/docker/1a\n1:cpu,cpuacct:/docker/1a",
            {
                "cpu,cpuacct/cpu.cfs_quota_us": 50_000,
                "cpu,cpuacct/cpu.cfs_period_us": 100_000,
                "memory/memory.limit_in_bytes": MIB,
            },
            0.5,
            [MIB],
            id="v1 container",
        ),
        pytest.param(
            "4:memory:/\n1:cpu:/",
            {
                "cpu/cpu.cfs_quota_us": -1,
                "cpu/cpu.cfs_period_us": 100_000,
                "memory/memory.limit_in_bytes": 9223372036854771712,
            },
            16,
            [],
            id="v1 without limits",
        ),
    ],
)
def test_limits(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    membership: str,
    files: dict[str, object],
    cores: float,
    limits: list[int],
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(16))
    contents = {f"sys/fs/cgroup/{name}": f"{value}\n" for name, value in files.items()}
    for name, text in {**contents, "proc/self/cgroup": membership}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    assert resources.cores(tmp_path) == cores
    assert resources.memory_limits(tmp_path) == limits
    assert (resources.memory(tmp_path) == MIB) == bool(limits)


def test_socket_buffers_are_read_from_the_cgroup_that_has_the_limit(tmp_path: Path) -> None:
    top = tmp_path / "sys/fs/cgroup"
    (top / "pod/gateway").mkdir(parents=True)
    (top / "pod/memory.max").write_text(str(MIB))
    (top / "pod/gateway/memory.max").write_text("max")
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text("0::/pod/gateway\n")
    assert resources.memory_statistics(MIB, tmp_path) == top / "pod/memory.stat"
    assert resources.memory_statistics(MIB // 2, tmp_path) is None  # the machine is smaller
