"""Parses the file that describes one app of a directory. Its keys are the container labels."""

import re
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Final

from smartgw_hosts.containers.labels import (
    APP_LABEL,
    CONSENT_LABEL,
    NETWORK_LABEL,
    PREFIX,
    LabelError,
    parse_labels,
)
from smartgw_hosts.containers.model import BackendTls, Container, Labels
from smartgw_hosts.protocol.ids import is_dns_label, safe_repr
from smartgw_hosts.sidecar.options import AppAddress, expand_port, read_app_address

SUFFIX: Final = ".toml"
_ADDRESS: Final = PREFIX + "address"
_PORT: Final = PREFIX + "port"
_LABEL_WORDS: Final = re.compile(r"\blabel(?=s? )|(?<=[ '])smartgw\.")


def is_app_file(name: str) -> bool:
    """Return whether a file is meant for the agent, unlike an editor's swap or backup file."""
    return name.lower().endswith(SUFFIX) and not name.startswith((".", "#", "~"))


def source_of(name: str) -> str:
    """Describe a file in messages. Tenants see them, so they omit the machine's path."""
    return f"file {name}"


def parse_app_file(name: str, text: str, modified: int) -> list[Container]:
    """Return a file's hosts. `modified` is in Unix milliseconds. Raises LabelError."""
    stem = name[: -len(SUFFIX)]
    try:
        labels = dict(_labels(tomllib.loads(text)))
    except tomllib.TOMLDecodeError as error:
        raise LabelError(
            f'line {error.lineno}: {error.msg}; write each line as key = "value"'
        ) from None
    except RecursionError, ValueError:
        raise LabelError('a value is too large; write each line as key = "value"') from None
    if APP_LABEL not in labels and not (is_dns_label(stem) and stem == stem.lower()):
        raise LabelError(
            "its name is not the ID of an app; name it with lowercase letters, digits and hyphens, "
            "such as shop.toml, or add the key app"
        )
    address = labels.pop(_ADDRESS, None)
    try:
        parsed = parse_labels(
            {APP_LABEL: stem} | labels, unsupported=[NETWORK_LABEL, CONSENT_LABEL], also=[_ADDRESS]
        )
    except LabelError as error:
        text = _LABEL_WORDS.sub(lambda match: "key" if match[0] == "label" else "", str(error))
        raise LabelError(text) from None
    if (address is None) == (_PORT not in labels):
        raise LabelError(
            'it needs one of the keys port and address, such as port = 3000 or address = "http://'
            '10.0.0.5:3000", but not both'
        )
    # The first item has no group, and `_container` rejects a port that is not a number.
    port = parsed[0].port if isinstance(parsed[0].port, int) else 0
    main = AppAddress("http", "localhost", port) if address is None else _address(address)
    return [
        _container(each, main, name=stem + each.suffix, source=source_of(name), created=modified)
        for each in parsed
    ]


def _labels(document: Mapping[str, object], table: str = "") -> Iterator[tuple[str, str]]:
    """Yield the keys as labels. A table is a group, and the labels' own prefix is optional."""
    for key, value in document.items():
        if isinstance(value, dict):
            yield from _labels(value, f"{table}{key}.")
        else:
            text = ",".join(map(str, value)) if isinstance(value, list) else str(value)
            yield PREFIX + (table + key).removeprefix(PREFIX), text


def _address(text: str) -> AppAddress:
    try:
        address = read_app_address(expand_port(text.strip()))
    except ValueError:
        address = None
    if address is None or address.base_path:
        # The value is omitted, because a URL may have a password.
        raise LabelError(
            'key address must be a port, a URL without a path such as "http://10.0.0.5:3000", or '
            'a socket such as "unix:/run/shop.sock"'
        )
    return address


def _container(
    labels: Labels, main: AppAddress, *, name: str, source: str, created: int
) -> Container:
    if isinstance(labels.port, str):
        key = f"{labels.group}.port".lstrip(".")
        raise LabelError(f"key {key} is {safe_repr(labels.port)}, but must be a number")
    address = main.host, labels.port or main.port
    container = labels.container(name=name, address=address, source=source, created=created)
    if address != (main.host, main.port):
        return container
    verified = BackendTls(server_name=main.host, verify=True) if main.scheme == "https" else None
    return replace(container, socket=main.socket, tls=container.tls or verified)
