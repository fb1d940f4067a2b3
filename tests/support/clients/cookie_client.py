"""A client that keeps cookies and follows redirects as a browser does, but expires no cookie."""

import re
from collections import defaultdict
from itertools import cycle
from typing import NamedTuple
from urllib.parse import urlencode, urlsplit

from tests.support.clients.raw_http import RawResponse
from tests.support.gateways.gateway import Gateway

_MAX_REDIRECTS = 20


class Visited(NamedTuple):
    """Where a navigation ended."""

    url: str
    response: RawResponse

    @property
    def is_form(self) -> bool:
        return b'type="password"' in self.response.body


class CookieClient:
    """Sends its requests to the gateways in turn. They must trust it as a proxy for HTTPS URLs."""

    def __init__(self, *gateways: Gateway) -> None:
        self._gateways = cycle(gateways)
        self.cookies: dict[str, dict[str, str]] = defaultdict(dict)

    def send(self, url: str, *headers: str, method: str = "GET", body: bytes = b"") -> RawResponse:
        """Send one request."""
        parts = urlsplit(url)
        jar = self.cookies[parts.hostname or ""]
        headers += (f"X-Forwarded-Proto: {parts.scheme}",)
        if jar:
            headers += ("Cookie: " + "; ".join(map("=".join, jar.items())),)
        target = url.removeprefix(f"{parts.scheme}://{parts.netloc}") or "/"
        response = next(self._gateways).request(parts.netloc, target, method, *headers, body=body)
        for line in response.header_values("set-cookie"):
            name, _, value = line.decode().partition(";")[0].partition("=")
            jar[name] = value
            if b"Max-Age=0" in line:
                del jar[name]
        return response

    def open(self, url: str) -> Visited:
        """Navigate to a URL."""
        for _ in range(_MAX_REDIRECTS):
            response = self.send(url, "Accept: text/html, application/json;q=0.9")
            if response.status not in (302, 303):
                return Visited(url, response)
            url = response.header("location")
        raise AssertionError(f"too many redirects, ending at {url}")

    def post(self, url: str, **fields: str) -> Visited:
        """Submit a form from a page to its own URL."""
        parts = urlsplit(url)
        response = self.send(
            url,
            f"Origin: {parts.scheme}://{parts.netloc}",
            "Content-Type: application/x-www-form-urlencoded",
            method="POST",
            body=urlencode(fields).encode(),
        )
        if response.status == 303:
            return self.open(response.header("location"))
        return Visited(url, response)

    def enter_password(self, form: Visited, username: str, password: str) -> Visited:
        """Submit the sign-in form."""
        found = re.search(r'name="request" value="([^"]+)"', form.response.body.decode())
        assert found, f"the page has no form: {form}"
        return self.post(form.url, request=found[1], username=username, password=password)

    def copy_cookies(self) -> dict[str, dict[str, str]]:
        """Return what a thief would take."""
        return {hostname: dict(jar) for hostname, jar in self.cookies.items()}
