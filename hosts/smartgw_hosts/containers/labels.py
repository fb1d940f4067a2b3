"""Parses the `smartgw.*` labels of a container, a Service or an app's file."""

import difflib
import re
from collections.abc import Callable, Collection, Mapping, Sequence, Set
from contextlib import suppress
from datetime import datetime
from functools import partial
from itertools import permutations
from typing import Any, Final

from smartgw_hosts.containers.foreign_labels import Difference, find_differences
from smartgw_hosts.containers.model import BackendTls, Labels
from smartgw_hosts.protocol.ids import ID_PATTERN, check_path, is_dns_label, safe_repr
from smartgw_hosts.protocol.messages import MAX_TEXT_BYTES, WEIGHT_RANGE
from smartgw_hosts.sidecar.options import read_check_path, read_host_header
from smartgw_hosts.spelling import a_label, duration_seconds, is_on, parse_boolean
from smartgw_hosts.tunnel.inventory import MAX_TIMES, AppTimes

PREFIX: Final = "smartgw."
APP_LABEL: Final = "smartgw.app"
NETWORK_LABEL: Final = "smartgw.network"
POLICY_LABEL: Final = "smartgw.policy"
CONSENT_LABEL: Final = "smartgw.ignore-other-proxies"
SLEEP_LABEL: Final = "smartgw.sleep-after"
TIME_LABELS: Final = (SLEEP_LABEL, "smartgw.expire-after", "smartgw.expires-at")
MAX_HOSTNAMES: Final = 16
MAX_TARGETS: Final = 16
"""The number of ports and paths that one container or Service can serve."""

_GROUPED: Final = re.compile(r"smartgw\.([a-z0-9-]{1,32})\.([^.]+)")
_INHERITED: Final = ("app", "network", "policy", "version", "weight", *AppTimes._fields)
_PORT_OPTIONS: Final = ("port", "https", "http2", "health_path", "host_header")
_NUMBER: Final = re.compile(r"[0-9]{1,9}")
_PORT_NAME: Final = re.compile(r"(?=.*[a-z])[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?")


class LabelError(ValueError):
    """A label is wrong. The text names the label and is safe to log."""


def parse_labels(
    labels: Mapping[str, str],
    *,
    unsupported: Collection[str] = (),
    also: Collection[str] = (),
    traefik: Set[str] = frozenset(),
) -> list[Labels]:
    """Parse the `smartgw.*` labels into one item for each group and path.

    Args:
        labels: all labels of a container or Service.
        unsupported: labels that mean nothing to this source, such as `NETWORK_LABEL`.
        also: labels that the source has read itself, to suggest for a misspelled one.
        traefik: the result of `read_traefik_settings`.

    Raises:
        LabelError: if a label is unknown or invalid, if `smartgw.app` is missing, or if another
            proxy's setting that may restrict access or reroute requests would lose its effect.
    """
    known = [label for label in _PARSERS if label not in unsupported]
    groups: dict[str, dict[str, Any]] = {}
    for label, text in sorted(labels.items()):
        if not label.lower().startswith(PREFIX):
            continue
        grouped = _GROUPED.fullmatch(label)
        group, name = (grouped[1], PREFIX + grouped[2]) if grouped else ("", label)
        if name not in known or (group and name == CONSENT_LABEL):
            raise LabelError(f"unknown label {safe_repr(label)}; {_suggest(name, [*known, *also])}")
        try:
            value = _PARSERS[name](text.strip())
        except ValueError as error:
            raise LabelError(f"label {label} is {safe_repr(text)}, but {error}") from None
        groups.setdefault(group, {})[name.removeprefix(PREFIX).replace("-", "_")] = value
    if not groups:
        return []
    main = groups.get("", {})
    if "app" not in main:
        raise LabelError(f"label {APP_LABEL} is missing; set it to the id of the app to serve")
    main.pop("ignore_other_proxies", None)
    parsed = [
        each for name in sorted(groups) for each in _by_path(name, _inherit(main, groups[name]))
    ]
    _check_combination(parsed)
    lost = lost_settings(labels, parsed, traefik)
    if guards := [f"{safe_repr(each.name)} ({each.fix})" for each in lost if not each.is_harmless]:
        raise LabelError(
            "not served, because another proxy may restrict or reroute its requests; replace these "
            f"settings, and list any that a policy or rules replace in {CONSENT_LABEL}: "
            + "; ".join(guards)
        )
    return parsed


def lost_settings(
    labels: Mapping[str, str], parsed: Sequence[Labels], traefik: Set[str]
) -> list[Difference]:
    """Return the settings of other proxies that have no effect and are not listed as ignored."""
    consent = labels.get(CONSENT_LABEL, "")
    if not parsed or is_on(consent):
        return []
    ignored = consent.lower().replace(",", " ").split()
    return sorted(
        {each for each in find_differences(labels, parsed, traefik) if each.name not in ignored}
    )


def _inherit(main: dict[str, Any], group: dict[str, Any]) -> dict[str, Any]:
    has_same_port = group.get("port") in (None, main.get("port"))
    names = _INHERITED + _PORT_OPTIONS if has_same_port else _INHERITED
    return {name: main[name] for name in names if name in main} | group


def _by_path(group: str, values: dict[str, Any]) -> list[Labels]:
    prefix = f"{PREFIX}{group}." if group else PREFIX
    paths = values.pop("path", ())
    if values.get("strip_path") and not paths:
        raise LabelError(f"label {prefix}strip-path has no prefix to remove; add {prefix}path")
    if paths and "deployment" in values:
        raise LabelError(f"label {prefix}path cannot be used with {prefix}deployment; remove one")
    tls = BackendTls() if values.pop("https", False) else None
    return [Labels(**values, group=group, path=path, tls=tls) for path in paths or ("",)]


def _check_combination(parsed: list[Labels]) -> None:
    """Raise LabelError if groups compete for requests, or one is a way around another's policy."""
    if len(parsed) > MAX_TARGETS:
        raise LabelError(f"the labels name more than {MAX_TARGETS} ports and paths; remove some")
    for first, second in permutations(parsed, 2):
        if first.app != second.app or first.deployment != second.deployment:
            continue
        if (first.path or "/") == (second.path or "/"):
            prefix = PREFIX + (second.group or first.group)
            raise LabelError(
                f"two groups of labels serve {first.path or '/'} of app {first.app}; "
                f"set {prefix}.app or {prefix}.path to another value"
            )
        if _bypasses(second, first):
            raise LabelError(
                f"requests for {second.path or '/'} could reach {first.path} on the same port "
                f"without policy {first.policy}; guard that path with a route in the app's rules"
            )


def _bypasses(other: Labels, guarded: Labels) -> bool:
    """Return whether `other` could get the requests of `guarded`, such as before it has a route."""
    if not guarded.path or guarded.policy in ("", other.policy):
        return False
    # A number, a name and the default may all mean the same port.
    if type(other.port) is type(guarded.port) and other.port != guarded.port:
        return False
    is_inside = guarded.path.startswith(other.path.rstrip("/") + "/")
    return is_inside or other.strip_path


def _suggest(label: str, known: list[str]) -> str:
    # Compare without the prefix, which would make any two labels look similar.
    names = [name.removeprefix(PREFIX) for name in known]
    close = difflib.get_close_matches(label[len(PREFIX) : 80].lower(), names, n=1)
    return f"did you mean {PREFIX}{close[0]}?" if close else f"the labels are {', '.join(known)}"


def _app(text: str) -> str:
    # The app id becomes the first label of the app's hostname.
    if not is_dns_label(text) or text != text.lower():
        raise ValueError("must be 1 to 63 lowercase letters, digits and hyphens, such as shop")
    return text


def _port(text: str) -> int | str:
    if _NUMBER.fullmatch(text) and 1 <= int(text) <= 65535:
        return int(text)
    if _PORT_NAME.fullmatch(text):
        return text
    raise ValueError("must be a port from 1 to 65535, or the name of a Service port")


def _network(text: str) -> str:
    if not text or not text.isprintable():
        raise ValueError("must be the name of a network")
    return text


def _version(text: str) -> str:
    if not text.isprintable() or len(text.encode()) > MAX_TEXT_BYTES:
        raise ValueError(f"must be printable and at most {MAX_TEXT_BYTES} bytes")
    return text


def _weight(text: str) -> int:
    if not _NUMBER.fullmatch(text) or int(text) not in WEIGHT_RANGE:
        raise ValueError(f"must be a number from {WEIGHT_RANGE[0]} to {WEIGHT_RANGE[-1]}")
    return int(text)


def _hostnames(text: str) -> tuple[str, ...]:
    names = tuple(dict.fromkeys(map(_in_ascii, text.replace(",", " ").split())))
    if not 1 <= len(names) <= MAX_HOSTNAMES or not all(map(_is_hostname, names)):
        raise ValueError(
            f"must be 1 to {MAX_HOSTNAMES} hostnames separated by commas, without https://, a port "
            "or a path, such as shop.example.com,www.example.com"
        )
    return names


def _in_ascii(name: str) -> str:
    parts = name[:300].removesuffix(".").split(".")
    try:
        return ".".join(part.lower() if part.isascii() else a_label(part) for part in parts)
    except ValueError as error:
        raise ValueError(f"has a hostname that is invalid: {error}") from None


def _is_hostname(name: str) -> bool:
    parts = name.split(".")
    return len(name) <= 253 and all(map(is_dns_label, parts)) and not parts[-1].isdigit()


def _paths(text: str) -> tuple[str, ...]:
    paths = (path.strip() for path in text.split(","))
    return tuple(dict.fromkeys(check_path(path.removesuffix("/") or path) for path in paths))


def _identifier(text: str) -> str:
    if not re.fullmatch(ID_PATTERN, text):
        raise ValueError("must be 1 to 64 letters, digits, hyphens or underscores")
    return text


def _duration(text: str, longest: int) -> int:
    with suppress(ValueError):
        if 1 <= (seconds := duration_seconds(text)) <= longest:
            return seconds
    raise ValueError(f"must be a duration from 1s to {longest // 86_400}d, such as 15m, 12h or 7d")


def _moment(text: str) -> int:
    with suppress(ValueError, OverflowError):
        moment = datetime.fromisoformat(text)
        if moment.tzinfo is not None and 1 <= moment.timestamp() <= MAX_TIMES.expires_at:
            return int(moment.timestamp())
    raise ValueError("must be a time with a UTC offset, such as 2027-01-31T12:00:00Z")


_PARSERS: Final[Mapping[str, Callable[[str], object]]] = {
    APP_LABEL: _app,
    "smartgw.port": _port,
    NETWORK_LABEL: _network,
    "smartgw.version": _version,
    "smartgw.weight": _weight,
    "smartgw.path": _paths,
    "smartgw.strip-path": parse_boolean,
    "smartgw.https": parse_boolean,
    "smartgw.http2": parse_boolean,
    "smartgw.health-path": read_check_path,
    "smartgw.host-header": read_host_header,
    "smartgw.hostnames": _hostnames,
    "smartgw.deployment": _identifier,
    POLICY_LABEL: _identifier,
    SLEEP_LABEL: partial(_duration, longest=MAX_TIMES.sleep_after),
    "smartgw.expire-after": partial(_duration, longest=MAX_TIMES.expire_after),
    "smartgw.expires-at": _moment,
    CONSENT_LABEL: str,
}
