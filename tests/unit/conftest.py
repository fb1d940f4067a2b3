"""Keeps unit tests free of servers, so that `./run test -m unit` runs anywhere."""

import socket
import subprocess
from collections.abc import Iterator
from typing import NoReturn

import pytest

from tests.support.processes.nursery import ForkServer


def _reject(*_args: object, **_kwargs: object) -> NoReturn:
    pytest.fail(
        "A unit test must not start a process or listen on a socket. "
        "Move this test to tests/integration or tests/e2e."
    )


@pytest.fixture(autouse=True, scope="module")
def no_servers() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(subprocess.Popen, "__init__", _reject)
        patch.setattr(ForkServer, "start", _reject)
        patch.setattr(socket.socket, "listen", _reject)
        yield
