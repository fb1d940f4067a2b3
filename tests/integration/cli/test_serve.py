"""The `smartgw serve` process starts without NATS and shuts down gracefully."""

import json
import os
import signal
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.gateways.gateway import wait_until
from tests.support.processes.programs import SMARTGW, Program
from tests.support.processes.servers import WAIT_TIMEOUT, free_port


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """Return a configuration file whose NATS server is unreachable."""
    path = tmp_path / "smartgw.toml"
    path.write_text(
        'cluster = "eu-1"\nhost_networks = ["127.0.0.0/8"]\n'
        f'[listen]\nhttp = ["127.0.0.1:{free_port()}"]\ninternal = "127.0.0.1:{free_port()}"\n'
        f'[nats]\nservers = ["nats://127.0.0.1:{free_port()}"]\n'
    )
    return path


@contextmanager
def serve(file: Path, *options: str) -> Iterator[Program]:
    """Run a gateway with this configuration."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("SMARTGW_")}
    gateway = Program([*SMARTGW, "serve", "--config", str(file), *options], env=env)
    try:
        yield gateway
    finally:
        gateway.kill()
        gateway.communicate()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_triggers_a_graceful_shutdown(file: Path, number: signal.Signals) -> None:
    """SIGTERM and Ctrl-C exit with code 0."""
    with serve(file, "--json") as process:
        wait_until(lambda: "serving on" in process.errors or process.poll() is not None)
        process.send_signal(number)
        _, stderr = process.communicate(WAIT_TIMEOUT)
    assert process.returncode == 0, stderr
    assert any("serving on" in json.loads(line)["message"] for line in stderr.splitlines())
    assert "Traceback" not in stderr


def test_a_port_in_use_prints_one_line(file: Path) -> None:
    """The error is a single line, and the exit code is 1."""
    with socket.socket() as occupied:
        occupied.bind(("127.0.0.1", 0))
        occupied.listen()
        address = f"127.0.0.1:{occupied.getsockname()[1]}"
        text = file.read_text()
        begin = text.index('http = ["') + len('http = ["')
        file.write_text(text[:begin] + address + text[text.index('"', begin) :])
        with serve(file) as process:
            _, stderr = process.communicate(timeout=WAIT_TIMEOUT)
    assert process.returncode == 1
    assert "Traceback" not in stderr
    last = stderr.splitlines()[-1]
    assert last.startswith("smartgw serve: cannot start: ")
    assert address in last
