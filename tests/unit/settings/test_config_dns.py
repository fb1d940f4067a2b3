"""Tests validation of the DNS settings."""

from pathlib import Path
from typing import Any

import pytest
from pydantic import ValidationError

from smartgw.cli.config import load_config
from smartgw.features.dns.settings import DnsConfig
from smartgw.settings.load import ConfigError

BASE = """\
cluster = "eu"
gateway = "gw-1"
host_networks = ["10.0.0.0/8"]
"""


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"listen": ["ns1.example:53"]}, "is not an IP address with a port"),
        ({"listen": ["192.0.2.1"]}, "is not host:port"),
        ({"listen": ["192.0.2.1:53"] * 2}, "is listed twice"),
        ({"public_addresses": ["192.0.2.1:443"]}, "is not an IP address"),
        ({"public_addresses": ["0.0.0.0"]}, "cannot be published"),
        ({"public_addresses": ["2001:db8::1", "2001:DB8:0::1"]}, "is listed twice"),
        ({"resolvers": ["dns.example:53"]}, "is not an IP address with a port"),
        ({"response_rate_limit": -1}, "greater than or equal to 0"),
        ({"response_rate_limit": True}, "is not a whole number"),
        ({"response_rate_limit": 1.5}, "is not a whole number"),
        ({"recursion": True}, "not permitted"),
    ],
    ids=str,
)
def test_wrong_settings_are_refused(values: dict[str, Any], message: str) -> None:
    """Invalid settings are rejected with an explanation."""
    with pytest.raises(ValidationError, match=message):
        DnsConfig.model_validate(values)


def test_dns_is_disabled_by_default() -> None:
    """Recursion is off by default."""
    assert (DnsConfig().listen, DnsConfig().resolvers) == ((), ())


def test_a_dns_listener_needs_no_other_settings(tmp_path: Path) -> None:
    """Zones are stored in the default bucket."""
    path = tmp_path / "smartgw.toml"
    served = '[dns]\nlisten = ["127.0.0.1:53"]\n'
    path.write_text(BASE + served)
    assert load_config(path, {}).section(DnsConfig).listen == ("127.0.0.1:53",)


def test_secondaries_are_refused_with_the_line_and_the_alternative(tmp_path: Path) -> None:
    path = tmp_path / "smartgw.toml"
    path.write_text(f'{BASE}[[dns.secondary]]\naddresses = ["198.51.100.53:53"]\n')
    with pytest.raises(ConfigError, match=r"(?s):4\b.*dns\.secondary.*DNS server on several"):
        load_config(path, {})


def test_a_resolver_without_a_port_has_port_53() -> None:
    config = DnsConfig.model_validate({"resolvers": ["10.0.0.53", "::1", "[::2]", "[::3]:5353"]})
    assert config.resolvers == ("10.0.0.53:53", "[::1]:53", "[::2]:53", "[::3]:5353")
