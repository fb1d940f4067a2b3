"""Finds the credentials that a restore makes valid again."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

from smartgw.features.changes.backup.archive import Records
from smartgw.features.credentials.tokens.records import ApiToken
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.state.kinds import Record, UnreadableRecord, decode, is_restored, kind_at
from smartgw_hosts.protocol.enrollment import Enrollment

_MODELS: Final = (ApiKey, ApiToken, Enrollment, EnrollmentToken)


@dataclass(frozen=True, slots=True, order=True)
class Revived:
    """A credential, such as the `API token` with the ID `ci`."""

    kind: str
    id: str


def revived_credentials(restored: Records, current: Records, now: float) -> list[Revived]:
    """Return the credentials that accept a secret in `restored` that they reject in `current`.

    Comparing secrets also finds those that were rotated, or replaced under the same name.
    """
    changed = {
        key: entry
        for key, entry in restored.items()
        if key not in current or current[key].value != entry.value
    }
    regained = set(_all_secrets(changed, now))
    if regained:  # another record may accept the same secret
        regained.difference_update(_all_secrets(current, now))
    return sorted({credential for credential, _ in regained})


def describe_revived(credentials: Sequence[Revived]) -> Iterator[str]:
    """Yield the lines that show the credentials to the operator."""
    if credentials:
        yield "The restore brings back these credentials. Revoke any that should not work:"
        yield from (f"  {credential.kind} {credential.id}" for credential in credentials)


def _all_secrets(records: Records, now: float) -> Iterator[tuple[Revived, str]]:
    for key, entry in records.items():
        if is_restored(key) and kind_at(key).model in _MODELS:
            with suppress(UnreadableRecord):  # gateways accept nothing from such a record
                yield from _secrets(decode(key, entry.value or b""), now)


def _secrets(record: Record, now: float) -> Iterator[tuple[Revived, str]]:
    """Yield each digest or public key that a record accepts at the Unix time `now`."""
    match record:
        case ApiToken() if now < record.ends:
            yield Revived("API token", record.full_name), record.digest
            if record.previous_digest is not None and now < record.previous_expires:
                yield Revived("API token", record.full_name), record.previous_digest
        case ApiKey(revoked=None) if record.expires is None or now < record.expires:
            yield Revived("API key", record.key_id), record.digest
            if record.before is not None and now < record.before[1]:
                yield Revived("API key", record.key_id), record.before[0]
        case Enrollment() if record.expires is None or now < record.expires:
            yield Revived("host", f"{record.cluster}/{record.host_id}"), record.key.text
        case EnrollmentToken():
            if not record.is_exhausted(now):
                yield Revived("join token", record.token_id), record.digest
            # A suspended token counts, because a rollback would bring back its hosts.
            for enrollment in replace(record, suspended_for=None).enrollments:
                yield from _secrets(enrollment, now)
