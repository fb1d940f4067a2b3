"""Apps behind a password, and a client that signs in to them as a browser would."""

import base64
import json
import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from urllib.parse import urlencode, urlsplit

from smartgw.proxy.plugins.scrypt import hash_password
from tests.support.apps.upstreams import Connection, Script, serve
from tests.support.clients.raw_http import RawResponse
from tests.support.gateways.gateway import Gateway
from tests.support.gateways.tenant_gateways import Platform

API = "https://api.test"
PASSWORD = "correct horse ü+&"
ANNA = hash_password(PASSWORD.encode(), b"a" * 16)
RULE = {"users": {"anna": ANNA}, "key_groups": ["scripts"], "exempt": ["/hooks"]}
SIGNED_IN = ["Remote-User: anna"]
_NUMBERS = count(1)


def basic(name: str = "anna", password: str = PASSWORD) -> str:
    return "Authorization: Basic " + base64.b64encode(f"{name}:{password}".encode()).decode()


def seen(response: RawResponse) -> list[str]:
    """Return the identity and the credentials that the app received."""
    assert response.status == 200, response.body
    lines = map(": ".join, json.loads(response.body)["headers"])
    names = ("remote", "cookie", "auth", "x-api-key")
    return sorted(line for line in lines if line.lower().startswith(names))


class App:
    def __init__(self, platform: Platform, script: Script = serve, **fields: object) -> None:
        self.platform = platform
        self.id = f"private-{next(_NUMBERS)}"
        platform.call_ok("PUT", f"apps/{self.id}?wait=30", fields)
        self.set_rules(RULE)
        self.url = f"https://{platform.cluster.host(script, self.id).hostname}"

    def set_rules(self, *entries: object) -> None:
        rules = {"plugins": [{"sign_in": entry} for entry in entries]}
        self.platform.call_ok("PUT", f"apps/{self.id}/rules?wait=30&force=true", rules)


class Client:
    """Has its own IP address, keeps cookies by hostname, and follows no redirects."""

    def __init__(self, gateway: Gateway) -> None:
        self.gateway = gateway
        self.address = f"192.0.2.{next(_NUMBERS)}"
        self.cookies: dict[str, dict[str, str]] = defaultdict(dict)

    def send(self, url: str, *headers: str, method: str = "GET", body: bytes = b"") -> RawResponse:
        scheme, host, *_ = urlsplit(url)
        jar = self.cookies[host]
        headers += (f"X-Forwarded-Proto: {scheme}", f"X-Forwarded-For: {self.address}")
        if jar:
            headers += ("Cookie: " + "; ".join(map("=".join, jar.items())),)
        target = url.removeprefix(f"{scheme}://{host}") or "/"
        response = self.gateway.request(host, target, method, *headers, body=body)
        for line in response.header_values("set-cookie"):
            name, _, value = line.decode().partition(";")[0].partition("=")
            jar[name] = value
            if b"Max-Age=0" in line:
                del jar[name]
        return response

    def follow(self, url: str, *headers: str) -> str:
        response = self.send(url, "Accept: text/html", "Sec-Fetch-Site: none", *headers)
        assert response.status == 302, response.body
        return response.header("location")

    def submit(
        self, form_url: str, name: str = "anna", password: str = PASSWORD, origin: str = API
    ) -> RawResponse:
        found = re.search(rb'name="request" value="([^"]+)"', self.send(form_url).body)
        assert found, "the page has no form"
        body = urlencode({"request": found[1], "username": name, "password": password}).encode()
        return self.send(f"{API}/sign-in/password", f"Origin: {origin}", method="POST", body=body)

    def sign_in(self, url: str) -> None:
        assert self.follow(self.submit(self.follow(url)).header("location")) == url


@contextmanager
def platform_wide(platform: Platform, *plugins: object) -> Iterator[None]:
    platform.call_ok("PUT", "plugins?wait=30&force=true", {"plugins": plugins})
    try:
        yield
    finally:
        platform.call_ok("PUT", "plugins?wait=30&force=true", {})


def stream(connection: Connection) -> None:
    connection.head()
    connection.send(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\ndata: 1\n\n")
    connection.wait_closed()
