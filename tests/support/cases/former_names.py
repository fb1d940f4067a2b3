"""Translates the old API names in case files to the current names."""

import json
from collections.abc import Mapping
from typing import Any

from smartgw.features.apps.rules_upgrade import RENAMED_PLUGINS, upgrade_rules

_POINTER_SEGMENTS = {
    **RENAMED_PLUGINS,
    "most": "max_bytes",
    "fields": "copy_headers",
    "hosts": "hostnames",
}
_FIELDS = {
    "may": "permissions",
    "max_failure_share": "max_failure_percent",
    "answer_within": "ack_timeout",
}


def translate_rules(rules: Mapping[str, Any]) -> dict[str, Any]:
    """Return a rules document with the current names."""
    return dict(json.loads(upgrade_rules(json.dumps(rules).encode())))


def translate_write(case: Mapping[str, Any]) -> dict[str, Any]:
    """Return a case of `writes.jsonl` with the current names in its rules and its JSON pointer."""
    pointer = case["at"]
    if pointer and ("/match/" in pointer or "/plugins/" in pointer):
        pointer = "/".join(_POINTER_SEGMENTS.get(part, part) for part in pointer.split("/"))
    return {**case, "rules": translate_rules(case["rules"]), "at": pointer}


def translate_fields(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return token claims or a rollout strategy with the current names."""
    return {_FIELDS.get(name, name): value for name, value in fields.items()}


def translate_handshake(case: Mapping[str, Any]) -> dict[str, Any]:
    """Return a case of `openings.jsonl` with the current name of its rejection reason."""
    answer = dict(case["answer"])
    if answer.get("reason") == "expired_enrolment":
        answer["reason"] = "expired_enrollment"
    return {**case, "answer": answer}
