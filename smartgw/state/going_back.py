"""Going back never reopens: combines earlier records with the newest state. Does no I/O.

A rejected change, a restore and a forced rollback all call `go_back`. Its result admits no request
that the newest state refuses by a guard, a revocation or a suspension. Each kind of record says in
`LinkedKind.keep_closed` what that means for it.
"""

from collections.abc import Iterator

from smartgw.state.config_state import ConfigState, GoingBack, Kept, StateChange, links_at
from smartgw.state.kinds import describe_key, kind_at


def go_back(
    newest: ConfigState, earlier: StateChange, *, now: float = 0.0, runs_new_code: bool = True
) -> tuple[StateChange, list[Kept]]:
    """Return the change that takes `newest` back to earlier records, and what it keeps closed.

    Args:
        earlier: The earlier version of each record, or None if it did not exist.
        now: See `GoingBack`, which also describes `runs_new_code`.
    """
    differing = newest.effective_change(earlier)
    if not differing:
        return earlier, []
    back = GoingBack(newest.with_change(differing)[0], newest, now, runs_new_code)
    kept: dict[str, Kept] = {}
    # An unreadable record says nothing about access, and going back is how it gets repaired.
    for key in sorted(differing.keys() - newest.unreadable):
        keep_closed = links_at(key).keep_closed or keep_credential
        for item in keep_closed(back, key):
            kept.setdefault(item.key, item)
    change = dict(earlier)
    for item in kept.values():
        change.update(item.change)
    return change, [item for item in kept.values() if item.message]


def keep_credential(back: GoingBack, key: str) -> Iterator[Kept]:
    """Keep a credential as it is now, because any edit may have revoked a secret or a permission.

    A credential that did not exist earlier is removed, which admits nobody.
    """
    describe = kind_at(key).credential
    old, new = back.older.record(key), back.newest.record(key)
    if describe is None or old is None:
        return
    credential = describe(old)
    if credential is None:
        return
    is_revoked = new is None or describe(new) is None
    outcome = "stays revoked" if is_revoked else "keeps its current secret and permissions"
    has_expired = credential.expires is not None and credential.expires <= back.now
    yield Kept(key, "" if has_expired else f"{describe_key(key)} {outcome}", {key: new})
