"""Checks the ids of clusters, hosts, gateways and apps.

A valid id is safe in a NATS subject, a log line and a file name. Ids are never changed.
"""

import re
import unicodedata
from collections.abc import Iterable

ID_PATTERN = r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}"
"""The pattern for cluster, host and gateway ids."""

ID_RULE = "must be 1 to 64 letters, digits, hyphens or underscores, starting with a letter or digit"
"""`ID_PATTERN` in words, for error messages."""

ANY_CLUSTER = "any"
"""The `owner` of an app that every cluster may serve. No cluster can have this id."""

MAX_PATH_LENGTH = 100
"""Maximum length of the path prefix that a container serves."""

MAX_APP_ID_BYTES = 256
"""Maximum length of an app id or a model name."""

_ID = re.compile(ID_PATTERN)
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")  # all of Unicode's category Cc
_LABEL = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?")


def check_id(label: str, value: object) -> str:
    """Return `value` if it is a valid cluster, host or gateway id.

    Raises ValueError, with `label` in the message, unless it matches `ID_PATTERN`.
    """
    # fullmatch, because `$` would let a newline through.
    if isinstance(value, str) and _ID.fullmatch(value):
        return value
    raise ValueError(f"{label} {safe_repr(value)}: {ID_RULE}")


def check_cluster_id(value: object) -> str:
    """Return `value` if a cluster may have this id. Raises ValueError."""
    if value == ANY_CLUSTER:
        raise ValueError(
            f'cluster id "{ANY_CLUSTER}" is reserved for apps that every cluster serves; '
            "choose another id"
        )
    return check_id("cluster id", value)


def check_path(path: object) -> str:
    """Return the path prefix that a container serves. Raises ValueError."""
    pattern = r"/|(?:/(?!\.\.?(?:/|$))[A-Za-z0-9._~@:+-]+){1,16}"
    if not isinstance(path, str) or len(path) > MAX_PATH_LENGTH or not re.fullmatch(pattern, path):
        raise ValueError(
            f"must be a prefix such as /api, without wildcards, of up to {MAX_PATH_LENGTH} bytes"
        )
    return path


def check_app_id(value: object) -> str:
    """Return `value` if it is a valid app id. Raises ValueError."""
    return check_text("app id", value)


def check_app_ids(values: Iterable[str]) -> tuple[str, ...]:
    """Validate and deduplicate app ids. Raises ValueError, including for a bare string."""
    if isinstance(values, str):
        raise ValueError(f"apps {safe_repr(values)}: must be a list of app ids, even for one app")
    return tuple(dict.fromkeys(map(check_app_id, values)))


def check_text(label: str, value: object) -> str:
    """Return `value` if it is 1 to 256 bytes of UTF-8 without control characters.

    Otherwise raise ValueError, with `label` in the message.
    """
    if not isinstance(value, str):
        raise ValueError(f"{label} {safe_repr(value)}: must be a string")
    try:
        size = len(value.encode())
    except UnicodeEncodeError:
        raise ValueError(
            f"{label} {safe_repr(value)}: must be UTF-8 (has a lone surrogate)"
        ) from None
    if not 1 <= size <= MAX_APP_ID_BYTES:
        raise ValueError(
            f"{label} {safe_repr(value)}: must be 1 to {MAX_APP_ID_BYTES} bytes, is {size}"
        )
    if _CONTROL.search(value):
        raise ValueError(f"{label} {safe_repr(value)}: must not have control characters")
    return value


def is_dns_label(text: str) -> bool:
    """Return whether `text` is a DNS label: 1 to 63 letters, digits and hyphens (RFC 5890
    2.3.1).
    """
    return _LABEL.fullmatch(text) is not None


def to_label(text: str) -> str:
    """Convert text, such as a directory name, to a hostname label, which may be empty.

    The label is limited to 50 characters to leave room for a numeric suffix.
    """
    plain = unicodedata.normalize("NFKD", text.casefold()).encode("ascii", "ignore").decode()
    return re.sub(r"[^a-z0-9]+", "-", plain).strip("-")[:50].rstrip("-")


def safe_repr(value: object) -> str:
    """Return a short, printable ASCII form of an untrusted value, for errors and logs."""
    if not isinstance(value, str):
        return f"of type {type(value).__name__}"
    return ascii(value if len(value) <= 80 else value[:77] + "...")


def namespace_of(app_id: str) -> str:
    """Return the Kubernetes namespace in an ID such as `shop--prod`, or ""."""
    # Encodings such as "xn--" are not separators (RFC 5890 2.3.1).
    return "" if app_id[2:4] == "--" else app_id.partition("--")[2]
