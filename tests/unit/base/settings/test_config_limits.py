"""Tests parsing and validation of the rate limit and Redis settings."""

from pathlib import Path
from typing import Any

import pytest
from pydantic import ValidationError

from smartgw.base.settings.core import RateLimitsConfig, RedisConfig
from smartgw.base.settings.load import ConfigError
from smartgw.commands.config import load_config
from smartgw.proxy.limits.redis_discovery import StoreAddress, store_places

BASE = """\
cluster = "eu"
base_domains = ["smart-app.example"]
host_networks = ["10.0.0.0/8"]
enrollment = { mode = "first-use" }
"""
ONE = "valkey://10.0.0.5:6379"


@pytest.mark.parametrize(
    ("values", "fault"),
    [
        ({"servers": ["valkey://user:secret@10.0.0.5:6379"]}, "contains a username or password"),
        ({"servers": ["10.0.0.5:6379"]}, "invalid Redis URL"),
        ({"servers": ["http://10.0.0.5:6379"]}, "invalid Redis URL"),
        ({"servers": ["valkey://10.0.0.5"]}, "invalid Redis URL"),
        ({"servers": ["valkey://10.0.0.5:99999"]}, "invalid Redis URL"),
        ({"servers": ["valkey://10.0.0.5:6379/x"]}, "invalid Redis URL"),
        ({"servers": ["unix:relative"]}, "invalid Redis URL"),
        ({"servers": [ONE, ONE]}, "is listed twice"),
        ({"servers": [ONE, "valkey://10.0.0.6:6379"]}, "supports only one server"),
        ({"mode": "cluster"}, "without servers"),
        ({"servers": [ONE], "mode": "sentinel"}, "required in sentinel mode"),
        ({"servers": [ONE], "sentinel_primary": "counters"}, "is not allowed with"),
        (
            {"servers": [ONE, "valkeys://10.0.0.6:6379"], "mode": "cluster"},
            "mixes TLS and plaintext",
        ),
        ({"servers": [f"{ONE}/2"], "mode": "cluster"}, "no numbered databases"),
        ({"servers": [ONE], "username": "a b"}, "1 to 256"),
        ({"servers": [ONE], "timeout": 2}, "less than or equal"),
        ({"servers": [ONE], "timeout": 0}, "greater than"),
    ],
    ids=str,
)
def test_wrong_stores_are_refused(values: dict[str, Any], fault: str) -> None:
    """11.5: the error explains the problem without revealing passwords."""
    with pytest.raises(ValidationError, match=fault) as raised:
        RedisConfig.model_validate(values)
    assert "secret" not in str(raised.value.errors(include_input=False))


@pytest.mark.parametrize(
    "values",
    [
        {"requests": 0},
        {"unknown_hostname_requests": -1},
        {"window": 0.5},
        {"window": 7200},
        {"callers": 10},
    ],
    ids=str,
)
def test_wrong_rates_are_refused(values: dict[str, Any]) -> None:
    """11.5: a limit must be positive, and a window must be between a second and an hour."""
    with pytest.raises(ValidationError):
        RateLimitsConfig.model_validate(values)


def test_the_defaults_are_the_contracts() -> None:
    """6.1, 6.2, 6.4: 600 per 60 s for apps and gateway hostnames, 100 for unknown names."""
    rates = RateLimitsConfig()
    assert (rates.requests, rates.api_requests, rates.unknown_hostname_requests, rates.window) == (
        600,
        600,
        100,
        60,
    )
    assert RedisConfig().servers == ()
    assert RedisConfig().timeout == 0.05


def test_a_password_is_in_a_file_that_is_closed(tmp_path: Path) -> None:
    """11.5: the password is read from a file, which must be private."""
    secret = tmp_path / "store.password"
    secret.write_text("correct horse\nsecond line\n")
    secret.chmod(0o644)
    path = tmp_path / "smartgw.toml"
    path.write_text(
        f'{BASE}[redis]\nservers = ["{ONE}/3"]\nusername = "smartgw"\n'
        'password_file = "store.password"\n'
    )
    with pytest.raises(ConfigError) as caught:
        load_config(path, {})
    (problem,) = caught.value.problems
    assert (problem.key, problem.line) == ("redis.password_file", 8)
    assert "chmod 600" in problem.remedy
    secret.chmod(0o600)
    settings = load_config(path, {})
    places = store_places(settings)
    assert places is not None
    assert (places.username, places.password, places.database) == ("smartgw", "correct horse", 3)
    assert places.addresses == (StoreAddress("10.0.0.5", 6379),)
    assert places.tls is None
    assert "horse" not in repr(settings) + repr(places)


@pytest.mark.parametrize(
    ("server", "address", "tls"),
    [
        ("redis://counters:6380", StoreAddress("counters", 6380), False),
        ("valkeys://[fd00::5]:6379", StoreAddress("fd00::5", 6379), True),
        ("rediss://10.0.0.5:6379", StoreAddress("10.0.0.5", 6379), True),
        ("unix:///run/valkey.sock", StoreAddress(path="/run/valkey.sock"), False),
    ],
)
def test_what_a_server_becomes(
    tmp_path: Path, server: str, address: StoreAddress, tls: bool
) -> None:
    """6.6: every address format is supported, with and without TLS."""
    path = tmp_path / "smartgw.toml"
    path.write_text(f'{BASE}[redis]\nservers = ["{server}"]\n')
    places = store_places(load_config(path, {}))
    assert places is not None
    assert places.addresses == (address,)
    assert (places.tls is not None) == tls


def test_without_servers_there_is_no_store(tmp_path: Path) -> None:
    """6.6: a single process counts in memory."""
    path = tmp_path / "smartgw.toml"
    path.write_text(BASE)
    assert store_places(load_config(path, {})) is None


def test_a_wrong_url_is_not_shown(tmp_path: Path) -> None:
    """11.5: an invalid URL is not echoed, because it may contain a password."""
    path = tmp_path / "smartgw.toml"
    path.write_text(f'{BASE}[redis]\nservers = ["valkey://me:hunter2@10.0.0.5:6379"]\n')
    with pytest.raises(ConfigError) as caught:
        load_config(path, {})
    assert "hunter2" not in str(caught.value)
    path.write_text(f'{BASE}[redis]\nservers = "valkey://me:hunter2@10.0.0.5:6379"\n')
    with pytest.raises(ConfigError) as caught:
        load_config(path, {})
    assert "hunter2" not in str(caught.value)
