"""The apps of `./run bench features`: each has one feature, in our and the other proxies."""

import base64
import json
from collections.abc import Mapping
from dataclasses import dataclass, field

import bcrypt
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.algorithms import ECAlgorithm

from tests.bench.customers_stage import ADDRESS, BASE_DOMAIN
from tests.bench.envoy import extension
from tests.bench.features_calls import MODEL, STREAMING_MODEL
from tests.bench.features_origin import AIOHTTP_PORT, GRPC_PORT, LOGIN_PORT, NGINX_PORT, SDK_PORT

Json = dict[str, object]

SIGNING_KEY = ec.generate_private_key(ec.SECP256R1())
_JWKS = {"keys": [ECAlgorithm.to_jwk(SIGNING_KEY.public_key(), as_dict=True) | {"kid": "k"}]}
ISSUER = {"issuer": "https://id.example.com", "audience": "apps", "jwks": json.dumps(_JWKS)}
PASSWORD = f"Basic {base64.b64encode(b'anna:correct horse').decode()}"
_USERS = {"anna": bcrypt.hashpw(b"correct horse", bcrypt.gensalt(10)).decode()}
KEY_VARIABLE = "%API_KEY%"
"""Stands for the installation's API key in the configuration of another proxy."""
PYTHON_PLUGIN = "def before_request(request):\n    request.headers['x-path'] = request.path\n"
DENIED_NETWORKS = [f"198.18.{number // 128}.{number % 128 * 2}/32" for number in range(1_000)]


@dataclass(frozen=True, slots=True)
class App:
    """An app. The last four fields give other proxies its feature, and are None if they lack it.

    Attributes:
        origin: The port of the server behind it, or None if the gateway itself answers.
        nginx: Directives for its `server` block.
        haproxy: Lines for its `backend` section.
        envoy: Its HTTP filters.
        caddy: Directives for its site block.
    """

    name: str
    origin: int | None = NGINX_PORT
    record: Mapping[str, object] = field(default_factory=dict)
    rules: Mapping[str, object] = field(default_factory=dict)
    nginx: str | None = None
    haproxy: str | None = None
    envoy: list[Json] | None = None
    caddy: str | None = None

    @property
    def hostname(self) -> str:
        return f"{self.name}.{BASE_DOMAIN}"


def _plugin(name: str, **settings: object) -> Json:
    return {"plugins": [{name: settings}]}


def _envoy_compressor(coding: str) -> list[Json]:
    library = extension(f"compression.{coding}.compressor", coding.title())
    return [extension("filters.http.compressor", "Compressor", compressor_library=library)]


PLAIN = App("plain", nginx="", haproxy="", envoy=[])
KEYS = App(
    "keys",
    record={"callers": ["keys"]},
    nginx=f'if ($http_authorization != "Bearer {KEY_VARIABLE}") {{ return 401; }}',
    haproxy=f"http-request deny unless {{ http_auth_bearer -m str {KEY_VARIABLE} }}",
)
BUDGET = App("budget", record={"callers": ["keys"], "budget": {"app": 10**9, "caller": 10**9}})
JWT = App(
    "jwt",
    record={"callers": ["sessions"]},
    envoy=[
        extension(
            "filters.http.jwt_authn",
            "JwtAuthentication",
            providers={
                "id": {
                    "issuer": ISSUER["issuer"],
                    "local_jwks": {"inline_string": ISSUER["jwks"]},
                    "jwt_cache_config": {},
                }
            },
            rules=[{"match": {"prefix": "/"}, "requires": {"provider_name": "id"}}],
        )
    ],
)
# Of the other proxies, only Caddy remembers a password that it has verified.
_CADDY_PASSWORD = f"basic_auth {{\nanna {_USERS['anna']}\n}}"
BASIC_AUTH = App("basic-auth", rules=_plugin("basic_auth", users=_USERS), caddy=_CADDY_PASSWORD)
SIGN_IN = App("sign-in", rules=_plugin("sign_in", users=_USERS), caddy=_CADDY_PASSWORD)
IP_FILTER = App(
    "ip-filter",
    rules=_plugin("ip_filter", deny=DENIED_NETWORKS),
    nginx="".join(f"deny {network};\n" for network in DENIED_NETWORKS),
    haproxy="http-request deny if { src -f denied }",
)
FORWARD_AUTH = App(
    "forward-auth",
    rules=_plugin(
        "forward_auth", url=f"http://{ADDRESS}:{LOGIN_PORT}/", copy_headers=["Remote-User"]
    ),
    nginx="auth_request /auth; "
    "location = /auth { auth_request off; proxy_pass http://login; proxy_pass_request_body off; }",
)
RATE_LIMIT = App("rate-limit", rules=_plugin("rate_limit", requests=1_000_000, window=1))
HEADERS = App(
    "headers",
    rules=_plugin(
        "headers",
        request={"set": {"X-Client": "{client}"}},
        response={"set": {"X-Frame-Options": "DENY"}, "remove": ["X-Trace"]},
    ),
    nginx="set $client $remote_addr; add_header X-Frame-Options DENY; proxy_hide_header X-Trace;",
    haproxy="http-request set-header X-Client %[src]\n"
    "http-response set-header X-Frame-Options DENY\nhttp-response del-header X-Trace",
)
REWRITE = App(
    "rewrite",
    rules=_plugin("rewrite", to="/v2{path}"),
    nginx="rewrite ^ /v2$uri break;",
    haproxy="http-request set-path /v2%[path]",
)
PYTHON = App("python", rules=_plugin("python", file="mark.py"))
GZIP = App(
    "gzip", rules=_plugin("compress"), nginx="gzip on; gzip_types text/plain; gzip_comp_level 4;"
)
BROTLI = App("br", rules=_plugin("compress"), envoy=_envoy_compressor("brotli"))
ZSTD = App("zstd", rules=_plugin("compress"), envoy=_envoy_compressor("zstd"), caddy="encode zstd")
ROUTES = App(
    "routes",
    rules={
        "routes": [{"name": f"r{n}", "match": [{"prefix": f"/part/{n}"}]} for n in range(1_000)]
    },
    nginx="".join(f"location /part/{n}/ {{ proxy_pass https://next; }}\n" for n in range(1_000)),
)
LIVE = App("live", AIOHTTP_PORT, nginx="", haproxy="")
# Two HAProxy 2.6 in a row fail some of the large calls.
GRPC = App("grpc", GRPC_PORT, nginx="")
SDK = App("sdk", SDK_PORT)
_MODEL_SERVERS = {MODEL: App("gpu"), STREAMING_MODEL: App("streaming-gpu", AIOHTTP_PORT)}
MODELS = App(
    "models",
    origin=None,
    record={
        "callers": ["keys"],
        "protocol": "llm",
        "budget": {"caller": 10**9},
        "catalog": {
            "models": {
                model: [{"id": "a", "app": app.name}] for model, app in _MODEL_SERVERS.items()
            }
        },
    },
)
APPS = (
    *(PLAIN, KEYS, BUDGET, JWT, BASIC_AUTH, SIGN_IN, IP_FILTER, FORWARD_AUTH, RATE_LIMIT, HEADERS),
    *(REWRITE, PYTHON, GZIP, BROTLI, ZSTD, ROUTES, LIVE, GRPC, SDK, MODELS),
    *_MODEL_SERVERS.values(),
)
API = App("api", origin=None)
"""The gateway's own hostname, which is not registered as an app."""
