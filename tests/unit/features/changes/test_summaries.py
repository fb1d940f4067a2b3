"""The words for changes that write no declared record."""

import pytest

from smartgw.control.health.changes import ReportedChange
from smartgw.features.changes.summaries import summarize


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
    change = ReportedChange(
        gateway="gw-1",
        cluster="east",
        time=1.0,
        request_id="r1",
        author="anna",
        action=action,
        subject=subject,
        after=values,
        apps=("shop",),
    )
    assert summarize(change, {}) == expected


def test_a_credential_names_all_of_its_apps():
    change = ReportedChange(
        gateway="gw-1",
        cluster="east",
        time=1.0,
        request_id="r1",
        author="anna",
        action="key.create",
        subject="k1",
        after={},
        apps=("blog", "shop"),
    )
    assert summarize(change, {}) == "Created API key k1 for apps blog, shop"
