"""An upgrade is refused if a second gateway would not fit in memory."""

from pathlib import Path

import pytest

from smartgw.client.errors import CommandError
from smartgw.machine.upgrade_memory import check_memory

MIB = 1 << 20
SERVE = "python\0-m\0smartgw\0serve\0"
V2 = {
    "proc/1/cgroup": "0::/unit\n",
    "sys/fs/cgroup/unit/memory.max": f"{512 * MIB}\n",
    "sys/fs/cgroup/unit/memory.current": f"{500 * MIB}\n",
}
V1 = {
    "proc/1/cgroup": "3:memory:/unit\n",
    "sys/fs/cgroup/memory/unit/memory.limit_in_bytes": f"{512 * MIB}\n",
    "sys/fs/cgroup/memory/unit/memory.usage_in_bytes": f"{500 * MIB}\n",
}


def meminfo(available: int, swap: int = 0) -> dict[str, str]:
    return {"proc/meminfo": f"MemAvailable:  {available << 10} kB\nSwapFree:  {swap << 10} kB\n"}


def process(pid: int, command: str, mib: int, children: str = "") -> dict[str, str]:
    return {
        f"proc/{pid}/cmdline": command,
        f"proc/{pid}/smaps_rollup": f"Pss_Anon:  {mib << 10} kB\nSwapPss:  0 kB\n",
        f"proc/{pid}/task/{pid}/children": children,
    }


@pytest.mark.parametrize(
    ("files", "refusal"),
    [
        (meminfo(130), None),
        (meminfo(129), "about 130 MiB .* only 129 MiB .* stop it"),
        (meminfo(10, swap=120), None),
        (meminfo(180) | process(5, "worker", 900), None),  # it is full of connections
        (meminfo(119) | process(4, SERVE, 90), "about 120 MiB"),  # it will also have a worker
        (V2, "only 12 MiB"),
        (V2 | {"sys/fs/cgroup/unit/memory.stat": f"inactive_file {200 * MIB}\n"}, None),
        (V2 | {"sys/fs/cgroup/unit/memory.max": "max\n"}, None),
        (V1, "only 12 MiB"),
        (V1 | {"sys/fs/cgroup/memory/unit/memory.stat": f"total_active_file {200 * MIB}\n"}, None),
        (meminfo(1) | {"proc/4/smaps_rollup": ""}, None),  # an unknown size stops no upgrade
        (meminfo(1) | {"proc/1/task/1/children": "2"}, None),
    ],
)
def test_a_second_gateway_must_fit(
    tmp_path: Path, files: dict[str, str], refusal: str | None
) -> None:
    machine = {
        **meminfo(4_096),
        **process(1, "supervisor", 40, children="2 3 4"),
        **process(2, "nats-server", 300),
        **process(3, SERVE, 20),  # a predecessor that is draining
        **process(4, SERVE, 90, children="5"),
        **process(5, "worker", 40),
    }
    for name, text in (machine | files).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    if refusal is None:
        check_memory(1, "stop it", tmp_path)
    else:
        with pytest.raises(CommandError, match=refusal):
            check_memory(1, "stop it", tmp_path)
