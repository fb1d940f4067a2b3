"""Encryption of secrets in the shared state."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.encryption import DecryptionError, Encryptor, RemoteEncryptor
from smartgw.settings.gateway import Settings
from smartgw.settings.keys import load_encryptor
from smartgw_hosts.protocol.identity import Identity
from tests.support.gateways.gateway import identity_of, seed_file

OLD, NEW = (Identity.from_seed(bytes([number]) * 32) for number in (1, 2))


@given(st.text(), st.binary(max_size=300))
def test_ciphertext_is_bound_to_its_record_name(name: str, secret: bytes) -> None:
    """Ciphertext is bound to its record name."""
    encryptor = Encryptor([OLD])
    sealed = encryptor.seal(name, secret)
    assert encryptor.open(name, sealed) == secret
    with pytest.raises(DecryptionError, match="different record"):
        encryptor.open(f"{name}.", sealed)


def test_an_altered_secret_is_refused() -> None:
    """Write access to the state is not enough to forge a secret."""
    encryptor = Encryptor([OLD])
    sealed = encryptor.seal("shop", b"secret")
    for index in range(16, len(sealed)):
        other = "A" if sealed[index] != "A" else "B"
        with pytest.raises(DecryptionError):
            encryptor.open("shop", f"{sealed[:index]}{other}{sealed[index + 1 :]}")


def test_both_keys_work_during_rotation() -> None:
    """At every step, each gateway can decrypt the others' secrets."""
    steps = [Encryptor(keys) for keys in ([OLD], [OLD, NEW], [NEW, OLD], [NEW])]
    for number, encryptor in enumerate(steps):
        for other in steps[max(0, number - 1) : number + 2]:
            assert other.open("shop", encryptor.seal("shop", b"secret")) == b"secret"
    assert steps[1].key_id != steps[2].key_id


def test_missing_key_is_reported() -> None:
    """The error suggests a fix and reveals no secret."""
    with pytest.raises(DecryptionError, match=r"encryption\.key_file"):
        Encryptor([NEW]).open("shop", Encryptor([OLD]).seal("shop", b"secret"))


def test_cluster_identity_is_the_default_encryption_key(tmp_path: Path) -> None:
    """`encryption.key_file` takes precedence; with neither, there is no shared key."""
    values: dict[str, object] = {
        "cluster": "east",
        "gateway": "gw-1",
        "base_domains": ["smart-app.example"],
        "host_networks": ["10.0.0.0/8"],
    }

    def sealed_by(**tables: object) -> str | None:
        encryptor = load_encryptor(Settings.model_validate(values | tables))
        return None if encryptor is None else encryptor.key_id

    identity, encryption_key = seed_file(tmp_path / "a", "a"), seed_file(tmp_path / "b", "b")
    assert sealed_by() is None
    both = {
        "identity": {"seed_file": str(identity)},
        "encryption": {"key_file": str(encryption_key)},
    }
    assert sealed_by(identity=both["identity"]) != sealed_by(**both)
    assert sealed_by(**both) == sealed_by(encryption=both["encryption"])


def test_resealing_converts_only_intact_secrets_of_the_second_key() -> None:
    both = Encryptor([NEW, OLD])
    sealed = Encryptor([OLD]).seal("shop", b"secret")
    converted = both.reseal("shop", sealed)
    assert Encryptor([NEW]).open("shop", converted) == b"secret"
    assert both.reseal("shop", converted) == converted
    assert both.reseal("another record", sealed) == sealed


def test_a_secret_for_a_remote_gateway_is_bound_to_its_record() -> None:
    source = Encryptor([OLD])
    sealed = source.reseal_for(NEW.public_key, "shop", source.seal("shop", b"secret"))
    assert RemoteEncryptor(NEW).open("shop", sealed) == b"secret"
    for record, text in (("blog", sealed), ("shop", sealed[:16]), ("shop", sealed[:60])):
        with pytest.raises(DecryptionError, match="corrupt"):
            RemoteEncryptor(NEW).open(record, text)


@pytest.mark.parametrize("setting", ["key_file", "secondary_key_file"])
def test_a_remote_gateway_has_only_its_own_key(setting: str, tmp_path: Path) -> None:
    key_file = str(seed_file(tmp_path / "key", "key"))
    state = {
        "sources": ["https://api.example.com"],
        "public_keys": [OLD.public_key.text],
        "token_file": key_file,
    }
    tables = {"cluster": "c1", "host_networks": ["10.0.0.0/8"], "state": state}
    with pytest.raises(ValueError, match=r"needs state\.dir"):
        Settings.model_validate(tables)
    state["dir"] = str(tmp_path / "state")
    assert isinstance(load_encryptor(Settings.model_validate(tables)), RemoteEncryptor)
    with pytest.raises(ValueError, match="not allowed on a remote gateway"):
        Settings.model_validate(tables | {"encryption": {setting: key_file}})


def test_a_remote_gateway_rejects_the_key_of_its_cluster(tmp_path: Path) -> None:
    own, cluster = (str(seed_file(tmp_path / name, name)) for name in ("own", "cluster"))
    state = {
        "dir": str(tmp_path / "state"),
        "sources": ["https://api.example.com"],
        "public_keys": [OLD.public_key.text, identity_of("cluster").public_key.text],
        "token_file": own,
    }
    tables = {"cluster": "c1", "host_networks": ["10.0.0.0/8"], "state": state}
    Settings.model_validate(tables | {"identity": {"seed_file": own}})
    with pytest.raises(ValueError, match="the cluster's private key"):
        Settings.model_validate(tables | {"identity": {"seed_file": cluster}})
