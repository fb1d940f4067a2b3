"""Finds what a restore would hand to a later tenant with a deleted one's name. Does no I/O.

Records name their tenant, and cannot tell a new customer from one that was deleted by mistake and
created again. Only the operator can.
"""

from collections.abc import Iterable, Iterator, Set
from contextlib import suppress
from dataclasses import replace

from smartgw.control.tenants.records import tenant_key
from smartgw.features.apps.records import App
from smartgw.features.changes.backup.archive import Backup, Records
from smartgw.features.changes.backup.restore import state_of
from smartgw.features.tenants.former import is_name_in_use
from smartgw.state.config_state import Kept, KeyValueEntry
from smartgw.state.credentials import credential_of
from smartgw.state.effects import Effect
from smartgw.state.kinds import UnreadableRecord, decode, is_restored


def reused_names(
    deletions: Iterable[tuple[str, float]], backup: Backup, current: Records
) -> frozenset[str]:
    """Return the names in use whose tenants were deleted after a backup, given all deletions."""
    later = {name for name, at in deletions if at > backup.created}
    state = state_of(current if later else {})
    return frozenset(name for name in later if is_name_in_use(state, name))


def with_namesake_warning(kept: Kept, backup: Records, reused: Set[str]) -> Kept:
    """Say so if reopening a record would cross from a deleted tenant to its namesake."""
    if not (names := _owners([backup[kept.key]] if kept.key in backup else [], reused)):
        return kept
    warning = f"{_explain(min(names))}. If that is another customer, do not reopen it"
    return replace(kept, message=f"{kept.message}; {warning}")


def namesake_effects(writes: Iterable[KeyValueEntry], reused: Set[str]) -> Iterator[Effect]:
    """Yield an effect for each tenant that receives apps or credentials of its namesake."""
    for name in sorted(_owners(writes, reused)):
        message = (
            f"{_explain(name)}. The restored apps and credentials of the deleted tenant will "
            "belong to the current one, and those credentials can reach its data"
        )
        yield Effect(tenant_key(name), "exposed", message, needs_force=True)


def _explain(name: str) -> str:
    return f"tenant {name} was deleted after the backup, and its name is in use again"


def _owners(entries: Iterable[KeyValueEntry], among: Set[str]) -> set[str]:
    """Return the tenants of the apps and credentials in some entries."""
    owners: set[str] = set()
    for entry in entries if among else ():
        with suppress(UnreadableRecord):
            record = decode(entry.key, entry.value or b"") if is_restored(entry.key) else None
            if isinstance(record, App):
                owners.add(record.effective_tenant)
            elif credential := credential_of(record):
                owners.update(credential.tenants)
    return owners.intersection(among)
