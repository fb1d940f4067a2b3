"""Reports the stored rules and policies that a write could no longer add."""

import asyncio
from collections.abc import Iterable
from itertools import islice
from typing import Final

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.features.apps.queries import get_rules
from smartgw.features.apps.records import PLATFORM, POLICIES, RULES, Policy, app_of_rules_key
from smartgw.routing.rules.mistakes import stored_mistakes
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.telemetry.problem import (
    MAX_PROBLEMS,
    Finding,
    ProblemType,
    Severity,
    Subject,
    SubjectKind,
    TenantText,
)
from smartgw_hosts.shell import shell

RULE_MISSPELLED: Final = ProblemType(
    id="rule_misspelled",
    severity=Severity.WARNING,
    message="In {owner}, {pointer} {mistake}{more}.",
    effect="The rule misses requests that it seems to cover, and so do its guards.",
    next="Correct the rule and store it again. To see it: {command}",
    tenant_text=TenantText(),
)
_READS_PER_CHECK: Final = 1_000
"""After a start, reading all documents at once would compete with the event loop for seconds."""


def stored_document(state: ConfigState, key: str) -> bytes | None:
    """Return the rules or the policy under a key as JSON, or None if there are none."""
    if (policy := state.get(key, Policy)) is not None:
        return policy.content
    app_id = app_of_rules_key(key)
    return None if app_id is None else get_rules(state, app_id)


def finding_for(state: ConfigState, key: str) -> Finding | None:
    """Return the first mistake of the rules or the policy under a key, or None."""
    if not (mistakes := stored_mistakes(stored_document(state, key))):
        return None
    subject = None
    if (policy := state.get(key, Policy)) is not None:
        owner = f'policy "{policy.name}"'
        command = shell(t"smartgw policies show {policy.name}")
        if policy.tenant != DEFAULT_TENANT:
            command += f" --tenant {policy.tenant}"
    elif (app_id := app_of_rules_key(key)) and app_id != PLATFORM:
        owner = f'the rules of app "{app_id}"'
        command = shell(t"smartgw apps rules show {app_id}")
        subject = Subject(SubjectKind.APP, app_id)
    else:
        owner = "the global plugins"
        command = "GET /api/v3/plugins"
    facts = {
        "owner": owner,
        "pointer": mistakes[0].pointer,
        "mistake": mistakes[0].message,
        "more": f" (and {len(mistakes) - 1:,} more)" if len(mistakes) > 1 else "",
        "command": command,
    }
    return Finding(RULE_MISSPELLED, facts, subject)


class MistakeMonitor:
    """Keeps a finding for each document with a mistake, and reads only those that change."""

    def __init__(self) -> None:
        self._unread: set[str] = set()
        self._findings: dict[str, Finding] = {}

    def note(self, changed: StateDiff) -> None:
        """Remember which documents a change has written."""
        self._unread.update(changed.of(RULES), changed.of(POLICIES))

    async def check(self, state: ConfigState) -> list[Finding]:
        """Return the findings. Policies share one, because a problem has one for each subject."""
        if keys := list(islice(self._unread, _READS_PER_CHECK)):
            self._unread.difference_update(keys)
            for key, finding in await asyncio.to_thread(_read, state, keys):
                if finding is None:
                    self._findings.pop(key, None)
                else:
                    self._findings[key] = finding
        by_subject = {finding.subject: finding for _, finding in sorted(self._findings.items())}
        return list(islice(by_subject.values(), MAX_PROBLEMS))


def _read(state: ConfigState, keys: Iterable[str]) -> list[tuple[str, Finding | None]]:
    return [(key, finding_for(state, key)) for key in keys]
