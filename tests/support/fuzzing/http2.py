"""Fuzzes ngh2: `python http2.py FIRST_SEED CONVERSATIONS`. It needs no other package.

A client and a server call the library in random order, while their frames are corrupted in transit.
Random bytes alone would end nearly every connection at its first frame.

Each conversation prints its seed before it starts, so that a crash can be repeated. The last line
counts the events and errors by type, as JSON.
"""

import json
import sys
from collections import Counter
from contextlib import suppress
from random import Random

import ngh2

_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_STEPS = 300
_SIZES = (0, 1, 4, 5, 6, 8, 127, 128, 4_096, 16_384, 16_385, 70_000)
_WINDOWS = (0, 1, 100, 16_384, 65_535, 2**28)
"""Our own windows. nghttp2 1.70 overflows an integer when its caller raises a negative window to
nearly 2**31, which we never do. Corrupted frames still announce windows of that size.
"""
_FRAME_TYPES = (*range(13), 16)
_SPECIAL_HEADERS = (
    (b"content-length", b"5"),
    (b"content-length", b"9" * 20),
    (b"te", b"trailers"),
    (b"host", b"example.com"),
    (b"connection", b"close"),
    (b":protocol", b"websocket"),
)
_PRIORITY_PARTS = b'u=1 i , ; a= ( ) "x\\"" :YQ==: ?1 -1.5 @1 %"%c3%a9" token'.split()


class Peer:
    """One end of a connection."""

    def __init__(self, role: ngh2.Role, random: Random, counts: Counter[str]) -> None:
        self._random = random
        self._counts = counts
        self._streams = [1]
        config = ngh2.Configuration(
            auto_window_update=False,
            max_inbound_header_list_size=random.choice((2_000, 200_000, 200_000)),
            max_inbound_header_count=random.choice((8, 400, 400)),
        )
        self.h2 = ngh2.Connection(role, config)
        self.h2.initiate_connection(
            {
                ngh2.Setting.MAX_CONCURRENT_STREAMS: random.choice((2, 100)),
                ngh2.Setting.ENABLE_CONNECT_PROTOCOL: 1,
                ngh2.Setting.NO_RFC7540_PRIORITIES: random.randrange(2),
            }
        )

    def act(self) -> None:
        """Make one call, which the state of the stream may not allow."""
        random = self._random
        stream = random.choice(self._streams[-3:])
        end = random.random() < 0.3
        match random.randrange(16):
            case 0 | 1 | 2 | 3 if self.h2.role is ngh2.Role.CLIENT:
                request = self._request()
                self._streams.append(self.h2.send_request(request, end_stream=end))
            case 0 | 1 | 2:
                status = (b":status", random.choice((b"200", b"200", b"204", b"304")))
                self.h2.send_response(stream, [status, *self._headers()], end_stream=end)
            case 3:
                self.h2.send_informational_response(stream, [(b":status", b"103")])
            case 4 | 5 | 6:
                body = random.choice((bytes, bytearray))(random.choice(_SIZES))
                self.h2.send_data(stream, memoryview(body), end_stream=end)
            case 7:
                self.h2.send_trailers(stream, self._headers())
            case 8:
                self.h2.end_stream(stream)
            case 9:
                self.h2.reset_stream(stream, random.randrange(14))
            case 10:
                self.h2.set_local_window_size(
                    random.choice(_WINDOWS), stream_id=random.choice((0, stream))
                )
            case 11:
                self.h2.update_settings({random.randrange(1, 7): random.choice(_WINDOWS)})
            case 12:
                self.h2.ping(random.randbytes(8))
                self.h2.queued_body_size(stream)
                self.h2.stream_remote_window_size(stream)
            case 13 if self.h2.role is ngh2.Role.CLIENT:
                self.h2.send_priority_update(stream, self._priority())
            case 13:
                self._streams.append(self.h2.send_push_promise(stream, self._request()))
            case 14 if random.random() < 0.1:
                self.h2.send_shutdown_notice()
            case 15 if random.random() < 0.1:
                random.choice((self.h2.send_goaway, self.h2.terminate_connection))()

    def receive(self, data: bytes) -> None:
        """Read the data in parts. Each is its own allocation, so that an overrun is detected."""
        while data:
            size = self._random.randint(1, 2 * len(data))
            self.h2.receive_data(data[:size])
            data = data[size:]
        for event in self.h2.events():
            self._counts[type(event).__name__] += 1
            if isinstance(event, ngh2.RequestReceived):
                self._streams.append(event.stream_id)
            elif isinstance(event, ngh2.DataReceived) and self._random.random() < 0.8:
                self.h2.acknowledge_received_data(len(event.data), event.stream_id)

    def _request(self) -> list[tuple[bytes, bytes]]:
        return [
            (b":method", self._random.choice((b"GET", b"POST", b"POST", b"HEAD", b"CONNECT"))),
            (b":scheme", b"https"),
            (b":authority", b"example.com"),
            (b":path", b"/"),
            *self._headers(),
        ]

    def _headers(self) -> list[tuple[bytes, bytes]]:
        random = self._random
        headers = [random.choice(_SPECIAL_HEADERS)] if random.random() < 0.1 else []
        for _ in range(random.randrange(4)):
            size = random.choice(_SIZES) if random.random() < 0.05 else random.randrange(40)
            # The encoder uses Huffman coding for the first character, but not for the second.
            headers.append((b"x-%d" % random.randrange(20), random.choice((b"a", b"~")) * size))
        return [*headers, (b"priority", self._priority())]

    def _priority(self) -> bytes:
        return b"u=3,a=" + b"".join(self._random.choices(_PRIORITY_PARTS, k=2))


def corrupt(data: bytes, random: Random, rate: float) -> bytes:
    """Change each frame of `data` with the probability `rate`."""
    parts = [_PREFACE] if data.startswith(_PREFACE) else []
    data = data.removeprefix(_PREFACE)
    while data:
        end = 9 + int.from_bytes(data[:3])
        parts.append(_corrupt_frame(data[:end], random) if random.random() < rate else data[:end])
        data = data[end:]
    return b"".join(parts)


def _corrupt_frame(original: bytes, random: Random) -> bytes:
    frame = bytearray(original)
    match random.randrange(10):
        case 0:
            return original * random.choice((0, 2, 50))
        case 1:
            return random.randint(0, 20_000).to_bytes(3) + original[3:]
        case 2:
            frame[3] = random.choice(_FRAME_TYPES)
        case 3:
            frame[4] ^= random.choice((0x01, 0x04, 0x08, 0x20))  # the flags that have a meaning
        case 4:
            frame[5:9] = random.randrange(12).to_bytes(4)  # another stream
        case 5:
            del frame[random.randint(9, len(frame)) :]
        case 6:
            position = random.randint(9, len(frame))
            frame[position:position] = random.randbytes(random.choice(_SIZES[:8]))
        case 7:
            frame[4] |= 0x08  # PADDED
            frame[9:] = bytes([random.choice((4, 4, 255))]) + frame[9:] + bytes(4)
        case 8:
            frame[max(9, len(frame) - 4) :] = random.choice((0, 2**31 - 1, 2**32 - 1)).to_bytes(4)
        case 9:
            frame[random.randrange(len(frame))] = random.choice((0, 127, 255, *random.randbytes(3)))
    frame[:3] = (len(frame) - 9).to_bytes(3)
    return bytes(frame)


def converse(seed: int, counts: Counter[str]) -> None:
    """Run one connection until it fails, and then drop it with whatever it still holds."""
    random = Random(seed)
    peers = [Peer(role, random, counts) for role in ngh2.Role]
    rate = random.choice((0.005, 0.03, 0.2))
    errors = 0
    for _ in range(_STEPS):
        sender, receiver = random.sample(peers, 2)
        for _ in range(random.randrange(5)):
            with suppress(ngh2.NGH2Error, ValueError):
                sender.act()
        try:
            receiver.receive(corrupt(sender.h2.data_to_send(), random, rate))
            errors += not receiver.h2.want_read
        except ngh2.NGH2Error as error:
            counts[type(error).__name__] += 1
            errors += 1
        # Calls after a failure must be safe too.
        if errors > 3:
            return


def main(first_seed: int, conversations: int) -> None:
    counts: Counter[str] = Counter()
    for seed in range(first_seed, first_seed + conversations):
        print(seed, flush=True)
        converse(seed, counts)
        counts["conversations"] += 1
    print(json.dumps(counts))


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
