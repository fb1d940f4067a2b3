"""Generates parts of the pages in docs/.

This covers the wire format examples, the reference and the app settings. Each generated section
is between `<!-- made: NAME -->` and `<!-- end -->`, and tests/e2e/project/test_docs.py fails when a
section is out of date. Everything else is written by hand.
"""

import json
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path

from infra.generate import api, cli, diagnostics, limits, rules
from infra.generate import settings as gateway_settings
from infra.generate.paths import REPO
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
from tests.support.apps.framework_apps import APPS, FOLDER
from tests.support.gateways.exposition import exposition

DOCS = REPO / "docs"
LANGUAGES = {".py": "python", ".js": "js", ".conf": "nginx"}
SEED = bytes(range(32))
IDENTITY = Identity.from_seed(SEED)
ADDRESS = "http://10.0.0.5:9000"
TIME_MS = 1_800_000_000_000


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
    cluster = Identity.from_seed(bytes(range(32, 64)))
    sent = request(sample_challenge, "", cluster, [cluster.public_key])
    head, _, body = sent.partition(b"\r\n\r\n")
    status, answer, _ = responder.answer(
        b"POST", b"/.well-known/smartgw/challenge", [], body, 0.0, TIME_MS
    )
    assert verify_response(sample_challenge, status, answer).ok
    lines = [*head.decode().split("\r\n"), "", json.dumps(json.loads(body), indent=2)]
    return "\n".join(
        [
            _block("\n".join(lines), "http"),
            "",
            "The JSON is formatted here for readability, but is sent as a single line.",
            f"The host signs the context `{CONTEXT.decode()}`, a NUL byte, and the fields up to "
            "`issued`, in order.",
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


def metrics(*, per_app: bool) -> str:
    """Render the table for `/metrics/apps` or for `/metrics`."""
    rows = ["| Metric | Type | Labels | Description |", "|---|---|---|---|"]
    for metric in sorted(exposition(), key=lambda metric: metric.name):
        if ("app" in metric.labels) != per_app:
            continue
        labels = ", ".join(f"`{label}`" for label in sorted(metric.labels))
        rows.append(f"| `{metric.name}` | {metric.kind} | {labels} | {metric.help} |")
    return "\n".join(rows)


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
    "reference/limits.md": {"limits": limits.render},
    "reference/rules.md": {"rules": rules.render},
    "reference/settings.md": {"settings": gateway_settings.render},
    "reference/metrics.md": {
        "metrics": partial(metrics, per_app=False),
        "app-metrics": partial(metrics, per_app=True),
    },
    "reference/errors.md": {
        "errors": diagnostics.errors,
        "status-reasons": diagnostics.statuses,
        "failures": diagnostics.failures,
    },
    "reference/problems.md": {"problems": diagnostics.problems},
    "apps/frameworks.md": {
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


def _block(text: str, language: str = "text") -> str:
    return f"```{language}\n{text}\n```"


def _hex(data: bytes) -> str:
    text = data.hex()
    return "\n".join(text[start : start + 64] for start in range(0, len(text), 64))


def _abbreviate(data: bytes) -> str:
    lines = _hex(data).split("\n")
    return "\n".join([*lines[:3], f"... ({len(data)} bytes in all)", lines[-1]])
