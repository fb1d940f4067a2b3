"""How controllers share an app."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.features.apps.api.apps import AppResource, AppWrite
from smartgw.features.apps.holders import disagreement_of
from smartgw.kubernetes.compiler import DesiredApp
from smartgw.kubernetes.ownership import (
    Action,
    StoredApp,
    app_body,
    decide,
    holder_name,
    stored_app,
)

NAMES = ("east", "north", "west")


def version(digest: str, tenant: str | None = None) -> DesiredApp:
    return DesiredApp("site.shop", {"tenant": tenant}, rules={}, digest=digest)


def step(wanted: DesiredApp | None, stored: StoredApp | None, holder: str) -> StoredApp | None:
    action = decide(wanted, stored, holder)
    if action is Action.NOTHING:
        return stored
    if action is Action.DELETE:
        return None
    return stored_app(app_body(action, wanted, stored, holder), etag="")


@pytest.mark.examples(100)
@given(st.lists(st.tuples(st.sampled_from(NAMES), st.sampled_from(["v1", "v2", None]))))
def test_controllers_settle_and_never_overwrite_a_holder(
    changes: list[tuple[str, str | None]],
) -> None:
    wanted: dict[str, DesiredApp | None] = dict.fromkeys(NAMES)
    stored: StoredApp | None = None
    for name, digest in changes:
        wanted[name] = None if digest is None else version(digest)
        for holder in (name, *NAMES, *NAMES):
            before = stored
            stored = step(wanted[holder], stored, holder)
            if before and stored and before.served != stored.served:
                assert set(stored.holders.values()) == {stored.served}
        assert all(decide(wanted[holder], stored, holder) is Action.NOTHING for holder in NAMES)
        digests = {app.digest for app in wanted.values() if app is not None}
        if stored is None:
            assert not digests
            continue
        if len(digests) == 1:
            assert {stored.served} == digests
        waiting = disagreement_of("site.shop", tuple(stored.fields["labels"].items()))
        assert (waiting is None) == (set(stored.holders.values()) == {stored.served})


def test_apps_of_operators_and_of_other_tenants_are_left_alone() -> None:
    ours = step(version("v1"), None, "east")
    assert ours is not None
    manual = replace(ours, served=None, holders={})
    assert decide(version("v1"), manual, "east") is decide(None, manual, "east") is Action.NOTHING
    # The labels claim the same content, as they would if a tenant had forged them.
    assert decide(version("v1", tenant="acme"), ours, "west") is Action.NOTHING


def test_any_name_fits_into_a_label_key() -> None:
    names = [holder_name(name) for name in ("eu-1", "eu_", "x" * 64, "x" * 63, "a b")]
    assert names[0] == "eu-1"
    assert len(set(names)) == len(names)
    assert all(holder_name(name) == name for name in names)


def test_only_writable_fields_are_written_back() -> None:
    resource = dict.fromkeys(AppResource.model_fields) | {"labels": {}}
    assert stored_app(resource, "1").fields.keys() <= AppWrite.model_fields.keys()
