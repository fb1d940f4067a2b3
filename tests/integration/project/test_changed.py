"""Which tests `./run test --changed` selects."""

import subprocess
from pathlib import PurePath

import pytest

from tests.support.plugins import changed, tiers

SOURCES = {
    "tests/unit/proxy/test_router.py": "",
    "tests/e2e/proxy/test_retries.py": "from tests.support.gateway import Gateway",
    "tests/unit/proxy/auth/test_keys.py": "from smartgw.base import (\n    errors,\n    slices,\n)",
    "tests/unit/hosts/test_drain.py": "from smartgw.base.errors_more import Reason",
    "tests/e2e/app/test_start.py": "from smartgw_hosts.tasks import spawn",
    "tests/e2e/project/test_docs.py": "",
    "tests/support/gateway.py": "from tests.support import servers\nimport smartgw.base.errors",
    "tests/support/servers.py": 'CASES = DATA / "routes/requests.jsonl"',
    "tests/unit/conftest.py": "from tests.support import isolation",
}


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        ("smartgw/proxy/router.py", "router retries"),
        ("smartgw/base/errors.py", "keys"),
        ("smartgw/app.py", "start"),
        ("hosts/smartgw_hosts/tasks.py", "drain start"),
        ("tests/unit/proxy/test_router.py", "router"),
        ("tests/unit/proxy/test_deleted.py", ""),
        ("tests/support/servers.py", "retries"),
        ("tests/unit/conftest.py", "router keys drain"),
        ("docs/routing/routes.md", "docs"),
        ("smartgw/proxy/auth/keys/cache.py", "keys retries"),
        ("smartgw/proxy/files/page.html", "router retries"),
        ("tests/support/isolation.py", "router keys drain"),
        ("tests/data/routes/tables.json", "retries"),
        ("requirements.lock", "router retries keys drain start docs"),
        ("README.md", "docs"),
    ],
)
def test_the_tests_of_a_file(file, expected):
    sources = {PurePath(name): text for name, text in SOURCES.items()}
    found = changed.tests_of(PurePath(file), sources)
    assert {path.stem.removeprefix("test_") for path in found} == set(expected.split())


@pytest.mark.needs("git")
def test_commits_edits_and_new_files_count(pytester, monkeypatch):
    def git(command):
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
        subprocess.run(["git", *identity, *command.split()], check=True, capture_output=True)

    def write(name, result="pass"):
        pytester.makepyfile(**{f"tests/test_{name}": f"def test_{name}(): {result}"})

    def run():
        recorder = pytester.inline_run("--changed", plugins=[tiers, changed])
        passed, _, _ = recorder.listoutcomes()
        return recorder.ret, {report.nodeid.partition("::test_")[2] for report in passed}

    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini("[pytest]")
    for name in ("same", "edited"):
        write(name)
    for command in ("init -b main", "add .", "commit -m first", "switch -c work"):
        git(command)
    assert run() == (0, set())
    write("committed")
    git("add tests/test_committed.py")
    git("commit -m second")
    write("edited", "assert True")
    write("new")
    assert run() == (0, {"committed", "edited", "new"})
