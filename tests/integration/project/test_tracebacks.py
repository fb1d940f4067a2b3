"""End-to-end tests fail when one of their processes logs an unexpected traceback."""

import pytest

from tests.support.paths import REPO

TESTS = r"""
import json, subprocess, sys, traceback
import pytest
from tests.support.processes.servers import Server

pytestmark = pytest.mark.e2e
TRACEBACK = 'Traceback (most recent call last):\n  File "smartgw/app.py", line 1\n%s: boom\n'

class Crashing(Server):
    def command(self): return [sys.executable, "-S", "-c", "1 / 0"]
    def ready(self): return not self.running
    def write(self, text):
        with open(self.folder / "log", "a") as log: log.write(text)

@pytest.fixture(scope="module")
def shared():
    server = Crashing()
    yield server
    server.write(TRACEBACK % "ShutdownError")
    server.stop()

def test_stopped_server():
    with Crashing(): pass

def test_shared_server(shared): shared.write(TRACEBACK % "KeyError")

def test_reported_only_once(shared): shared.write("INFO all is well\n")

def test_json_log(shared):
    shared.write(json.dumps({"message": "failed", "exception": TRACEBACK % "KeyError"}) + "\n")

def test_inherited_stderr(): subprocess.run(["sh", "-c", 'printf "$0" >&2', TRACEBACK % "OSError"])

@pytest.mark.expected_traceback("LateError")
def test_declared_and_half_written(shared): shared.write((TRACEBACK % "LateError")[:-16])

def test_rest_of_the_declared_one(shared): shared.write("LateError: boom\n")

@pytest.mark.expected_traceback("OuterError")
def test_declared_chain(shared):
    try:
        try: 1 / 0
        except Exception: raise ValueError("OuterError")
    except ValueError: shared.write(traceback.format_exc())

@pytest.mark.expected_traceback("OuterError")
def test_other_than_declared(shared):
    shared.write(TRACEBACK % "OuterError" + "a\n" + TRACEBACK % "E")

def test_last(shared): pass
"""


@pytest.mark.extended
def test_tracebacks_fail_the_right_tests(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(REPO))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "tests.support.plugins.tracebacks")
    pytester.makepyfile(TESTS)
    result = pytester.runpytest_subprocess("-rfE")
    summary = [line.split() for line in result.outlines if line.startswith(("FAILED", "ERROR "))]
    assert [(words[0], words[1].partition("::")[2]) for words in summary] == [
        ("FAILED", "test_stopped_server"),
        ("FAILED", "test_shared_server"),
        ("FAILED", "test_json_log"),
        ("FAILED", "test_inherited_stderr"),
        ("FAILED", "test_other_than_declared"),
        ("ERROR", "test_last"),
    ]
    result.stdout.fnmatch_lines(["Crashing (*log):", "ZeroDivisionError: division by zero"])
