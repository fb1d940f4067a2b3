"""Reads the upstreams in rules (contract 15.9)."""

import re
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeVar

from smartgw.routing.rules.document import (
    OtherApp,
    OtherUrls,
    SomeHosts,
    Upstream,
    UpstreamUrl,
    glob_of,
)
from smartgw.routing.rules.form import RulesForm
from smartgw.routing.rules.paths import has_dots, segments_of
from smartgw_hosts.protocol.ids import APP_ID_BYTES, check_app_id
from smartgw_hosts.sidecar.options import read_check_path, read_host_header, read_pinned_key

MAX_URLS: Final = 100
"""Of one upstream."""
_MAX_TEXT = 2_048
_MAX_CA = 8_192
_MAX_PATTERN = 64
"""Of a version or region, because forward tokens carry them."""

_KINDS = ("hosts", "app", "urls")
_URL = re.compile(
    r"(https?)://(\[[0-9A-Fa-f:.]+\]|[^/?#@:\[\]\\\s]+)(?::([0-9]{1,5}))?((?:/[^/?#\\\s]+)*)/?\Z"
)
_CERTIFICATES = re.compile(
    r"\s*(?:-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\s]+-----END CERTIFICATE-----\s*)+", re.ASCII
)
_T = TypeVar("_T")


def read_upstream(form: RulesForm, label: Callable[[str], str]) -> Upstream | None:
    """Return the upstream of an object, or None if it has none. Faults are left in the form.

    `label` returns the label of a hostname in the form that requests have.
    """
    found: Upstream | None = None
    if len([kind for kind in _KINDS if kind in form]) != 1:
        form.refuse("", f"must have one of {', '.join(_KINDS)}")
        return None
    if "hosts" in form:
        some = form.form("hosts")
        texts = [some.text(name, _MAX_PATTERN, "*") for name in ("version", "region")]
        some.end()
        version, region = [None if text == "*" else glob_of(text) for text in texts]
        found = SomeHosts(version, region)
    elif "app" in form:
        try:
            found = OtherApp(check_app_id(form.text("app", APP_ID_BYTES)))
        except ValueError as error:
            form.refuse("app", f"{error}; write the id of an app")
    else:
        found = _urls(form, label)
    form.end()
    return found


def _urls(form: RulesForm, label: Callable[[str], str]) -> OtherUrls:
    urls: list[UpstreamUrl] = []
    for pointer, text in form.texts("urls", MAX_URLS):
        try:
            urls.append(_url(text, label))
        except ValueError as error:
            form.fault(pointer, str(error))
    if "key" in form and "ca" in form:
        form.refuse("ca", "cannot be used with key, which replaces certificate verification")
    if "ca" in form and urls and not any(url.https for url in urls):
        form.refuse("ca", "needs an https URL")
    return OtherUrls(
        tuple(urls),
        key=_option(form, "key", read_pinned_key),
        check=_option(form, "check", read_check_path),
        host_header=_option(form, "host_header", read_host_header),
        ca=_option(form, "ca", _read_ca, max_length=_MAX_CA),
    )


def _option(
    form: RulesForm, name: str, parse: Callable[[str], _T], max_length: int = _MAX_TEXT
) -> _T | None:
    """Return the parsed value of an optional field. Errors are left in the form."""
    text = form.text(name, max_length, "")
    if name not in form:
        return None
    try:
        return parse(text)
    except ValueError as error:
        form.refuse(name, str(error))
        return None


def _read_ca(text: str) -> str:
    """Validate PEM certificates. Rules are not secret, so anything else, such as a key, fails."""
    # Imported late, because it takes 7 MiB and few rules have a CA.
    from cryptography import x509

    with suppress(ValueError, x509.InvalidVersion):
        if _CERTIFICATES.fullmatch(text):
            x509.load_pem_x509_certificates(text.encode())
            return text
    raise ValueError("must contain only PEM certificates; paste the CA's file, not its name")


def _url(text: str, label: Callable[[str], str]) -> UpstreamUrl:
    """Parse a URL. Raises ValueError with what is wrong and what to write."""
    if "@" in text.partition("://")[2].partition("/")[0]:
        raise ValueError("has a user or a password; send them by the plugin headers")
    found = _URL.match(text)
    plain = text.isascii() and text.isprintable()
    if found is None or not plain or has_dots(segments_of(found[4].encode())):
        raise ValueError("must be scheme, name, port and path: https://legacy.example.com:8443/v1")
    https, host, port = found[1] == "https", found[2], int(found[3] or 0)
    if found[3] and not 0 < port < 65_536:
        raise ValueError(f"{port} is no port; write 1 to 65535")
    if host[0] == "[":
        host = host[1:-1].lower()
    else:
        host = ".".join(map(label, host.removesuffix(".").split(".")))
    return UpstreamUrl(https, host, port or (443 if https else 80), found[4])
