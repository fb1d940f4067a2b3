"""A machine's address may be an IP address or a DNS name."""

import pytest

from smartgw.features.gateways.addresses import bind_address, check_address, local_address


@pytest.mark.parametrize("name", ["gateway", "gw-0.gw-gateways.default.svc", "1.example"])
def test_a_machine_never_resolves_its_own_name(name: str) -> None:
    assert check_address(name) == name
    assert (bind_address(name), local_address(name)) == ("0.0.0.0", "127.0.0.1")


@pytest.mark.parametrize("address", ["10.0.0.1", "fd00::1"])
def test_an_ip_address_is_used_as_given(address: str) -> None:
    assert check_address(address) == bind_address(address) == local_address(address) == address


@pytest.mark.parametrize(
    "text",
    [
        "",
        "10.0.0.300",
        "0.0.0.0",
        "fe80::1%a",
        "localhost",
        "gw:1",
        "gw\n",
        'a"b',
        "a." * 127 + "a",
    ],
)
def test_unusable_addresses_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"address|localhost"):
        check_address(text)
