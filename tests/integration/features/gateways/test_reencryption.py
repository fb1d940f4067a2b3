"""Converting secrets to a new encryption key, one scan at a time."""

from copy import copy
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from smartgw.base.encryption import Encryptor
from smartgw.base.secrets import Secret, secret_key
from smartgw.control.context import Context
from smartgw.control.health.heartbeat import HEARTBEAT_SECONDS, GatewayReport
from smartgw.control.health.report_table import Listening, Presence
from smartgw.features.gateways.records import Rotation
from smartgw.features.gateways.rotation.reencryption import Reencryption
from smartgw.settings.keys import key_files
from smartgw.settings.sections.encryption import EncryptionConfig
from smartgw.state.config_state import ConfigState
from smartgw_hosts import keyfile
from tests.support.api.fakes import SETTINGS
from tests.support.api.stores import MemoryStore
from tests.support.gateways.gateway import seed_file

KEY = secret_key(None, "stripe")


class LiveStore(MemoryStore):
    live = True


class Gateway:
    """The context of a gateway whose primary key is "new", and whose secondary key is "old"."""

    def __init__(self, folder: Path) -> None:
        encryption = EncryptionConfig(
            key_file=seed_file(folder / "new.seed", "new"),
            secondary_key_file=seed_file(folder / "old.seed", "old"),
        )
        self.settings = SETTINGS.model_copy(update={"encryption": encryption})
        self.new_key, self.old_key = map(keyfile.load, key_files(self.settings))
        self.new = Encryptor([self.new_key])
        self.old = Encryptor([self.old_key])
        self.store = LiveStore()
        self.certificate_keys: list[str] | None = []
        self.others: list[Presence] = []
        self.heartbeat = SimpleNamespace(
            reporting=True,
            reporters=[],
            presence=lambda: self.others,
            listening=lambda _: Listening(0.0, HEARTBEAT_SECONDS),
        )
        certificates = Mock(service=None, encrypted_with=lambda _: copy(self.certificate_keys))
        self.reencryption = Reencryption(cast(Context, self), certificates)

    @property
    def state(self) -> ConfigState:
        return self.store.state

    async def scan(self) -> bool:
        """Convert what can be converted, and return whether the old key may then be removed."""
        for _ in range(2):
            await self.reencryption.run_once()
        return self.reencryption.is_complete

    async def store_old_secret(self) -> None:
        await self.store.write(Secret(None, "stripe", self.old.seal(KEY, b"hush")))

    def secret(self, encryptor: Encryptor) -> bytes:
        record = self.state.get(KEY, Secret)
        assert record is not None
        return encryptor.open(KEY, record.sealed)


@pytest.fixture
async def own(tmp_path: Path) -> Gateway:
    instance = Gateway(tmp_path)
    await instance.store_old_secret()
    return instance


async def test_a_restored_secret_needs_the_old_key_even_before_the_next_scan(own: Gateway) -> None:
    assert await own.scan()
    await own.store_old_secret()
    assert not own.reencryption.is_complete
    assert await own.scan()
    assert own.secret(own.new) == b"hush"


async def test_conversion_waits_for_a_gateway_that_is_down(own: Gateway) -> None:
    def west(*keys: Encryptor) -> Presence:
        fields: dict[str, Any] = {"encryption_keys": tuple(key.key_id for key in keys)}
        return Presence(GatewayReport.model_construct(**fields), 100.0, silent=True)

    own.others = [west(own.old, own.new)]
    assert not await own.scan()
    assert own.secret(own.old) == b"hush"
    own.others = [west(own.new, own.old)]
    assert await own.scan()


@pytest.mark.parametrize("cause", ["draining", "just started", "offline", "write fails"])
async def test_the_old_key_stays_in_use(own: Gateway, cause: str) -> None:
    own.heartbeat.reporting = cause != "draining"
    own.store.live = cause != "offline"
    own.store.unavailable = cause == "write fails"
    if cause == "just started":
        own.heartbeat.listening = lambda now: Listening(now, now)
    assert not await own.scan()
    assert own.secret(own.old) == b"hush"


@pytest.mark.parametrize("keys", [None, ["certificate"]])
async def test_unknown_or_unconverted_certificates_need_the_old_key(
    own: Gateway, keys: list[str] | None
) -> None:
    own.certificate_keys = keys
    assert not await own.scan()


async def test_a_rotation_never_converts_away_from_its_new_key(own: Gateway) -> None:
    rotation = Rotation(key="encryption-key", phase="switch", new_key=own.old_key.public_key.text)
    await own.store.write(rotation)
    assert not await own.scan()
    assert own.secret(own.old) == b"hush"
    await own.store.write(replace(rotation, new_key=own.new_key.public_key.text))
    assert await own.scan()


async def test_a_corrupt_secret_is_kept_and_blocks_nothing(own: Gateway) -> None:
    corrupt = Secret(None, "moved", own.old.seal(KEY, b"hush"))
    await own.store.write(corrupt)
    assert await own.scan()
    assert own.state.record(corrupt.key) == corrupt
