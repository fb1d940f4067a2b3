"""Tests how a machine's file and the shared settings are combined."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.client.errors import CommandError
from smartgw.control.settings import InvalidSettings, SettingsResolver, merge, restart_only_settings
from smartgw.features.changes.api.settings import check_settings
from smartgw.features.changes.cli.config import parse_value
from smartgw.features.remote.source import StateSubset
from smartgw.features.rollouts.settings import RolloutsConfig
from smartgw.settings.gateway import Settings
from smartgw.settings.model import settings_model
from smartgw.settings.scope import setting_scopes, value_type
from smartgw.state.config_state import ConfigState, Draft, parse_bundle_value
from smartgw.state.interface import BY_GATEWAY
from smartgw.state.kinds import encode
from smartgw.state.settings import SETTINGS_KEY, SharedSettings
from tests.support.problems.reported_errors import problem_lines


def settings(**changes: Any) -> Settings:
    return settings_model().model_validate(
        {
            "cluster": "eu-1",
            "gateway": "g1",
            "base_domains": ["a.test"],
            "host_networks": ["10.0.0.0/8"],
            "redis": {"servers": ["valkey://127.0.0.1:1"]},
            **changes,
        }
    )


@pytest.mark.parametrize(
    ("changes", "needs_restart"),
    [
        ({}, ()),
        (
            {
                "timeouts": {"request_headers": 3},
                "base_domains": ["b.test"],
                "log": {"level": "error"},
            },
            (),
        ),
        ({"cluster": "eu-2", "timeouts": {"request_headers": 3}}, ("cluster",)),
        ({"listen": {"internal": "127.0.0.1:1"}}, ("listen.internal",)),
        ({"log": {"access": "off", "level": "debug"}}, ("log.access",)),
        ({"processes": {"workers": 2, "drain_timeout": 3}}, ("processes.workers",)),
        (
            {"dns": {"listen": ["127.0.0.1:53"]}, "tunnels": {"server_names": ["a.test"]}},
            ("dns.listen",),
        ),
    ],
)
def test_reloadable_settings(changes: dict[str, Any], needs_restart: tuple[str, ...]) -> None:
    """SIGHUP applies settings that need no new sockets and lists the rest."""
    current, wanted = settings(), settings(**changes)
    merged, found = merge(current, wanted)
    assert found == needs_restart
    assert merged.timeouts == wanted.timeouts
    assert merged.base_domains == wanted.base_domains
    assert merged.log.level == wanted.log.level
    assert merged.processes.drain_timeout == wanted.processes.drain_timeout
    assert (merged.cluster, merged.listen, merged.log.access) == ("eu-1", current.listen, "stdout")
    assert merged.processes.workers == 1


def state_with(values: dict[str, Any]) -> ConfigState:
    return ConfigState().with_change({SETTINGS_KEY: SharedSettings.of(values)})[0]


def test_no_shared_setting_needs_a_restart() -> None:
    scopes = setting_scopes(settings_model())
    fixed = tuple(f"{'.'.join(key)}." for key in restart_only_settings(settings_model()))
    assert [key for key in scopes if scopes[key] and f"{key}.".startswith(fixed)] == []


def test_a_bad_stored_value_keeps_the_last_good_one_and_the_others_apply() -> None:
    resolver = SettingsResolver(settings())
    resolver.resolve(state_with({"timeouts.keepalive": 5}))
    values = {"timeouts.keepalive": -1, "timeouts.websocket_idle": 7, "dashboard.public": True}
    active = resolver.resolve(state_with(values | {"future.setting": 1}))
    assert (active.timeouts.keepalive, active.timeouts.websocket_idle) == (5, 7)
    assert not active.dashboard.public
    assert "future.setting" in problem_lines(resolver.findings())[0]
    resolver.resolve(state_with({}))
    assert list(resolver.findings()) == []


def test_unreadable_policy_fails_closed() -> None:
    draft = Draft(ConfigState())
    draft.set_entry(SETTINGS_KEY, parse_bundle_value(SETTINGS_KEY, b"{", 1, 0.0))
    invalid = state_with({"rollouts.require_rollout": ["zones"], "apps": "approved"})
    for state in (invalid, draft.build(1, "")[0]):
        active = SettingsResolver(settings()).resolve(state)
        assert active.section(RolloutsConfig).require_rollout == ("apps", "rules", "plugins")
        assert active.apps == "registered"


@given(
    st.dictionaries(
        st.sampled_from([*setting_scopes(settings_model()), "oidc", "apps.x", "auth.issuer.x", ""]),
        st.sampled_from([True, 0, 1, 1e300, "", "x", "secret:x", [], ["a.test"], [{}], {"x": 1}]),
        max_size=5,
    )
)
def test_any_stored_values_give_settings_that_workers_accept(values: dict[str, Any]) -> None:
    active = SettingsResolver(settings()).resolve(state_with(values))
    assert Settings.model_validate(active.model_dump(mode="json")).cluster == "eu-1"


def test_bad_values_can_be_repaired_one_at_a_time() -> None:
    state = state_with({"limits.headers": 0, "timeouts.keepalive": 0})
    resolver = SettingsResolver(settings())
    check_settings(
        resolver, state, {SETTINGS_KEY: SharedSettings.of({"limits.headers": 0})}, BY_GATEWAY
    )
    with pytest.raises(InvalidSettings):
        check_settings(
            resolver, state, {SETTINGS_KEY: SharedSettings.of({"limits.headers": -1})}, BY_GATEWAY
        )


def test_an_empty_state_names_the_command_to_run() -> None:
    resolver = SettingsResolver(settings(base_domains=[]))
    assert list(resolver.findings()) == []
    resolver.resolve(ConfigState())
    (finding,) = resolver.findings()
    assert "smartgw config set base_domains=" in finding.type.next.format(**finding.facts)


def test_bundles_contain_only_the_settings_for_traffic() -> None:
    traffic = {"base_domains": ["a.test"], "rate_limits.requests": 5}
    private = {"tunnels.verifier_token": "secret:x", "acme.email": "ops@a.test"}
    subset = StateSubset("eu-1", ["acme"])
    subset.update(state_with(traffic | private))
    assert subset.values == {SETTINGS_KEY: encode(SharedSettings.of(traffic))}
    subset.update(ConfigState())
    assert subset.values == {}


@pytest.mark.parametrize(
    ("key", "text", "value"),
    [
        ("oidc.client_id", "12345", "12345"),
        ("apps", '"registered"', "registered"),
        ("certs.hsts_max_age", "31_536_000", 31_536_000),
        ("dashboard.public", "true", True),
        ("base_domains", "a.test, b.test", ["a.test", "b.test"]),
        ("auth.issuer", '[{issuer = "a"}]', [{"issuer": "a"}]),
        ("dns.resolvers", "[::1]:53", ["[::1]:53"]),
    ],
)
def test_command_line_values(key: str, text: str, value: object) -> None:
    assert parse_value(key, text, value_type(settings_model(), key)) == value


@pytest.mark.parametrize("key", ["acme.dns_updates", "auth.issuer"])
@pytest.mark.parametrize(
    ("text", "language", "column"),
    [
        ('[{provider="cloudflare" auth_token="hunter2"}]', "TOML", 25),
        ('[{provider="cloudflare", auth_token="hunter2"', "TOML", 46),
        ("{auth_token=hunter2}", "TOML", 13),
        ('[{"provider": "cloudflare" "auth_token": "hunter2"}]', "JSON", 28),
    ],
)
def test_a_syntax_error_has_a_position_but_not_the_value(
    key: str, text: str, language: str, column: int
) -> None:
    with pytest.raises(CommandError, match=f"{key} is not valid {language}") as raised:
        parse_value(key, text, value_type(settings_model(), key))
    assert f"line 1, column {column})" in str(raised.value)
    assert "hunter2" not in str(raised.value)
