"""TLS for client connections, based on `ssl.SSLObject`.

An idle connection needs half the memory of asyncio's TLS. Handshakes are limited and scheduled, so
a flood of them does not delay requests.
"""

import asyncio
import contextlib
import ssl
import time
from collections.abc import Callable
from typing import Any, Final, cast

from smartgw.admission.sharing import holder_of, may_have_more
from smartgw.telemetry.counters import HandshakeFault
from smartgw.transport.client_address import address_of
from smartgw.transport.downstream.certificates import ServerCertificates, ServerTls
from smartgw.transport.downstream.key_exchange import has_hello
from smartgw.transport.downstream.listener import Listener
from smartgw_hosts.http.writer import BufferedWriter

MOST_HANDSHAKES: Final = 500
"""Maximum number of unfinished handshakes in a process, 50 KiB each."""
_RECORD: Final = 16_384
"""Maximum size of a TLS record. A MemoryBIO never shrinks."""
_MAX_WAITING: Final = 65_536
_SHORT_RECORD: Final = b"\x17\x03\x03\x00"
"""Start of a record with less than 256 bytes (RFC 8446 5.2)."""
# Limits for short records without data. Each can be a KeyUpdate, which costs as much as a hundred
# times its size of data.
_MOST_SILENT: Final = 16
_SLICE: Final = 1_024
_FIRST_PARTS: Final = 32
"""So many times a connection's large reads are decrypted a record's size at a time. By then a flood
has ended it, and the rest of the read has cost nothing."""
_SECONDS: Final = 0.000_5
"""After so much decryption the rest of a read waits for the next event loop iteration. Small
records and new keys cost up to a hundred times as much as other bytes."""
_ANSWERED: Final = "+"
"""Marks the turns of clients that have answered, which do not wait behind half handshakes."""


class Handshakes:
    """The connections with an unfinished handshake.

    A handshake costs as much as several requests, so it waits in the `TurnQueue`. If there are too
    many, a new connection replaces the oldest one of its address, or else the oldest of all.
    """

    def __init__(self, listening: Listener) -> None:
        self._listening = listening
        self._counters = listening.handler.counters
        self.loop = listening.loop
        self.flush_queue = listening.handler.flush_queue
        self._unfinished: dict[TlsTransport, None] = {}
        self._by_holder: dict[str, dict[TlsTransport, None]] = {}

    def __len__(self) -> int:
        return len(self._unfinished)

    def begin(self, connection: "TlsTransport") -> None:
        """Add a new connection. Another one may be closed for it."""
        if not self._listening.has_place():
            self._counters.connections_refused += 1
            connection.transport.abort()
            return
        own = self._by_holder.get(connection.holder)
        held = 0 if own is None else len(own)
        if not may_have_more(MOST_HANDSHAKES, len(self._unfinished), held):
            slowest = next(iter(own or self._unfinished))
            self.fail(slowest, HandshakeFault.CROWDED)
        self._unfinished[connection] = None
        self._by_holder.setdefault(connection.holder, {})[connection] = None
        self._listening.prefaces.add(connection.transport)
        connection.deadline = self._listening.loop.time() + self._listening.deadlines.head
        self._listening.watch.add(connection)

    def queue(self, connection: "TlsTransport", answered: bool) -> None:
        """Schedule `connection.go_on`."""
        holder = connection.holder
        self._listening.turns.add(holder + _ANSWERED if answered else holder, connection)

    def fail(self, connection: "TlsTransport", fault: HandshakeFault) -> None:
        """Close a connection after a failed handshake."""
        self.count(connection, fault)
        connection.transport.abort()

    def count(self, connection: "TlsTransport", fault: HandshakeFault) -> None:
        """Remove and count a connection whose handshake failed. Further calls do nothing."""
        if connection in self._unfinished:
            self._counters.handshakes_failed[fault] += 1
            self.leave(connection)

    def finish(self, connection: "TlsTransport") -> None:
        """Remove a connection after its handshake, so that HTTP can begin."""
        self._counters.handshakes += 1
        self._listening.turns.credit(connection.holder)
        self._listening.turns.credit(connection.holder + _ANSWERED)
        self.leave(connection)

    def leave(self, connection: "TlsTransport") -> None:
        """Remove a connection. Unknown connections are ignored."""
        if connection not in self._unfinished:
            return
        del self._unfinished[connection]
        self._listening.watch.discard(connection)
        self._listening.prefaces.discard(connection.transport)
        self._listening.turns.discard(connection.holder, connection)
        self._listening.turns.discard(connection.holder + _ANSWERED, connection)
        own = self._by_holder[connection.holder]
        del own[connection]
        if not own:
            del self._by_holder[connection.holder]


class TlsTransport(asyncio.Protocol):
    """Connects a socket's transport to the protocol above TLS, for which it is the
    asyncio.Transport.

    Args:
        make: called after the handshake; returns the protocol above TLS.
        client: the address that a trusted load balancer reported. None: use the socket's.
    """

    __slots__ = (
        "_above",
        "_certificates",
        "_ended",
        "_half_open",
        "_handshakes",
        "_hello",
        "_incoming",
        "_make",
        "_outgoing",
        "_parts",
        "_paused",
        "_shut",
        "_tls",
        "_unread",
        "deadline",
        "holder",
        "transport",
    )

    transport: BufferedWriter

    def __init__(
        self,
        handshakes: Handshakes,
        certificates: ServerCertificates,
        make: Callable[[ServerTls], asyncio.Protocol],
        client: str | None,
    ) -> None:
        self._handshakes = handshakes
        self._make: Callable[[ServerTls], asyncio.Protocol] | None = make
        self._above: asyncio.Protocol | None = None
        self._certificates = certificates
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls: ServerTls | None = None
        self._hello = b""
        self._ended = self._half_open = self._shut = self._paused = False
        self._parts = _FIRST_PARTS
        self._unread: memoryview | None = None
        self.holder = client or ""
        self.deadline = 0.0

    # ---- the socket's side ----

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = BufferedWriter(
            cast("asyncio.Transport", transport), self._handshakes.flush_queue
        )
        self.holder = holder_of(self.holder or address_of(transport))
        self._handshakes.begin(self)

    def data_received(self, data: bytes) -> None:
        if self._above is not None:
            if len(data) > 2 * _RECORD and self._parts > 0:
                self._put_off(data[_RECORD:])
                data = data[:_RECORD]
            self._decrypt(data)
            return
        self._hello += data
        if len(self._hello) > _MAX_WAITING:
            # With its last word of the handshake a client may send as much as it likes.
            self.transport.pause_reading()
        if self._tls is not None or has_hello(self._hello):
            self._handshakes.queue(self, self._tls is not None)

    def go_on(self) -> None:
        """Continue the handshake with the received data."""
        data, self._hello = self._hello, b""
        if len(data) > _MAX_WAITING:
            self.transport.resume_reading()
        size = _at_once(data)
        self._incoming.write(data[:size])
        rest = data[size:]
        tls = self._tls
        if tls is None:
            # Only now: hundreds may be accepted in one turn of the loop.
            tls = self._tls = self._certificates.accept(data, self._incoming, self._outgoing)
        try:
            tls.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
            if rest:
                self.data_received(rest)
            return
        except ssl.SSLError:
            # The alert that tells the client why still leaves.
            self._flush()
            self.transport.close()
            unknown = tls.unrecognized
            fault = HandshakeFault.UNKNOWN_NAME if unknown else HandshakeFault.MALFORMED
            self._handshakes.count(self, fault)
            return
        self._flush()
        self._handshakes.finish(self)
        make, self._make = self._make, None  # half a KiB that an idle connection need not hold
        assert make is not None
        above = self._above = make(tls)
        above.connection_made(cast("asyncio.BaseTransport", self))
        self._decrypt(rest)

    def _put_off(self, rest: bytes) -> None:
        """Keep data for `_read_on`, before all that is kept already."""
        if self._unread is None:
            self.transport.pause_reading()
            self._handshakes.loop.call_soon(self._read_on)
        else:
            rest += self._unread
        self._unread = memoryview(rest)

    def _read_on(self) -> None:
        """Decrypt the next part of a large read. The socket is not read before the last one."""
        unread = self._unread
        if unread is None or self._paused or self.transport.is_closing():
            return
        self._parts -= 1
        size = _RECORD if self._parts > 0 else len(unread)
        if len(unread) > size:
            self._unread = unread[size:]
            self._handshakes.loop.call_soon(self._read_on)
        else:
            self._unread = None
            self.transport.resume_reading()
        try:
            self._decrypt(bytes(unread[:size]))
        except Exception:
            self.transport.abort()  # as the event loop does for `data_received`
            raise

    def _decrypt(self, data: bytes) -> None:
        if self._ended:
            return  # nothing after close_notify counts (RFC 8446 6.1)
        size = _at_once(data)
        if len(data) <= size:
            self._incoming.write(data)
            parts = self._records()
        else:
            parts = []
            until = time.perf_counter() + _SECONDS
            for start in range(0, len(data), size):
                if start and time.perf_counter() > until:
                    self._put_off(data[start:])
                    break
                some = data[start : start + size]
                self._incoming.write(some)
                found = self._records()
                parts += found
                if some.count(_SHORT_RECORD) > len(found) + _MOST_SILENT:
                    self.transport.abort()
                    return
        if self._outgoing.pending:
            self._flush()
        above = self._above
        if parts and above is not None:
            above.data_received(parts[0] if len(parts) == 1 else b"".join(parts))
        if self._ended and not self._half_open and not self._tell_end():
            self.close()

    def _records(self) -> list[bytes]:
        """Return the decrypted data of all complete records."""
        tls, incoming = self._tls, self._incoming
        assert tls is not None
        parts: list[bytes] = []
        try:
            while not self._ended and incoming.pending:
                part = tls.read(_RECORD)  # a whole record, so none of it stays behind
                if part:
                    parts.append(part)
                else:
                    self._ended = True  # by close_notify
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError:
            # What came before is authentic; nothing after it is.
            self.transport.abort()
        return parts

    def eof_received(self) -> bool:
        """Handle the end of the connection.

        Many clients omit close_notify, which is safe because HTTP messages have lengths.
        """
        if self._ended:
            return self._half_open
        self._ended = True
        return self._tell_end()

    def _tell_end(self) -> bool:
        """Report the end to the protocol above. Return whether it still has data to send."""
        above = self._above
        self._half_open = above is not None and bool(above.eof_received())
        return self._half_open

    def connection_lost(self, exc: Exception | None) -> None:
        self._handshakes.leave(self)
        self._unread = None
        above, self._above = self._above, None
        if above is not None:
            above.connection_lost(exc)

    def pause_writing(self) -> None:
        if self._above is not None:
            self._above.pause_writing()

    def resume_writing(self) -> None:
        if self._above is not None:
            self._above.resume_writing()

    def expire(self, now: float) -> None:
        """Close the connection, because the handshake took too long."""
        self._handshakes.fail(self, HandshakeFault.TIMEOUT)

    def _flush(self) -> None:
        data = self._outgoing.read()
        if data and not self.transport.is_closing():
            self.transport.write(data)

    # ---- the protocol's side: an asyncio.Transport ----

    def write(self, data: bytes) -> None:
        if self._shut or self.transport.is_closing():
            return
        tls, outgoing = self._tls, self._outgoing
        assert tls is not None
        if len(data) <= _RECORD:
            tls.write(data)
            self.transport.post(outgoing.read())
            return
        records = []
        view = memoryview(data)
        for start in range(0, len(data), _RECORD):
            tls.write(view[start : start + _RECORD])
            records.append(outgoing.read())
        self.transport.write(b"".join(records))

    def writelines(self, data: tuple[bytes, ...]) -> None:
        self.write(b"".join(data))

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        """Send close_notify. Data from the client is still read."""
        tls = self._tls
        if tls is not None and not self._shut and not self.transport.is_closing():
            self._shut = True
            with contextlib.suppress(ssl.SSLError):  # it would have to wait for the client's
                tls.unwrap()
            # With the end of the response, if that is not written yet.
            self.transport.post(self._outgoing.read())

    def close(self) -> None:
        self.write_eof()
        self.transport.close()

    def abort(self) -> None:
        self.transport.abort()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._above = cast("asyncio.Protocol", protocol)

    def is_closing(self) -> bool:
        return self.transport.is_closing()

    def pause_reading(self) -> None:
        self._paused = True
        self.transport.pause_reading()

    def resume_reading(self) -> None:
        paused, self._paused = self._paused, False
        if self._unread is None:
            self.transport.resume_reading()
        elif paused:
            self._handshakes.loop.call_soon(self._read_on)

    def get_write_buffer_size(self) -> int:
        return self.transport.get_write_buffer_size()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "ssl_object":
            return self._tls
        if name == "sslcontext":
            return None if self._tls is None else self._tls.context
        return self.transport.get_extra_info(name, default)


def _at_once(data: bytes) -> int:
    """Return how many bytes OpenSSL may process before their result is checked."""
    if len(data) <= _SLICE or data.count(_SHORT_RECORD) <= _MOST_SILENT:
        return 2 * _RECORD
    return _SLICE
