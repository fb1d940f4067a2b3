"""Rate-limits log messages that external parties can trigger."""

import logging
import time


class RateLimitedLogger:
    """Logs each kind of message at most once per `seconds`, with a count of suppressed repeats."""

    def __init__(self, seconds: float, logger: logging.Logger) -> None:
        self._seconds = seconds
        self._logger = logger
        self._kinds: dict[str, tuple[float, int]] = {}

    def __call__(
        self, level: int, kind: str, text: str, *, error: BaseException | None = None
    ) -> None:
        now = time.monotonic()
        due, suppressed = self._kinds.get(kind, (now, 0))
        if now < due:
            self._kinds[kind] = (due, suppressed + 1)
            return
        if len(self._kinds) > 256:  # kinds may contain untrusted text
            self._kinds.clear()
        self._kinds[kind] = (now + self._seconds, 0)
        self._logger.log(
            level,
            "%s%s",
            text,
            f" ({suppressed} more of these)" if suppressed else "",
            exc_info=error,
        )
