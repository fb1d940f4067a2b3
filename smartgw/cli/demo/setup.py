"""Sets up the demo's installation with the code behind `init`, `join` and `invite`."""

import argparse
import io
import time
from collections.abc import Mapping
from contextlib import redirect_stderr
from importlib import resources
from pathlib import Path
from typing import Final

from smartgw.cli.demo.layout import APPS, BASE_DOMAIN, CHAT, WIKI, DemoHost, DemoMachine
from smartgw.cli.demo.model import MIRROR, MODEL
from smartgw.cli.main import make_parser
from smartgw.client.client import ApiClient, send_api_request
from smartgw.features.gateways.invitation import Invitation
from smartgw.features.hosts.tokens import JOIN_TOKENS_PATH
from smartgw.machine.cli.join import join_installation
from smartgw.machine.init.run import set_up
from smartgw.machine.supervisor.config import Tables
from smartgw.proxy.auth.jwt import AUDIENCE, ISSUER, Role, key_set, mint
from smartgw_hosts import keyfile
from smartgw_hosts.files import write_atomic

_CATALOG: Final = "models"
_RECORDS: Final[Mapping[str, Mapping[str, object]]] = {
    "dns/app-wildcards": {"addresses": ["127.0.0.1"]},
    "dns/zones/example.test": {"nameservers": ["ns1.example.test."]},
    # The origins are those of common development servers.
    **{
        f"apps/{app_id}": {"origins": ["http://localhost:3000", "http://localhost:5173"]}
        for app_id in (*APPS, WIKI)
    },
    "apps/blog/rules": {
        "routes": [
            {"name": "shop", "match": [{"prefix": "/shop"}], "to": "shop", "strip_path": True},
            {"name": "blog"},
        ],
        "upstreams": {"shop": {"app": "shop"}},
    },
    f"apps/{CHAT}": {"protocol": "llm", "callers": ["keys"], "exposure": "public"},
    f"apps/{_CATALOG}": {
        "callers": ["anyone"],
        "catalog": {"models": {name: [{"id": name, "app": CHAT}] for name in (MODEL, MIRROR)}},
    },
}
"""The sample configuration, by API path."""
_KEY_PREFIX: Final = "X-Api-Key: "
_TOKEN_SECONDS: Final = 30 * 86_400.0


def init_machine(machine: DemoMachine, folder: Path) -> None:
    """Do what `smartgw init` does, without starting the machine."""
    (folder / "plugins").mkdir(exist_ok=True)
    (folder / "issuer.seed").unlink(missing_ok=True)
    identity = keyfile.generate(folder / "issuer.seed")
    issuer = {
        "issuer": ISSUER,
        "audience": AUDIENCE,
        "jwks": key_set([identity.public_key]),
        "roles": ["service", "session"],
    }
    shared: Tables = {
        "auth": {"issuer": [issuer]},
        # Browsers do not trust the built-in CA, so the first page must load over plain HTTP.
        "certs": {"redirect": False},
        # Node cannot resolve names under .localhost, and its clients cannot set the Host header.
        "proxy": {"default_catalog": _CATALOG},
    }
    args = _parse(machine, "init", f"--domain={BASE_DOMAIN}", "--acme-directory=local")
    # Warnings about the clock and about limits do not matter on loopback.
    with redirect_stderr(io.StringIO()):
        set_up(args, machine.directory, None, overrides=_settings(folder) | shared)


def join_machine(machine: DemoMachine, first: DemoMachine, folder: Path) -> None:
    """Do what `smartgw invite gateway` and `smartgw join` do, without starting the machine."""
    token = first.api.post(JOIN_TOKENS_PATH, {"role": "gateway", "ttl_seconds": 600})["join"]
    with redirect_stderr(io.StringIO()):
        join_installation(
            _parse(machine, "join", "--rebalance"),
            machine.directory,
            Invitation.find(token),
            overrides=_settings(folder),
        )


def _parse(machine: DemoMachine, command: str, *options: str) -> argparse.Namespace:
    return make_parser().parse_args(
        [
            command,
            *options,
            "--foreground",
            "--workers=1",  # the demo's machines share one computer
            "--address=127.0.0.1",
            f"--id={machine.id}",
            f"--cluster={machine.cluster}",
            *(f"--port={name}={port}" for name, port in machine.ports.items()),
        ]
    )


def _settings(folder: Path) -> Tables:
    return {"plugins": {"dir": folder / "plugins"}}


def add_samples(api: ApiClient, folder: Path) -> None:
    """Create the apps, a custom domain and an API key. A failed call can be repeated."""
    for path, body in _RECORDS.items():
        # Unlike `api.put`, this prints no warnings. The samples are public on purpose.
        api.result(send_api_request(api.gateway, "PUT", f"/api/v3/{path}", body))
    claim = "/api/v3/apps/shop/domains/shop.example.test"
    record = next(item for item in api.put(claim, {})["records"] if item["proof"] == "cname")
    rrset = f"/api/v3/dns/zones/example.test/rrsets/{record['name']}./CNAME"
    api.put(rrset, {"ttl": 60, "rdata": [f"{record['value']}."]})
    api.post(f"{claim}/check")
    key = api.post("/api/v3/keys", {"apps": [CHAT], "labels": {"of": "demo"}})["key"]
    write_atomic(folder / "chat.header", f"{_KEY_PREFIX}{key}\n")
    rules = resources.files("smartgw.cli.demo") / "canary.toml"
    write_atomic(folder / rules.name, rules.read_text())


def save_root_certificate(api: ApiClient, folder: Path) -> bool:
    """Write the root of the built-in CA to ca.pem, and return whether it exists yet."""
    roots = api.get("/api/v3/certificates")["roots"]
    write_atomic(folder / "ca.pem", "".join(roots.values()))
    return bool(roots)


def invite_host(api: ApiClient, host: DemoHost, token_file: Path) -> None:
    """Save a join token like that of `smartgw invite host`, but without pinning the apps."""
    created = api.post(JOIN_TOKENS_PATH, {"apps": host.apps, "cluster": host.cluster})
    write_atomic(token_file, created["join"])


def sample_tokens(folder: Path) -> dict[str, str]:
    """Return a JWT for each role from the demo's stand-in identity provider, and the API key."""
    identity = keyfile.load(folder / "issuer.seed")
    tokens = {
        role.value: mint(identity, role, f"demo-{role.value}", now=time.time(), ttl=_TOKEN_SECONDS)
        for role in Role
    }
    return tokens | {"key": (folder / "chat.header").read_text().removeprefix(_KEY_PREFIX).strip()}
