"""Tests for binding and inheriting listening sockets."""

import errno
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from smartgw.settings.gateway import Settings
from smartgw.transport.listeners import ListeningSocket, acquire, activated_sockets, refuse_clients
from tests.support.processes.servers import WAIT_TIMEOUT, free_port


def settings(http: list[str], internal: str, peers: str | None = None) -> Settings:
    return Settings.model_validate(
        {
            "cluster": "eu-1",
            "base_domains": ["a.test"],
            "host_networks": ["10.0.0.0/8"],
            "listen": {"http": http, "internal": internal, "peers": peers},
            "identity": {"seed_file": "/seed"},
        }
    )


def bind_listener(name: str, port: int) -> ListeningSocket:
    sock = socket.socket()
    sock.bind(("127.0.0.1", port))
    return ListeningSocket(name, f"127.0.0.1:{port}", sock)


def test_inherited_sockets_are_matched_by_address() -> None:
    """Configured sockets are reused, unused ones are closed and missing ones are bound."""
    ports = [free_port() for _ in range(4)]
    reused, spare, internal = bind_listener("http", ports[0]), bind_listener("http", ports[1]), None
    internal = bind_listener("internal", ports[2])
    config = settings([f"127.0.0.1:{p}" for p in (ports[3], ports[0])], f"127.0.0.1:{ports[2]}")
    listeners = acquire(config, [], [reused, spare, internal])
    assert listeners.http[1] is reused
    assert listeners.http[0].socket.getsockname()[1] == ports[3]
    assert listeners.internal is internal
    assert spare.socket.fileno() == -1
    listeners.close()


def test_peer_connections_have_a_dedicated_socket() -> None:
    """The TLS listener for peers is handed over like any other listener."""
    ports = [free_port() for _ in range(3)]
    http, peers, internal = (f"127.0.0.1:{port}" for port in ports)
    listeners = acquire(settings([http], internal, peers), [], [])
    assert [listener.address for listener in listeners.peers] == [peers]
    assert [listener.name for listener in listeners.public] == ["http", "peers"]
    reacquired = acquire(settings([http], internal, peers), [], listeners.all)
    assert reacquired.all == listeners.all
    listeners.close()
    without_peers = acquire(settings([http], internal), [], [bind_listener("peers", free_port())])
    assert without_peers.peers == ()
    without_peers.close()


def test_a_bind_failure_closes_all_sockets() -> None:
    """The error names the address in use, and no file descriptor leaks."""
    occupied, port = bind_listener("http", free_port()), free_port()
    occupied.socket.listen()
    inherited = bind_listener("internal", free_port())
    with pytest.raises(OSError, match="cannot listen on") as exc_info:
        acquire(settings([f"127.0.0.1:{port}", occupied.address], "127.0.0.1:1"), [], [inherited])
    assert exc_info.value.errno == errno.EADDRINUSE
    assert inherited.socket.fileno() == -1
    bind_listener("http", port).socket.close()
    occupied.socket.close()


def test_activated_sockets_replace_configured_sockets_of_the_same_name() -> None:
    """Sockets from the service manager take precedence over the configured addresses."""
    activated = bind_listener("http", free_port())
    internal = f"127.0.0.1:{free_port()}"
    listeners = acquire(settings(["127.0.0.1:1", "127.0.0.1:2"], internal), [activated], [])
    assert listeners.http == (activated,)
    assert listeners.internal.address == internal
    listeners.close()


@pytest.mark.parametrize("env", [{}, {"LISTEN_PID": "1", "LISTEN_FDS": "2"}])
def test_sockets_of_another_process_are_left_alone(env: dict[str, str]) -> None:
    """LISTEN_FDS applies only to the process in LISTEN_PID. Both variables are unset."""
    assert activated_sockets(env, os.getpid()) == []
    assert env == {}


def test_a_descriptor_that_is_not_a_socket_is_reported(tmp_path: Path) -> None:
    """The error names the unusable descriptor that the service manager passed."""
    script = (
        "import os; from smartgw.transport.listeners import activated_sockets\n"
        f"fd = os.open({str(tmp_path)!r}, os.O_RDONLY); os.dup2(fd, 3)\n"
        "env = {'LISTEN_PID': str(os.getpid()), 'LISTEN_FDS': '1'}\n"
        "try: activated_sockets(env, os.getpid())\n"
        "except OSError as error: print(type(error).__name__, error)\n"
    )
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert "socket" in result.stdout, result.stderr


@pytest.mark.parametrize("drains", [1, 2, 3])
def test_clients_are_served_again_after_repeated_drains(drains: int) -> None:
    """One undo reverses any number of drains, so new connections don't appear closed."""
    listener = bind_listener("http", free_port())
    with listener.socket as listening:
        listening.listen()
        for _ in range(drains):
            refuse_clients([listener])
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(listening.getsockname(), timeout=WAIT_TIMEOUT)
        listening.listen()
        client = socket.create_connection(listening.getsockname(), timeout=WAIT_TIMEOUT)
        accepted, _ = listening.accept()
        with client, accepted:
            accepted.settimeout(0.05)
            with pytest.raises(TimeoutError):
                accepted.recv(1)
            client.sendall(b"x")
            assert accepted.recv(1) == b"x"
