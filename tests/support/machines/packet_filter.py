"""Drops the packets that arrive for one socket, without affecting any other connection."""

import ctypes
import socket
import struct

_SO_ATTACH_FILTER = 26
_LOAD_LENGTH, _JUMP_IF_GREATER, _RETURN = 0x80, 0x25, 0x06


def drop_incoming(sock: socket.socket, *, larger_than: int = 0) -> None:
    """Silently drop the segments above a size in bytes, which includes the TCP header."""
    program = [
        (_LOAD_LENGTH, 0, 0, 0),
        (_JUMP_IF_GREATER, 0, 1, larger_than),
        (_RETURN, 0, 0, 0),
        (_RETURN, 0, 0, 0xFFFFFFFF),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *line) for line in program))
    option = struct.pack("HP", len(program), ctypes.addressof(code))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, option)
