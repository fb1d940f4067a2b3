"""The calls of hosts and the remote CLI that differ between Linux, macOS and Windows.

Their other modules, which `infra/portable.ini` lists, use only what all three systems provide.
"""

import io
import os
import select
import selectors
import signal
import socket
import struct
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final
lazy import asyncio
lazy import ssl
lazy import subprocess
lazy import uuid

if sys.platform == "win32":
    import ctypes
    import msvcrt
else:
    import fcntl
    import pwd
    import resource
    import termios

IS_LINUX: Final = sys.platform == "linux"
"""Whether this machine can also run a gateway, a container agent or a systemd service."""
HAS_UNIX_SOCKETS: Final = sys.platform != "win32"
HAS_LOOP_SIGNAL_HANDLERS: Final = sys.platform != "win32"

_DEFAULT_OPEN_FILES: Final = 10_240
"""OPEN_MAX of macOS. It also serves as the limit on Windows, which has none for sockets."""
_TCP_NOTSENT_LOWAT: Final = {"linux": 25, "darwin": 0x201}.get(sys.platform, 0)
"""Python builds that target older systems do not define this option, and Windows lacks it."""
_SAFE_MTU: Final = 1_280
"""The packet size that every IPv6 link must carry (RFC 8200 5), and that VPNs therefore support."""
_TCP_IPV4_HEADER_BYTES: Final = 40
_TCP_IPV6_HEADER_BYTES: Final = 60
_TCP_TIMESTAMP_BYTES: Final = 12
_IP_USER_MTU: Final = 76
"""An option of Windows, where IPV6_USER_MTU has the same number."""
_DISTANT_MICROSECONDS: Final = 2_000
"""The round trip below which any congestion control recovers quickly from a lost packet."""
_TCP_INFO: Final = struct.Struct("68xI28xI44xI")
"""`tcpi_rtt`, `tcpi_total_retrans` and `tcpi_min_rtt` in Linux's `struct tcp_info`."""
_SELECT_SOCKETS: Final = 512
_SIGNAL_POLL_SECONDS: Final = 0.2
_SIOCGIFADDR: Final = 0x8915
_ENABLE_VIRTUAL_TERMINAL_PROCESSING: Final = 4


def prepare_command() -> None:
    """Give a command UTF-8 streams, terminal escape sequences and the system's trusted CAs."""
    if sys.platform == "darwin":
        # The Python from python.org trusts no CA until the user runs a separate script.
        paths = ssl.get_default_verify_paths()
        if not (paths.cafile or paths.capath):
            os.environ.setdefault("SSL_CERT_FILE", "/etc/ssl/cert.pem")
    for stream in (sys.stdin, sys.stdout, sys.stderr):
        if not isinstance(stream, io.TextIOWrapper):
            continue
        # An ASCII locale cannot print all text, and Windows gives pipes a legacy code page.
        if sys.platform == "win32" or stream.encoding == "ascii":
            stream.reconfigure(encoding="utf-8", errors=stream.errors)
        if sys.platform == "win32" and stream.isatty() and stream.writable():
            kernel = ctypes.windll.kernel32
            console = ctypes.c_void_p(msvcrt.get_osfhandle(stream.fileno()))
            mode = ctypes.c_ulong()
            if kernel.GetConsoleMode(console, ctypes.byref(mode)):
                kernel.SetConsoleMode(console, mode.value | _ENABLE_VIRTUAL_TERMINAL_PROCESSING)


def overwrite_arguments(arguments: list[bytes], replacements: list[bytes]) -> None:
    """Replace the command line that `ps` shows for this process with one of the same length."""
    if sys.platform == "win32":
        return  # Windows does not show a process's arguments to other users
    with suppress(ImportError, OSError, ValueError):  # a static build has no C library to load
        import ctypes  # only commands with a secret pay for this import

        library = ctypes.CDLL(None)
        if sys.platform == "darwin":
            library._NSGetArgv.restype = ctypes.POINTER(ctypes.POINTER(ctypes.c_void_p))
            start = library._NSGetArgv()[0][0]
        else:
            start = ctypes.c_void_p.in_dll(library, "program_invocation_name").value
        shown = b"\0".join(arguments)
        # A program that embeds Python, or changes its own title, may have other arguments.
        if start and ctypes.string_at(start, len(shown)) == shown:
            ctypes.memmove(start, b"\0".join(replacements), len(shown))


def state_directory() -> Path:
    """Return the default directory for a host's state files."""
    return _user_directory("XDG_STATE_HOME", "~/.local/state")


def config_directory() -> Path:
    """Return the directory for saved logins."""
    return _user_directory("XDG_CONFIG_HOME", "~/.config")


def _user_directory(variable: str, default: str) -> Path:
    if sys.platform == "win32":
        # Unlike APPDATA, this directory is not copied to the user's other machines.
        default = os.environ.get("LOCALAPPDATA") or "~/AppData/Local"
    chosen = os.environ.get(variable, "")
    return Path(chosen if Path(chosen).is_absolute() else os.path.expanduser(default), "smartgw")


def network_cards() -> dict[str, str]:
    """Return the MAC address of each network card, with its IPv4 address or "" if that is unknown.

    Bridges and the interfaces of containers are omitted, because they come and go.
    """
    cards = {}
    if sys.platform == "linux":
        for device in Path("/sys/class/net").glob("*/device"):
            with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as probe:
                mac = device.with_name("address").read_text().strip()
                cards[mac] = ""
                request = struct.pack("40s", os.fsencode(device.parent.name))
                cards[mac] = socket.inet_ntoa(fcntl.ioctl(probe, _SIOCGIFADDR, request)[20:24])
    else:
        # The multicast bit marks the random value that stands in for a missing address.
        if not (node := uuid.getnode()) & (1 << 40):
            cards[f"{node:012x}"] = ""
    return cards


def user_id() -> int:
    """Return the effective user ID. On Windows it is 0, like the owner of every file."""
    if sys.platform == "win32":
        return 0
    return os.geteuid()


def find_user(name: str) -> tuple[int, list[int]]:
    """Return the ID and the group IDs of a Unix user. Raises KeyError if there is none."""
    if sys.platform == "win32":
        raise KeyError(name)
    else:
        user = pwd.getpwnam(name)
        return user.pw_uid, os.getgrouplist(name, user.pw_gid)


def copy_owner(source: os.stat_result, path: Path) -> None:
    """Give a file the Unix owner and group of another file, without following a symbolic link."""
    if sys.platform != "win32":
        os.chown(path, source.st_uid, source.st_gid, follow_symlinks=False)


def shared_permissions(mode: int) -> int:
    """Return a mode's bits for group and others. Windows uses access control lists instead."""
    return 0 if sys.platform == "win32" else mode & 0o077


def set_permissions(descriptor: int, mode: int) -> None:
    """Set the mode of an open file. On Windows, it inherits the permissions of its directory."""
    if sys.platform != "win32":
        os.fchmod(descriptor, mode)


def open_nonblocking(path: str, flags: int, *, follow_symlinks: bool = True) -> int:
    """An opener for `open`, with which a FIFO at this path cannot hang the process."""
    if sys.platform != "win32":
        flags |= os.O_NONBLOCK | (0 if follow_symlinks else os.O_NOFOLLOW)
    return os.open(path, flags)


def replace_file(source: Path, target: Path, dir_fd: int | None) -> None:
    """Rename a file over another one. Raises OSError."""
    if sys.platform == "win32":
        # This fails while another process, such as a virus scanner, has either file open.
        _retry_while_in_use(partial(os.replace, source, target), seconds=2)
    else:
        os.replace(source, target, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)


def _retry_while_in_use(operation: Callable[[], None], *, seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with suppress(PermissionError):
            return operation()
        time.sleep(0.02)
    operation()


def sync_path(path: Path, *, dir_fd: int | None = None) -> None:
    """Flush a file or directory to disk. Raises OSError."""
    flags = os.O_RDONLY
    if sys.platform == "win32":
        if path.is_dir():
            return  # a directory cannot be opened
        flags = os.O_WRONLY
    descriptor = os.open(path, flags, dir_fd=dir_fd)
    try:
        os.fsync(descriptor)
        if sys.platform == "darwin":
            with suppress(OSError):  # not every file system can flush the drive's own cache
                fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
    finally:
        os.close(descriptor)


@contextmanager
def file_lock(path: Path) -> Iterator[None]:
    """Hold an exclusive lock on a file. Raises OSError, on Windows also after 10 seconds."""
    with path.open("ab") as file:
        if sys.platform == "win32":
            lock = partial(msvcrt.locking, file.fileno(), msvcrt.LK_NBLCK, 1)
            _retry_while_in_use(lock, seconds=10)
        else:
            fcntl.flock(file, fcntl.LOCK_EX)
        yield


def try_lock(descriptor: int, *, shared: bool = False) -> bool:
    """Lock a file until it is closed, or return False. Only services use this, so not Windows."""
    if sys.platform != "win32":
        try:
            fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
    return True


def open_file_limit() -> int:
    """Return how many files and sockets this process may open."""
    if sys.platform == "win32":
        return _DEFAULT_OPEN_FILES
    else:
        return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def raise_open_file_limit() -> None:
    """Raise the open file limit as far as allowed, because every connection needs descriptors."""
    if sys.platform != "win32":
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        # macOS reports an unlimited hard limit, but may reject that as the soft limit.
        limit = max(soft, _DEFAULT_OPEN_FILES) if hard == resource.RLIM_INFINITY else hard
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))


def unix_socket() -> socket.socket:
    """Return a new Unix stream socket. Raises OSError, on Windows always."""
    if sys.platform == "win32":
        raise OSError("Windows has no Unix sockets")
    else:
        return socket.socket(socket.AF_UNIX)


def readable_check(descriptor: int) -> Callable[[], object]:
    """Return a function whose result is true if a socket has unread data or has been closed."""
    if sys.platform == "win32":
        return lambda: select.select([descriptor], [], [], 0)[0]
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return partial(poll.poll, 0)


def limit_unsent(sock: Any, size: int) -> None:
    """Limit the bytes that wait in the kernel, if the system and the type of socket support it.

    Unlike a small send buffer, this does not limit the data in flight. The limit holds only for a
    writer that uses `watch_until_writable`: Linux accepts up to 64 KiB more, and macOS any amount.
    """
    if _TCP_NOTSENT_LOWAT and sock is not None:
        with suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, size)


def limit_packet_size(sock: socket.socket) -> None:
    """Keep a TCP socket's packets within 1,280 bytes, as far as the system allows.

    Linux needs this before the socket connects, and announces the limit to the other end. macOS
    accepts it only afterward, so it applies only to the packets that macOS sends.
    """
    is_ipv6 = sock.family == socket.AF_INET6
    with suppress(OSError):
        if sys.platform == "win32":
            level = socket.IPPROTO_IPV6 if is_ipv6 else socket.IPPROTO_IP
            sock.setsockopt(level, _IP_USER_MTU, _SAFE_MTU)
        else:
            headers = _TCP_IPV6_HEADER_BYTES if is_ipv6 else _TCP_IPV4_HEADER_BYTES
            if not IS_LINUX:  # Linux subtracts the TCP options by itself
                headers += _TCP_TIMESTAMP_BYTES
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, _SAFE_MTU - headers)


def use_bbr_if_distant(sock: Any) -> None:
    """Switch a connection to BBR congestion control, unless it is local or BBR is unavailable.

    The usual algorithms slow down at every lost packet, and take many round trips to recover. BBR
    does not, but it paces packets, which would only cost CPU time on loopback or a LAN. It needs no
    privileges once its module is loaded, because it adds itself to the allowed algorithms.
    """
    if sys.platform == "linux" and sock is not None:
        with suppress(OSError, struct.error):
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            _, _, shortest_round_trip = _TCP_INFO.unpack(info)
            if shortest_round_trip >= _DISTANT_MICROSECONDS:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")


def is_slowed_by_loss(sock: Any) -> bool:
    """Return whether a backed-up connection is slowed by lost packets rather than by a full link.

    More connections help only in the first case. Only Linux can tell, so it is assumed elsewhere.
    """
    if sys.platform != "linux":
        return True
    else:
        try:
            algorithm = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16)
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            round_trip, retransmitted, shortest_round_trip = _TCP_INFO.unpack(info)
        except OSError, struct.error:
            return False
        is_distant = shortest_round_trip >= _DISTANT_MICROSECONDS
        is_queuing = round_trip > 2 * shortest_round_trip
        slows_at_loss = not algorithm.startswith(b"bbr")
        return bool(is_distant and retransmitted and slows_at_loss and not is_queuing)


def watch_until_writable(
    loop: asyncio.AbstractEventLoop, sock: Any, callback: Callable[[], None]
) -> Callable[[], None] | None:
    """Call `callback` when a socket has fallen below the limit of `limit_unsent`.

    Returns:
        A function that ends the watch. Call it once, from the callback or when the connection
        closes, because the watch keeps the socket open. None if there is no need or no way to wait.
    """
    if sys.platform == "win32":
        return None
    poll = select.poll()
    poll.register(sock.fileno(), select.POLLOUT)
    if poll.poll(0):
        return None
    try:
        # The event loop refuses to watch a descriptor that belongs to a transport.
        descriptor = os.dup(sock.fileno())
    except OSError:
        return None
    loop.add_writer(descriptor, callback)

    def end_watch() -> None:
        loop.remove_writer(descriptor)
        os.close(descriptor)

    return end_watch


def send_counters(sock: Any) -> tuple[str, int, int] | None:
    """Return a socket's congestion control, its data segments and its retransmitted segments.

    The counters wrap at 32 bits. Returns None unless this is an open TCP socket on Linux.
    """
    if sys.platform == "linux" and sock is not None:
        with suppress(OSError, struct.error):
            name = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16)
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 160)
            # `tcpi_total_retrans` and `tcpi_data_segs_out`
            resent, sent = struct.unpack("100xI52xI", info)
            return name.partition(b"\0")[0].decode(), sent, resent
    return None


def unacknowledged_bytes(descriptor: int) -> int:
    """Return how many bytes a socket's peer has yet to receive. It is 0 except on Linux."""
    if sys.platform == "linux":
        with suppress(OSError):
            return int.from_bytes(
                fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4)), sys.byteorder
            )
    return 0


def reset_on_close(sock: Any) -> None:
    """Make a socket send a TCP reset when it is closed."""
    no_linger = struct.pack("HH" if sys.platform == "win32" else "ii", 1, 0)
    with suppress(OSError):  # macOS rejects options once the peer has reset the connection
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, no_linger)


class _WindowsSelector(selectors.SelectSelector):
    """Lifts two limits of `select` on Windows: it takes only 512 sockets, and ignores Ctrl-C."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if len(self.get_map()) <= _SELECT_SOCKETS:
            if timeout is None or timeout > _SIGNAL_POLL_SECONDS:
                timeout = _SIGNAL_POLL_SECONDS
            return super().select(timeout)
        keys = list(self.get_map().values())
        ready: list[tuple[selectors.SelectorKey, int]] = []
        for start in range(0, len(keys), _SELECT_SOCKETS):
            with selectors.SelectSelector() as batch:
                for key in keys[start : start + _SELECT_SOCKETS]:
                    batch.register(key.fileobj, key.events, key.data)
                ready += batch.select(0 if ready or timeout == 0 else 0.005)
        return ready


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a standard event loop that is suitable for a long-running server."""
    if sys.platform == "win32":
        # The default loop closes a listener for good when accepting one connection fails.
        return asyncio.SelectorEventLoop(_WindowsSelector())
    return asyncio.new_event_loop()


def shutdown_signals() -> list[signal.Signals]:
    """Return SIGTERM and the signals for Ctrl-C and, on Windows, Ctrl-Break."""
    signals = [signal.SIGTERM, signal.SIGINT]
    if sys.platform == "win32":
        signals.append(signal.SIGBREAK)
    return signals


def signal_own_process(number: int) -> None:
    """Send a signal to this process from any thread."""
    if sys.platform == "win32":
        signal.raise_signal(number)  # `os.kill` would end the process without running a handler
    else:
        os.kill(os.getpid(), number)  # this also interrupts a system call in the main thread


def on_shutdown_signal(callback: Callable[[int], object]) -> None:
    """Call `callback` on the first SIGTERM, Ctrl-C or Ctrl-Break. A second one exits at once."""
    loop = asyncio.get_running_loop()
    signals = shutdown_signals()

    def handle_signal(number: int) -> None:
        for signum in signals:
            if sys.platform != "win32":
                loop.remove_signal_handler(signum)
            signal.signal(signum, signal.SIG_DFL)
        callback(number)

    if sys.platform == "win32":
        for number in signals:
            signal.signal(number, lambda got, _: loop.call_soon_threadsafe(handle_signal, got))
    else:
        for number in signals:
            loop.add_signal_handler(number, handle_signal, number)


def start_orphan(command: list[str], environment: dict[str, str], descriptor: int) -> int:
    """Start a program that has no parent but inherits a descriptor. Return its process group."""
    group = 0
    if sys.platform != "win32":
        if (group := os.fork()) == 0:
            try:
                os.setsid()
                subprocess.Popen(command, env=environment, pass_fds=[descriptor])
            finally:
                os._exit(0)
        os.waitpid(group, 0)
    return group


def kill_group(group: int) -> None:
    """Kill what is left of the process group that `start_orphan` has returned."""
    if sys.platform != "win32":
        with suppress(ProcessLookupError):
            os.killpg(group, signal.SIGKILL)


def wait_until_readable(descriptor: int, timeout: float) -> bool:
    """Return whether a pipe gets data or is closed within `timeout` seconds. Not on Windows."""
    return bool(select.select([descriptor], [], [], timeout)[0])


def on_retire_signal(callback: Callable[[], object]) -> None:
    """Call `callback` when another process calls `send_retire_signal`. Not on Windows."""
    if sys.platform != "win32":
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, callback)


def send_retire_signal(pid: int) -> None:
    """Tell a process that it has been replaced. Raises OSError."""
    if sys.platform != "win32":
        os.kill(pid, signal.SIGUSR1)


@contextmanager
def uninterrupted() -> Iterator[None]:
    """Delay Ctrl-C, SIGTERM and SIGHUP until the block ends, also for the programs that it runs."""
    if sys.platform == "win32":
        yield
    else:
        delayed = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
        before = signal.pthread_sigmask(signal.SIG_BLOCK, delayed)
        try:
            yield
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)


class WakeupFilter:
    """Takes the place of the event loop's wakeup descriptor, and forwards signal numbers to it.

    It requires `HAS_LOOP_SIGNAL_HANDLERS` and the main thread.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._target = -1
        self._dropped: list[int] = []
        reader, writer = socket.socketpair()
        self._reader = reader
        self._writer = writer
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        loop.add_reader(self._reader, self._forward)

    def install(self) -> bool:
        """Become the wakeup descriptor. Return whether the filter was already in place."""
        previous = signal.set_wakeup_fd(self._writer.fileno())
        if previous == self._writer.fileno():
            return True
        self._target = previous
        return False

    def drop(self, number: int) -> bool:
        """Hide the signal that has just arrived. Return false if the event loop already has it."""
        if not self.install():
            return False
        self._dropped.append(number)
        return True

    def _forward(self) -> None:
        self.install()  # the event loop may have replaced its descriptor
        with suppress(OSError):
            for number in self._reader.recv(4096):
                if number in self._dropped:
                    self._dropped.remove(number)
                elif self._target != -1:
                    os.write(self._target, bytes([number]))

    def close(self) -> None:
        self._forward()
        signal.set_wakeup_fd(self._target)
        self._loop.remove_reader(self._reader)
        self._reader.close()
        self._writer.close()
