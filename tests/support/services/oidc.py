"""Identity providers: a real one for browsers, and a scripted one that returns any answer."""

import json
import shutil
import threading
import time
from collections.abc import Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

import jwt

from smartgw.features.credentials.tokens.oidc import code_challenge
from tests.support.api.issuer import key_set, signing_key
from tests.support.processes.servers import Server, find_binary
from tests.support.processes.third_party import npm_install
from tests.support.state.shared_state import SecretReference

CLIENT_ID = "smartgw"
CLIENT_SECRET = "s3cret: +/%"
"""It has characters that basic authentication must encode."""
VERIFIER = "v" * 43
_PACKAGE = "oidc-provider@9.16.1"


def oidc_settings(issuer: str, grants: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the settings for a provider."""
    return {
        "oidc": {
            "issuer": issuer,
            "client_id": CLIENT_ID,
            "client_secret": SecretReference.to("oidc", CLIENT_SECRET),
            "grants": grants,
        },
    }


def id_token(issuer: str, *, kid: str = "k1", **changes: Any) -> str:
    """Return an ID token for `VERIFIER`. `changes` overrides claims, and None removes a claim."""
    now = time.time()
    claims = {
        "iss": issuer,
        "aud": CLIENT_ID,
        "sub": "ann",
        "iat": now,
        "exp": now + 600,
        "nonce": code_challenge(VERIFIER),
        **changes,
    }
    claims = {name: value for name, value in claims.items() if value is not None}
    return jwt.encode(claims, jwt.Key.load(signing_key(kid), "EdDSA"), headers={"kid": kid})


class NodeProvider(Server):
    """The certified `oidc-provider` from npm. `accounts` has the claims of each login name."""

    def __init__(self, redirect_uri: str, accounts: Mapping[str, Mapping[str, Any]]) -> None:
        super().__init__()
        self.issuer = f"http://127.0.0.1:{self.port}"
        npm_install(self.folder, _PACKAGE)
        client = {
            "client_id": CLIENT_ID,
            "client_secret": CLIENT_SECRET,
            "redirect_uris": [redirect_uri],
        }
        self._settings = {"port": self.port, "clients": [client], "accounts": accounts}
        self._starts = 0
        shutil.copy(Path(__file__).with_name("oidc_provider.mjs"), self.folder)

    def use_https(self, hostname: str, certificate: str, key: str) -> None:
        """Listen on port 443 of a simulated machine, with a PEM certificate and key."""
        self.issuer = f"https://{hostname}"
        self._settings["tls"] = {"cert": certificate, "key": key}

    def command(self) -> list[str]:
        self._starts += 1
        settings = {"issuer": self.issuer, **self._settings}
        (self.folder / "settings.json").write_text(json.dumps(settings))
        files = (self.folder / "oidc_provider.mjs", self.folder / "settings.json")
        return [find_binary("node"), *map(str, files)]

    def ready(self) -> bool:
        return self.log().count("listening") == self._starts


class ScriptedProvider(ThreadingHTTPServer):
    """Answers each path with the status and JSON body in `answers`, and records form posts."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.issuer = f"http://127.0.0.1:{self.server_port}"
        self.posts: list[tuple[str, dict[str, str]]] = []
        """The Authorization header and the fields of each request to the token endpoint."""
        self.responsive = threading.Event()
        """While this is cleared, the token endpoint does not respond."""
        self.responsive.set()
        self.metadata: dict[str, Any] = {
            "issuer": self.issuer,
            "authorization_endpoint": f"{self.issuer}/authorize",
            "token_endpoint": f"{self.issuer}/token",
            "jwks_uri": f"{self.issuer}/keys",
            "userinfo_endpoint": f"{self.issuer}/userinfo",
        }
        self.answers: dict[str, tuple[int, object]] = {
            "/.well-known/openid-configuration": (200, self.metadata),
            "/keys": (200, json.loads(key_set("k1"))),
        }
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def approve(self, *, userinfo: Mapping[str, Any] | None = None, **claims: Any) -> None:
        """Answer the next codes with an ID token that has these claims."""
        tokens = {"id_token": id_token(self.issuer, **claims), "access_token": "access"}
        self.answers["/token"] = 200, tokens
        self.answers["/userinfo"] = 200, {"sub": claims.get("sub", "ann"), **(userinfo or {})}

    def server_close(self) -> None:
        self.shutdown()
        super().server_close()


class _Handler(BaseHTTPRequestHandler):
    server: ScriptedProvider

    def do_GET(self) -> None:
        status, body = self.server.answers.get(self.path, (404, {}))
        content = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def do_POST(self) -> None:
        form = self.rfile.read(int(self.headers["Content-Length"])).decode()
        authorization, fields = self.headers.get("Authorization", ""), dict(parse_qsl(form))
        self.server.posts.append((authorization, fields))
        self.server.responsive.wait()
        # Like Okta, require the client's ID in exactly one place.
        if bool(authorization) == ("client_id" in fields):
            self.send_error(401)
        else:
            self.do_GET()

    def log_message(self, format: str, *args: Any) -> None:
        pass
