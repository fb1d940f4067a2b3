"""The words for changes that write no declared record."""

from dataclasses import replace

import pytest

from smartgw.control.health.changes import ReportedChange
from smartgw.features.apps.records import app_key, register
from smartgw.features.changes.summaries import describe_effect, summarize
from smartgw.routing.access_config import OPEN_ACCESS


def summary(action, subject, values, *apps):
    change = ReportedChange(
        gateway="gw-1",
        cluster="east",
        time=1.0,
        request_id="r1",
        author="anna",
        action=action,
        subject=subject,
        after=values,
        apps=apps,
    )
    return summarize(change, {})


@pytest.mark.parametrize(
    ("action", "subject", "values", "expected"),
    [
        ("host.revoke", "join-27 shop", {"host_id": "laptop"}, "Revoked host laptop of app shop"),
        ("drain.undo", "laptop", {"host": "laptop"}, "Undrained host laptop"),
        ("drain", "gw-2", {"phase": "unready"}, "Drained gateway gw-2"),
        ("key.create", "k1", {"name": "ci"}, "Created API key ci (k1) for app shop"),
        ("app.move", "shop", {"owner": "west"}, "Moved app shop to cluster west"),
        ("secret.replace", "{token}", {}, "Updated secret {token}"),
    ],
)
def test_an_action_is_described(action, subject, values, expected):
    assert summary(action, subject, values, "shop") == expected


def test_a_credential_names_all_of_its_apps():
    assert (
        summary("key.create", "k1", {}, "blog", "shop") == "Created API key k1 for apps blog, shop"
    )


@pytest.mark.parametrize(
    ("verbs", "ending"),
    [
        (["create"] * 4, "; create 1 more record"),
        (["delete"] * 5, "; delete 2 more records"),
        (["delete"] * 4 + ["create"], "; change 2 more records"),
    ],
)
def test_the_records_that_are_left_out_keep_their_verb(verbs, ending):
    apps = [register(app_id=f"app-{number}") for number in range(len(verbs))]
    records = {
        app_key(app.app_id): (None, app) if verb == "create" else (app, None)
        for verb, app in zip(verbs, apps, strict=True)
    }
    assert describe_effect(records, None).endswith(ending)


def test_the_first_access_setting_does_not_count_as_a_change_of_the_others():
    app = register(app_id="shop")
    edited = replace(app, access=replace(OPEN_ACCESS, max_body=100))
    effect = describe_effect({app_key("shop"): (app, edited)}, None)
    assert effect == "Change the max_body of app shop to 100"
