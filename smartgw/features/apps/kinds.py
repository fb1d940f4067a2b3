"""Declares the record kinds of apps and their rules."""

from typing import Final

from smartgw.features.apps.records import APPS, WITH_TERMS, App, app_key, app_members, read_app
from smartgw.features.apps.rule_records import (
    PLATFORM,
    RULE_PARTS,
    RULES,
    RulesHead,
    RulesPart,
    ruled_app,
    rules_key,
    rules_members,
    rules_of,
    rules_part_key,
    rules_part_of,
)
from smartgw.state.kinds import Kind
from smartgw_hosts.protocol.ids import check_app_id


def _describe_rules(name: str) -> str:
    app_id = ruled_app(f"{RULES}.{name}")
    if app_id is None:
        raise ValueError("not the key of any rules")
    return "the platform's plugins" if app_id == PLATFORM else f"rules of app {app_id}"


KINDS: Final = (
    Kind(
        prefix=APPS,
        model=App,
        key=lambda app: app_key(app.app_id),
        read=read_app,
        write=app_members,
        version=WITH_TERMS,
        version_of=lambda app: 1 if app.terms is None else WITH_TERMS,
        describe=lambda name: f"app {check_app_id(bytes.fromhex(name).decode())}",
    ),
    Kind(
        prefix=RULES,
        model=RulesHead,
        key=lambda head: rules_key(head.app_id),
        read=rules_of,
        write=rules_members,
        describe=_describe_rules,
    ),
    Kind(
        prefix=RULE_PARTS,
        model=RulesPart,
        key=lambda part: rules_part_key(part.app_id, part.name),
        read=rules_part_of,
        write=rules_members,
    ),
)
