"""Hides a provider's key from callers."""


class KeyMask:
    """Masks a provider's key in a response, without changing the response's length."""

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._held = b""

    def apply(self, data: bytes) -> bytes:
        """Mask a complete value, such as a header line."""
        return data.replace(self._key, b"*" * len(self._key))

    def feed(self, payload: bytes) -> bytes:
        """Mask the next chunk of the body, and return the bytes to forward.

        The key may continue in the next chunk, so the end of an unfinished line is always held
        back. Holding it back only when it begins the key would let a caller guess the key.
        """
        data = self.apply(self._held + payload)
        end = max(data.rfind(b"\n"), len(data) - len(self._key)) + 1
        self._held = data[end:]
        return data[:end]

    def finish(self, payload: bytes) -> bytes:
        """Mask the last chunk of the body, and return all remaining bytes."""
        return self.apply(self._held + payload)
