"""9.4: encryption of secrets in the shared state."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.settings.core import Settings
from smartgw.base.vault import Locked, Vault, make_vault
from smartgw_hosts.protocol.identity import Identity
from tests.support.gateway import seed_file

OLD, NEW = (Identity.from_seed(bytes([number]) * 32) for number in (1, 2))


@given(st.text(), st.binary(max_size=300))
def test_a_secret_is_for_one_record(name: str, secret: bytes) -> None:
    """9.4: ciphertext is bound to its record name."""
    vault = Vault([OLD])
    sealed = vault.seal(name, secret)
    assert vault.open(name, sealed) == secret
    with pytest.raises(Locked, match="different record"):
        vault.open(f"{name}.", sealed)


def test_an_altered_secret_is_refused() -> None:
    """9.4: write access to the state is not enough to forge a secret."""
    vault = Vault([OLD])
    sealed = vault.seal("shop", b"secret")
    for place in range(16, len(sealed)):
        other = "A" if sealed[place] != "A" else "B"
        with pytest.raises(Locked):
            vault.open("shop", f"{sealed[:place]}{other}{sealed[place + 1 :]}")


def test_two_keys_count_during_a_rotation() -> None:
    """9.4: at every step, each gateway can decrypt the others' secrets."""
    steps = [Vault(keys) for keys in ([OLD], [OLD, NEW], [NEW, OLD], [NEW])]
    for number, vault in enumerate(steps):
        for other in steps[max(0, number - 1) : number + 2]:
            assert other.open("shop", vault.seal("shop", b"secret")) == b"secret"
    assert steps[1].key_id != steps[2].key_id


def test_a_gateway_without_the_key_says_so() -> None:
    """9.4: the error suggests a fix and reveals no secret."""
    with pytest.raises(Locked, match=r"encryption\.key_file"):
        Vault([NEW]).open("shop", Vault([OLD]).seal("shop", b"secret"))


def test_the_clusters_identity_seals_where_no_key_is_named(tmp_path: Path) -> None:
    """9.4: `encryption.key_file` takes precedence; with neither, there is no shared key."""
    values: dict[str, object] = {
        "cluster": "east",
        "gateway": "gw-1",
        "base_domains": ["smart-app.example"],
        "host_networks": ["10.0.0.0/8"],
    }

    def sealed_by(**tables: object) -> str | None:
        vault = make_vault(Settings.model_validate(values | tables))
        return None if vault is None else vault.key_id

    identity, own = seed_file(tmp_path / "a", "a"), seed_file(tmp_path / "b", "b")
    assert sealed_by() is None
    both = {"identity": {"seed_file": str(identity)}, "encryption": {"key_file": str(own)}}
    assert sealed_by(identity=both["identity"]) != sealed_by(**both)
    assert sealed_by(**both) == sealed_by(vault=both["vault"])
