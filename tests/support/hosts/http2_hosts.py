"""The host end of an HTTP/2 connection. It uses `h2` and shares no code with the gateway."""

from collections.abc import Callable, Sequence

import h2.config
import h2.connection
import h2.events
import h2.settings

from tests.support.apps.upstreams import Connection, Script

Settings = dict[h2.settings.SettingCodes, int]
Field = tuple[str, str]


class Http2HostConnection:
    """An accepted connection that has answered the challenge."""

    def __init__(self, connection: Connection, settings: Settings) -> None:
        self.connection = connection
        config = h2.config.H2Configuration(
            client_side=False, header_encoding=None, validate_outbound_headers=False
        )
        self.h2 = h2.connection.H2Connection(config)
        self.h2.local_settings = h2.settings.Settings(client=False, initial_values=settings)
        self.h2.initiate_connection()
        self.flush()

    def flush(self) -> None:
        """Send all pending frames."""
        if data := self.h2.data_to_send():
            self.connection.send(data)

    def events(self) -> list[h2.events.Event]:
        """Return the next events. Raises EOFError if the gateway has closed the connection."""
        if not self.connection.buffer:
            self.connection.receive()
        data = bytes(self.connection.buffer)
        self.connection.buffer.clear()
        received_events = self.h2.receive_data(data)
        self.flush()
        return received_events

    def respond(
        self,
        stream_id: int,
        body: bytes = b"ok",
        *,
        status: str = "200",
        headers: Sequence[Field] = (),
    ) -> None:
        """Send a complete response. The body must fit in the flow control windows."""
        self.h2.send_headers(stream_id, [(":status", status), *headers])
        self.h2.send_data(stream_id, body, end_stream=True)
        self.flush()


def http2_script(
    behavior: Callable[[Http2HostConnection, h2.events.Event], object],
    settings: Settings | None = None,
) -> Script:
    """Return a script that calls `behavior` for each event."""

    def script(connection: Connection) -> None:
        connection.answer_challenge()
        if not connection.buffer:
            connection.receive()
        host = Http2HostConnection(connection, settings or {})
        while True:
            for event in host.events():
                behavior(host, event)

    return script
