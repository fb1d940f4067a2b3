"""The `smartgw serve` process starts without NATS and shuts down gracefully."""

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.servers import WAIT_TIMEOUT, free_port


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


def serve(file: Path, *options: str) -> subprocess.Popen[str]:
    """Start a gateway with this configuration."""
    return subprocess.Popen(
        [sys.executable, "-m", "smartgw", "serve", "--config", str(file), *options],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        env={k: v for k, v in os.environ.items() if not k.startswith("SMARTGW_")},
    )


def lines_until(process: subprocess.Popen[str], word: str) -> Iterator[str]:
    """Read stderr up to the first line that contains `word`."""
    assert process.stderr is not None
    for line in process.stderr:
        yield line
        if word in line:
            return
    pytest.fail(f"ended without {word}")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_triggers_a_graceful_shutdown(file: Path, number: signal.Signals) -> None:
    """SIGTERM and Ctrl-C exit with code 0."""
    with serve(file, "--json") as process:
        try:
            lines = [json.loads(line) for line in lines_until(process, "serving on")]
            assert "serving on" in lines[-1]["message"]
            process.send_signal(number)
            assert process.wait(WAIT_TIMEOUT) == 0
            assert process.stderr is not None
            assert "Traceback" not in process.stderr.read()
        finally:
            process.kill()


def test_a_port_in_use_prints_one_line(file: Path) -> None:
    """The error is a single line, and the exit code is 1."""
    with socket.socket() as occupied:
        occupied.bind(("127.0.0.1", 0))
        occupied.listen()
        address = f"127.0.0.1:{occupied.getsockname()[1]}"
        text = file.read_text()
        begin = text.index('http = ["') + len('http = ["')
        file.write_text(text[:begin] + address + text[text.index('"', begin) :])
        process = serve(file)
        _, stderr = process.communicate(timeout=WAIT_TIMEOUT)
    assert process.returncode == 1
    assert "Traceback" not in stderr
    last = stderr.splitlines()[-1]
    assert last.startswith("smartgw serve: cannot start: ")
    assert address in last
