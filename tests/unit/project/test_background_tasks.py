"""Background work runs in a `Tasks`. Ruff bans `asyncio.create_task`, but cannot see methods."""

import re
import tomllib

from tests.support.paths import REPO

PACKAGES = ("smartgw", "hosts/smartgw_hosts", "dns/smartgw_dns", "certs/smartgw_certs")
BARE_TASK = re.compile(r"loop(\(\))?\.create_task\(|asyncio\.Task\(")


def test_only_the_listed_files_start_tasks_on_the_loop() -> None:
    lint = tomllib.loads((REPO / "pyproject.toml").read_text())["tool"]["ruff"]["lint"]
    exempt = [pattern for pattern, rules in lint["per-file-ignores"].items() if "TID251" in rules]
    found = [
        path.relative_to(REPO)
        for package in PACKAGES
        for path in (REPO / package).rglob("*.py")
        if BARE_TASK.search(path.read_text())
    ]
    assert found, "the pattern must match the tasks of connections"
    unlisted = [str(path) for path in found if not any(map(path.full_match, exempt))]
    assert unlisted == [], "start this work with smartgw_hosts.tasks.Tasks"
