"""Which users and passwords of a staged change stay when it is dropped."""

import json

import pytest

from smartgw.features.apps.combined_rules import dump
from smartgw.features.apps.queries import get_rules
from smartgw.features.apps.records import App, RulesHead
from smartgw.features.rollouts.going_back import remains_of
from smartgw.state.config_state import ConfigState
from smartgw.state.kinds import key_of

ANNA, BO = "anna@example.com", "bo@example.org"


def remaining(old, staged):
    before, after = (RulesHead("wiki", dump(each)) for each in (old, staged))
    state, _ = ConfigState().with_change({key_of(each): each for each in (App("wiki"), before)})
    change = remains_of(state, {key_of(after): after}, since=2**62).change
    return json.loads(get_rules(state.with_change(change)[0], "wiki"))


def routes(**users_by_route):
    def route(name, users):
        secrets = {user: f"secret:{secret}" for user, secret in users.items()}
        plugins = [{"basic_auth": {"users": secrets}}] if users else []
        return {"name": name, "match": [{"prefix": f"/{name}"}], "plugins": plugins}

    return {"routes": [route(*each) for each in users_by_route.items()]}


def sign_in(**settings):
    return {"plugins": [{"sign_in": settings}]}


def test_a_changed_password_stays_where_the_rollout_joined_two_routes():
    old, new = {"anna": "old"}, {"anna": "new"}
    assert remaining(routes(a=old, b=old), routes(b=new)) == routes(a=new, b=new)


def test_splitting_a_route_changes_no_password():
    old = routes(a={"anna": "old", "bo": "old"})
    assert remaining(old, routes(b={"anna": "old"}, c={"anna": "new", "bo": "old"})) == old


def test_the_users_of_another_route_revoke_nobody():
    old = routes(a={"anna": "old", "bo": "old"}, b={"anna": "other"})
    assert remaining(old, routes(a={}, b={"anna": "other"})) == old


@pytest.mark.parametrize(
    ("staged", "emails"),
    [
        ({"emails": [ANNA, "cy@example.com"]}, [ANNA]),
        ({"emails": ["cy@example.com"]}, ["cy@example.com"]),
        ({"domains": ["example.com"]}, [ANNA]),
        ({"emails": [ANNA.upper()], "domains": ["example.org"]}, [ANNA, BO]),
        ({"emails": [ANNA], "groups": ["staff"]}, [ANNA, BO]),
        ({"domains": ["example.net"]}, [ANNA, BO]),
        ({"users": {"anna": "secret:anna"}}, [ANNA, BO]),
    ],
)
def test_an_address_stays_removed_unless_it_may_get_in_another_way(staged, emails):
    assert remaining(sign_in(emails=[ANNA, BO]), sign_in(**staged)) == sign_in(emails=emails)


def test_the_last_address_beside_a_group_stays_removed():
    old, staged = sign_in(emails=[BO], groups=["staff"]), sign_in(groups=["staff"])
    assert remaining(old, staged) == staged
