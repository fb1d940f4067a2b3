"""Tests parsing and validation of the rate limit and Redis settings."""

from pathlib import Path
from typing import Any

import pytest
from pydantic import ValidationError

from smartgw.cli.config import load_config
from smartgw.proxy.limits.redis_discovery import RedisAddress, redis_target
from smartgw.settings.load import ConfigError
from smartgw.settings.sections.rate_limits import RateLimitsConfig
from smartgw.settings.sections.redis import RedisConfig

BASE = """\
cluster = "eu"
gateway = "gw-1"
host_networks = ["10.0.0.0/8"]
"""
SERVER_URL = "valkey://10.0.0.5:6379"


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"servers": ["valkey://user:secret@10.0.0.5:6379"]}, "contains a username or password"),
        ({"servers": ["10.0.0.5:6379"]}, "invalid Redis URL"),
        ({"servers": ["http://10.0.0.5:6379"]}, "invalid Redis URL"),
        ({"servers": ["valkey://10.0.0.5"]}, "invalid Redis URL"),
        ({"servers": ["valkey://10.0.0.5:99999"]}, "invalid Redis URL"),
        ({"servers": ["valkey://10.0.0.5:6379/x"]}, "invalid Redis URL"),
        ({"servers": ["unix:relative"]}, "invalid Redis URL"),
        ({"servers": [SERVER_URL, SERVER_URL]}, "is listed twice"),
        ({"servers": [SERVER_URL, "valkey://10.0.0.6:6379"]}, "supports only one server"),
        ({"mode": "cluster"}, "without servers"),
        ({"servers": [SERVER_URL], "mode": "sentinel"}, "required in sentinel mode"),
        ({"servers": [SERVER_URL], "sentinel_primary": "counters"}, "is not allowed with"),
        (
            {"servers": [SERVER_URL, "valkeys://10.0.0.6:6379"], "mode": "cluster"},
            "mixes TLS and plaintext",
        ),
        ({"servers": [f"{SERVER_URL}/2"], "mode": "cluster"}, "no numbered databases"),
        ({"servers": [SERVER_URL], "username": "a b"}, "1 to 256"),
        ({"servers": [SERVER_URL], "timeout": 2}, "less than or equal"),
        ({"servers": [SERVER_URL], "timeout": 0}, "greater than"),
    ],
    ids=str,
)
def test_invalid_redis_settings_are_rejected(values: dict[str, Any], message: str) -> None:
    """The error explains the problem without revealing passwords."""
    with pytest.raises(ValidationError, match=message) as raised:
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
    """A limit must be positive, and a window must be between a second and an hour."""
    with pytest.raises(ValidationError):
        RateLimitsConfig.model_validate(values)


def test_defaults_are_stable() -> None:
    """600 per 60 s for apps and gateway hostnames, 100 for unknown names."""
    rates = RateLimitsConfig()
    assert (rates.requests, rates.api_requests, rates.unknown_hostname_requests, rates.window) == (
        600,
        600,
        100,
        60,
    )
    assert RedisConfig().servers == ()
    assert RedisConfig().timeout == 0.25


def test_password_file_must_be_private(tmp_path: Path) -> None:
    """The password is read from a file, which must be private."""
    secret = tmp_path / "store.password"
    secret.write_text("correct horse\nsecond line\n")
    secret.chmod(0o644)
    path = tmp_path / "smartgw.toml"
    path.write_text(
        f'{BASE}[redis]\nservers = ["{SERVER_URL}/3"]\nusername = "smartgw"\n'
        'password_file = "store.password"\n'
    )
    with pytest.raises(ConfigError) as caught:
        load_config(path, {})
    (problem,) = caught.value.problems
    assert (problem.key, problem.line) == ("redis.password_file", 7)
    assert "chmod 600" in problem.fix
    secret.chmod(0o600)
    settings = load_config(path, {})
    addresses = redis_target(settings)
    assert addresses is not None
    assert (addresses.username, addresses.password, addresses.database) == (
        "smartgw",
        "correct horse",
        3,
    )
    assert addresses.addresses == (RedisAddress("10.0.0.5", 6379),)
    assert addresses.tls is None
    assert "horse" not in repr(settings) + repr(addresses)


@pytest.mark.parametrize(
    ("server", "address", "tls"),
    [
        ("redis://counters:6380", RedisAddress("counters", 6380), False),
        ("valkeys://[fd00::5]:6379", RedisAddress("fd00::5", 6379), True),
        ("rediss://10.0.0.5:6379", RedisAddress("10.0.0.5", 6379), True),
        ("unix:///run/valkey.sock", RedisAddress(path="/run/valkey.sock"), False),
    ],
)
def test_server_url_parsing(tmp_path: Path, server: str, address: RedisAddress, tls: bool) -> None:
    """Every address format is supported, with and without TLS."""
    path = tmp_path / "smartgw.toml"
    path.write_text(f'{BASE}[redis]\nservers = ["{server}"]\n')
    addresses = redis_target(load_config(path, {}))
    assert addresses is not None
    assert addresses.addresses == (address,)
    assert (addresses.tls is not None) == tls


def test_redis_is_disabled_without_servers(tmp_path: Path) -> None:
    """A single process counts in memory."""
    path = tmp_path / "smartgw.toml"
    path.write_text(BASE)
    assert redis_target(load_config(path, {})) is None


def test_a_wrong_url_is_not_shown(tmp_path: Path) -> None:
    """An invalid URL is not echoed, because it may contain a password."""
    path = tmp_path / "smartgw.toml"
    path.write_text(f'{BASE}[redis]\nservers = ["valkey://me:hunter2@10.0.0.5:6379"]\n')
    with pytest.raises(ConfigError) as caught:
        load_config(path, {})
    assert "hunter2" not in str(caught.value)
    path.write_text(f'{BASE}[redis]\nservers = "valkey://me:hunter2@10.0.0.5:6379"\n')
    with pytest.raises(ConfigError) as caught:
        load_config(path, {})
    assert "hunter2" not in str(caught.value)
