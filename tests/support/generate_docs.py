"""Generates parts of docs/. Run `python -m tests.support.generate_docs` to update them.

This covers the wire format examples, the reference and the app settings. Each generated section
is between `<!-- made: NAME -->` and `<!-- end -->`, and tests/e2e/project/test_docs.py fails when a
section is out of date. Everything else is written by hand.
"""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

from smartgw.features.apps.api.rules import AppRules
from smartgw_hosts.protocol.challenge import (
    CONTEXT,
    Challenge,
    ChallengeResponder,
    request,
    signed_bytes,
    verify_response,
)
from smartgw_hosts.protocol.enrollment import enrollment_command
from smartgw_hosts.protocol.identity import Identity, encode64
from smartgw_hosts.protocol.messages import Description, Message, MessageKind, decode, encode
from tests.support import chart_schema, dashboard_help
from tests.support.budget_gateway import CHAT, model
from tests.support.framework_apps import APPS, FOLDER
from tests.support.gateway import BASE_DOMAIN, Cluster, Config, Gateway, seed_file, wait_until
from tests.support.paths import REPO
from tests.support.reference import api, cli, diagnostics, rules, rules_schema
from tests.support.reference import settings as gateway_settings
from tests.support.servers import Nats
from tests.support.upstreams import per_request

DOCS = REPO / "docs"
LANGUAGES = {".py": "python", ".js": "js", ".conf": "nginx"}
SEED = bytes(range(32))
IDENTITY = Identity.from_seed(SEED)
ADDRESS = "http://10.0.0.5:9000"
TIME_MS = 1_800_000_000_000


@dataclass(frozen=True, slots=True)
class ScrapedMetric:
    """A metric as it appears in a scrape."""

    name: str
    kind: str
    help: str
    labels: frozenset[str]


# ---- wire format ----


def key() -> str:
    """Render the key file and enrollment command that the examples use."""
    command = enrollment_command("shop-1", IDENTITY.public_key, "eu-1", ["shop", "shop-*"])
    return "\n".join(
        [
            _block(f"smartgw-seed:{encode64(SEED)}"),
            "",
            f"The corresponding public key is `{IDENTITY.public_key.text}`.",
            f"Its key ID, `{IDENTITY.public_key.key_id}`, is the first 16 hex digits of the raw "
            "public key's SHA-256 hash.",
            "This command enrolls the host:",
            "",
            _block(command, "sh"),
        ]
    )


def announcement() -> str:
    """Render an announcement with its subject, payload and signed bytes."""
    description = Description(
        ADDRESS, ("shop",), IDENTITY.public_key, weight=100, region="fra", version="1.4.2"
    )
    message = Message(MessageKind.ANNOUNCE, "shop-1", TIME_MS - 5000, 1, TIME_MS, description)
    subject, payload = encode(message, "eu-1", IDENTITY)
    signed = decode(subject, payload, cluster="eu-1")
    assert signed.check(IDENTITY.public_key) == message
    return "\n".join(
        [
            f"This {len(payload)}-byte payload is published on `{subject}`.",
            "The first line contains the signature, and the second contains the message:",
            "",
            _block(payload.decode()),
            "",
            "The signature covers the context `smartgw/bus/announce/v1`, a NUL byte, the subject,",
            "a newline and the payload's second line, exactly as sent. In hex, the signed data is:",
            "",
            _block(_abbreviate(b"smartgw/bus/announce/v1\0" + signed.signed)),
            "",
            "The resulting signature is:",
            "",
            _block(_hex(signed.signature)),
        ]
    )


def challenge() -> str:
    """Render a challenge and its response."""
    sample_challenge = Challenge(
        bytes(range(100, 132)), "gw-1", "eu-1", "shop-1", ADDRESS, IDENTITY.public_key, TIME_MS
    )
    responder = ChallengeResponder(IDENTITY, "shop-1", "eu-1", lambda: [ADDRESS])
    sent = request(sample_challenge)
    head, _, body = sent.partition(b"\r\n\r\n")
    status, answer = responder.answer(
        b"POST", b"/.well-known/smartgw/challenge", [], body, 0.0, TIME_MS
    )
    assert verify_response(sample_challenge, status, answer).ok
    lines = [*head.decode().split("\r\n"), "", json.dumps(json.loads(body), indent=2)]
    return "\n".join(
        [
            _block("\n".join(lines), "http"),
            "",
            "The JSON is formatted here for readability, but is sent as a single line.",
            f"The host signs the context `{CONTEXT.decode()}`, a NUL byte, and the fields in the "
            "order shown.",
            "Each field is prefixed with its length as a 4-byte big-endian integer.",
            "`nonce` and `key` are decoded to raw bytes, and `issued` is an 8-byte big-endian "
            "integer.",
            "In hex, the signed data is:",
            "",
            _block(_hex(CONTEXT + b"\0" + signed_bytes(sample_challenge))),
            "",
            f"The host responds with status {status} and its signature:",
            "",
            _block(answer.decode(), "json"),
        ]
    )


# ---- metrics ----


@cache
def exposition() -> tuple[ScrapedMetric, ...]:
    """Return every metric in scrape order.

    The scraped gateway has two workers, uses shared state, serves DNS zones and orders
    certificates.
    """
    nats = Nats(jetstream=True).start()
    cluster = Cluster(nats=nats)
    settings: Config = {
        "processes": {"workers": 2},
        "certs": {"redirect": False},
        "dns": {"listen": ["127.0.0.1:0"], "resolvers": ["127.0.0.1:53"]},
        "listen": {"https": ["127.0.0.1:0"]},
        "acme": {"directories": ["local"]},
        "encryption": {"key_file": str(seed_file(nats.folder / "vault.seed", "vault"))},
    }
    try:
        gateway = cluster.gateway(settings)
        # One metric needs a certificate, and the first is ordered shortly after startup.
        wait_until(lambda: b"_certificate_expiry_seconds " in gateway.internal("/metrics")[1])
        text = gateway.internal("/metrics")[1].decode()
        gateway.internal("/metrics/apps")
        # App metrics are collected only after the first scrape. A request to an app
        # without a host produces an error sample.
        gateway.internal("/api/v3/apps/idle", "PUT", {})
        wait_until(lambda: gateway.request(f"idle.{BASE_DOMAIN}").status == 503)
        wait_until(lambda: b'reason="' in gateway.internal("/metrics/apps")[1])
        _call_a_model(cluster, gateway)
        _call_a_route(cluster, gateway)
        text += gateway.internal("/metrics/apps")[1].decode()
    finally:
        cluster.stop()
        nats.stop()
    found = []
    for name, help_text in re.findall(r"^# HELP (\S+) (.*)$", text, re.MULTILINE):
        kind = re.search(rf"^# TYPE {name} (\w+)$", text, re.MULTILINE)
        assert kind is not None
        samples = re.findall(rf"^{name}(?:_bucket)?{{(.*)}} ", text, re.MULTILINE)
        labels = frozenset(re.findall(r'(\w+)="', ",".join(samples))) - {"le"}
        found.append(ScrapedMetric(name, kind[1], help_text, labels))
    return tuple(found)


def _call_a_model(cluster: Cluster, gateway: Gateway) -> None:
    """Make a successful and a failed model call, so that the model metrics have all labels."""
    host = cluster.host(per_request(model))
    record = {"protocol": "llm", "plain_http": True}
    status, body = gateway.internal(f"/api/v3/apps/{host.app}?wait=30", "PUT", record)
    assert status in (200, 201), body
    call = {"model": "m", "messages": [{"role": "user", "content": "hi"}], "stream": True}
    answer = gateway.request(host.hostname, CHAT, "POST", body=json.dumps(call).encode())
    assert answer.status == 200, answer.body
    gateway.request(host.hostname, "/v1/rerank", "POST", body=b"{}")
    for sample in (b"gen_ai_server_time_per_output_token_seconds_count", b"error_type="):
        wait_until(partial(_has_app_metric, gateway, sample))


def _call_a_route(cluster: Cluster, gateway: Gateway) -> None:
    """Send a request through a route, so that the upstream metric has its labels."""
    host = cluster.host()
    rules = {"routes": [{"name": "all"}]}
    for path, record in ((host.app, {"plain_http": True}), (f"{host.app}/rules", rules)):
        status, body = gateway.internal(f"/api/v3/apps/{path}?wait=30", "PUT", record)
        assert status in (200, 201), body
    gateway.request(host.hostname)
    wait_until(partial(_has_app_metric, gateway, b"smartgw_upstream_requests_total{"))


def _has_app_metric(gateway: Gateway, text: bytes) -> bool:
    return text in gateway.internal("/metrics/apps")[1]


def metrics(*, per_app: bool) -> str:
    """Render the table for `/metrics/apps` or for `/metrics`."""
    rows = ["| Metric | Type | Labels | Description |", "|---|---|---|---|"]
    for metric in sorted(exposition(), key=lambda metric: metric.name):
        if ("app" in metric.labels) != per_app:
            continue
        labels = ", ".join(f"`{label}`" for label in sorted(metric.labels))
        rows.append(f"| `{metric.name}` | {metric.kind} | {labels} | {metric.help} |")
    return "\n".join(rows)


# ---- files ----


def tracked_files(root: Path, suffix: str) -> list[Path]:
    """Return the tracked files under `root`, or all files if git is unavailable."""
    listed = ""
    if shutil.which("git"):
        argv = ["git", "ls-files", str(root)]
        listed = subprocess.run(argv, cwd=REPO, capture_output=True, text=True).stdout
    found = [REPO / line for line in listed.splitlines()] or list(root.rglob("*"))
    return sorted(path for path in found if path.suffix == suffix and path.exists())


# ---- apps ----


def app(name: str, file: str) -> Callable[[], str]:
    """Return a function that renders an app's settings and start command from tested files."""

    def make() -> str:
        code_block = _block(settings(file), LANGUAGES[Path(file).suffix])
        return f"{code_block}\n\n{_block(APPS[name].command, 'sh')}" if name else code_block

    return make


def settings(file: str) -> str:
    """Extract the reusable part of an app's example file."""
    return re.split(r"\n *(?:#|//) ---- ", (FOLDER / file).read_text())[0].strip()


# ---- pages ----

PARTS: dict[str, dict[str, Callable[[], str]]] = {
    "internals/host-protocol.md": {
        "key": key,
        "announcement": announcement,
        "challenge": challenge,
    },
    "reference/api.md": {
        "path-parameters": api.path_parameters,
        "common-responses": api.common_responses,
        "operations": api.operations,
        "schemas": api.schemas,
    },
    "reference/cli.md": {"common-options": cli.common_options, "commands": cli.commands},
    "reference/rules.md": {"rules": rules.render},
    "reference/settings.md": {"settings": gateway_settings.render},
    "reference/metrics.md": {
        "metrics": partial(metrics, per_app=False),
        "app-metrics": partial(metrics, per_app=True),
    },
    "reference/errors.md": {"errors": diagnostics.errors},
    "reference/problems.md": {"problems": diagnostics.problems},
    "features/frameworks.md": {
        "flask": app("flask", "flask_app.py"),
        "django-settings": app("", "django_settings.py"),
        "django": app("django", "django_app.py"),
        "express": app("express", "express_app.js"),
        "nginx": app("", "nginx.conf"),
    },
}


def regenerate_page(page: str, text: str) -> str:
    """Regenerate the sections of a page. Raises ValueError if a marker is missing."""
    for name, make in PARTS[page].items():
        section_pattern = re.compile(rf"(<!-- made: {name} -->\n).*?(<!-- end -->)", re.DOTALL)
        if not section_pattern.search(text):
            raise ValueError(f"{page}: no marker for section {name}")
        generated = f"{make()}\n"
        text = section_pattern.sub(
            lambda found, generated=generated: found[1] + generated + found[2],  # type: ignore[misc]
            text,
        )
    return text


def main() -> int:
    """Regenerate all pages, the schemas of the chart and of rules, and the dashboard's help."""
    chart_schema.SCHEMA.write_text(chart_schema.schema())
    chart_schema.SHARED_SETTINGS.write_text(chart_schema.shared_settings())
    AppRules.schema_file.write_text(rules_schema.render())
    for page in PARTS:
        path = DOCS / page
        path.write_text(regenerate_page(page, path.read_text()))
    dashboard_help.HELP_FILE.write_text(dashboard_help.render())
    return 0


def _block(text: str, language: str = "text") -> str:
    return f"```{language}\n{text}\n```"


def _hex(data: bytes) -> str:
    text = data.hex()
    return "\n".join(
        text[section_pattern : section_pattern + 64] for section_pattern in range(0, len(text), 64)
    )


def _abbreviate(data: bytes) -> str:
    lines = _hex(data).split("\n")
    return "\n".join([*lines[:3], f"... ({len(data)} bytes in all)", lines[-1]])


if __name__ == "__main__":
    sys.exit(main())
