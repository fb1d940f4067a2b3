"""Creates or inherits the memory in which a gateway's workers count requests."""

import ctypes
import hashlib
import logging
import os
import sys
import tempfile
from contextlib import ExitStack, closing

from smartgw.control.handover import IncomingHandover
from smartgw.proxy.limits.shared_table import LAYOUT, SharedTable, has_fingerprint, initialize
from smartgw.proxy.limits.span import Span
from smartgw.settings.gateway import Settings

_MFD_CLOEXEC = 1
_log = logging.getLogger(__name__)


def open_limit_table(settings: Settings, incoming: IncomingHandover | None) -> int | None:
    """Return the descriptor of a `SharedTable`, which only several workers need.

    The previous process's table is reused if it is compatible, so that an upgrade keeps the counts.
    """
    if settings.processes.workers == 1:
        return None
    window = settings.rate_limits.window
    identity = LAYOUT, settings.cluster, *settings.redis.servers
    fingerprint = hashlib.sha256(repr(identity).encode()).digest()[:8]
    inherited = None if incoming is None else incoming.limit_table
    try:
        if inherited is not None and has_fingerprint(inherited, fingerprint):
            return os.dup(inherited)
        with ExitStack() as cleanup:
            descriptor = _anonymous_file()
            cleanup.callback(os.close, descriptor)
            initialize(descriptor, fingerprint)
            with closing(SharedTable(descriptor, Span.of(window))) as table:
                if incoming is not None:
                    # The previous process counted in Redis, which must apply for one more window.
                    table.set_alone(False)
            cleanup.pop_all()
            return descriptor
    except OSError as error:
        _log.warning("workers use Redis for all rate limits; cannot share memory: %s", error)
        return None


def _anonymous_file() -> int:
    if sys.platform == "linux":
        # Python builds that target old systems, such as conda's, lack `os.memfd_create`.
        libc = ctypes.CDLL(None, use_errno=True)
        descriptor: int = libc.memfd_create(b"smartgw-limits", _MFD_CLOEXEC)
        if descriptor < 0:
            code = ctypes.get_errno()
            raise OSError(code, os.strerror(code))
        return descriptor
    else:
        with tempfile.TemporaryFile() as file:
            return os.dup(file.fileno())
