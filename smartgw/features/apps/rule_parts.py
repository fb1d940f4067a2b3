"""Splits a rules document into the records that store it."""

from hashlib import sha256

from smartgw.features.apps.records import RulesHead, RulesPart, rules_key, rules_part_key
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.kinds import key_of
from smartgw.state.parts import ID_BYTES, part_name, split_content


def rules_records(desired: ConfigState, app_id: str, document: bytes | None) -> StateChange:
    """Return the records that replace an app's rules, with the head record last."""
    head = desired.record(rules_key(app_id))
    old_parts = head.parts if isinstance(head, RulesHead) else ()
    deletions = dict.fromkeys(rules_part_key(app_id, name) for name in old_parts)
    if document is None:
        return {**deletions, rules_key(app_id): None}
    content, *pieces = split_content(document)
    # Part names are deterministic, so a rollback restores the previous version hash.
    parts = [
        RulesPart(app_id, part_name(sha256(b"%d %b" % (n, document)).digest()[:ID_BYTES]), piece)
        for n, piece in enumerate(pieces)
    ]
    head = RulesHead(app_id, content, tuple(part.name for part in parts))
    return {**deletions, **{key_of(part): part for part in parts}, key_of(head): head}
