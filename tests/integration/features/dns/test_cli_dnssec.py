"""`smartgw zones sign`, `roll`, `unsign` and `check` against the real API (8.9 to 8.11)."""

import json
import shlex
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from smartgw.control.health.heartbeat import GatewayReport
from smartgw.features.dns.records import head_key
from smartgw.state.config_state import Draft, KeyValueEntry
from smartgw.state.kinds import UnreadableRecord, decode, encode, key_of
from smartgw_dns.dns_answer import DnsAnswer
from smartgw_dns.dnssec.signing import DAY
from tests.support.api.fakes import FakeGateway
from tests.support.api.zone_stores import with_encryption, with_zones
from tests.support.dns.zones import wire
from tests.support.state_stores import until

Run = Callable[..., Any]

CHILD = wire("a.z.")


@pytest.fixture
async def gateway(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FakeGateway]:
    monkeypatch.setattr("smartgw.features.dns.keys._TICK_SECONDS", 0.01)
    store, dns = with_zones(with_encryption(tmp_path))
    yield FakeGateway(store=store, dns=dns)
    await dns.stop()


@pytest.fixture
async def zones(run: Run) -> Run:
    """Return a function that runs `smartgw zones`, checks the exit code and returns the output.

    The zone `z` delegates `a.z`.
    """

    async def zones(line: str, code: int = 0) -> str:
        exit_code, out, err = await run("zones", *shlex.split(line))
        assert exit_code == code, out + err
        return " ".join((out + err).split())

    for line in ("create z -n ns.z", "create a.z -n ns.z", "set z a NS ns.z."):
        await zones(line)
    return zones


def problems(gateway: FakeGateway) -> dict[str, Any]:
    return {finding.type.id: finding.facts for finding in gateway.dns.errors()}


async def test_the_ds_is_managed_automatically_in_a_local_parent(
    zones: Run, gateway: FakeGateway
) -> None:
    """The gateway sets, replaces and removes the DS record at the right times."""
    keys, clock = gateway.dns.keys, [time.time()]
    keys.clock = lambda: clock[0]

    async def wait_for_state(state: str | None) -> None:
        def has_state() -> bool:
            clock[0] += 600
            signing = keys.signing(CHILD)
            return (signing and signing.state) == state

        await until(has_state)

    assert "next: The gateways set the DS" in await zones("sign a.z")
    assert await zones("show z --type DS") == "no such records"
    await zones("export z -o parent")
    await wait_for_state("anchored")
    assert "is unchanged" in await zones("import parent")
    assert "none is in progress" in await zones("rotate-key a.z --force", 1)
    assert "anchored" in await zones("list")
    for line in ("unsign a.z", "delete a.z --all", "delete a.z --all --dry-run"):
        assert "--graceful" in await zones(line, 1)
    new = json.loads(await zones("rotate-key a.z --json"))["keys"][1]
    assert "has not ended" in await zones("rotate-key a.z", 1)
    await wait_for_state("anchored")
    assert await zones("show z --type DS") == f"a.z. 300 DS {new['ds']}"
    await zones("delete z a DS")
    await until(lambda: not keys.lacks_ds(CHILD))
    assert f"this gateway {new['key_tag']} ok" in await zones("check a.z", 1)
    await zones("unsign a.z --graceful")
    assert "CDS 0 0 0 00" in await zones("export a.z --signed")
    await wait_for_state(None)
    assert await zones("show z --type DS") == "no such records"


async def test_a_registrar_gets_the_ds_in_time(
    zones: Run, gateway: FakeGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A warning is printed above the DS record until it is safe to publish."""

    async def without_ds(origin: bytes) -> dict[str, DnsAnswer]:
        return {"ns.parent": DnsAnswer()}

    monkeypatch.setattr(gateway.dns.keys.survey, "parent", without_ds)
    assert "z. IN DS" in (await zones("sign z")).partition("Do NOT")[2]
    await zones("sign z --force")
    await until(lambda: getattr(gateway.dns.keys.signing(wire("z.")), "wanted", None))
    output = await zones("sign z")
    assert "at the registrar now" in output
    assert "Do NOT" not in output
    assert "may still publish" in await zones("unsign z", 1)


async def test_no_write_breaks_a_signed_zone(zones: Run) -> None:
    """No write breaks a signed zone or its local child, and an import keeps the keys."""
    await zones("create b.a.z -n ns.z")
    assert "zones set a.z. b.a.z. NS ns.z." in await zones("sign a.z", 1)
    await zones("set a.z. b.a.z. NS ns.z.")
    await zones("sign a.z --force")
    for line in ("delete a.z b NS", "create c.a.z -n ns.z"):
        assert "has to delegate" in await zones(line, 1)
    assert "too long" in await zones("set a.z x TXT x --ttl 9999999 --dry-run", 1)
    await zones("export a.z --signed -o signed")
    assert "remove them" in await zones("import signed", 1)
    await zones("export a.z -o plain")
    await zones("set a.z x TXT x")
    await zones("import plain")
    assert "RRSIG" in await zones("export a.z --signed")
    await zones("delete a.z --all --force")
    assert await zones("show z --type DS") == "no such records"


async def test_a_ds_cannot_be_written_too_early(zones: Run) -> None:
    """A DS record is rejected while resolvers may still cache unsigned answers."""
    await zones("sign z")
    ds = json.loads(await zones("sign a.z --json"))["keys"][0]["ds"]
    assert "the gateways set it" in await zones(f"set z a DS '{ds}'", 1)


async def test_a_version_that_cannot_be_signed_is_not_applied(zones: Run, gateway: Any) -> None:
    """The previous version stays active, the status says why, and `--force` recovers."""
    await zones("sign a.z")
    await gateway.dns.release()
    head = gateway.dns.store.head(CHILD)
    assert decode(key_of(head), encode(head)) == head
    assert b"PRIVATE" not in encode(head)
    with pytest.raises(UnreadableRecord):
        decode(key_of(head), encode(head).replace(b'"ending":false', b'"ending":[]'))
    broken_signing = replace(head.signing, keys=(replace(head.signing.keys[0], dnskey=bytes(68)),))
    await gateway.dns.store.put_signing(CHILD, head.signing, broken_signing)
    assert gateway.dns.zones.version(CHILD).zone.serial == head.serial
    assert "does not match its DNSKEY" in problems(gateway)["zone_rejected"]["why"]
    assert "is not signed" in await zones("unsign a.z --force")
    assert problems(gateway) == {}


async def test_an_import_over_a_corrupt_record_keeps_the_keys(zones: Run, gateway: Any) -> None:
    """An import over a corrupt record keeps the keys, which a parent DS may refer to."""
    await zones("sign a.z")
    await zones("export a.z -o child")
    key, store = gateway.dns.keys.signing(CHILD).keys[0], gateway.store
    draft, revision = Draft(store.state), store.state.revision + 1
    draft.apply_entry(KeyValueEntry(head_key(CHILD), b"garbage", revision, time.time()))
    store.state, _ = draft.build(revision, "b")
    gateway.dns.apply(store.state, [CHILD])
    await zones("import child")
    assert gateway.dns.keys.signing(CHILD).keys[0].dnskey == key.dnskey


async def test_a_skewed_clock_pauses_key_management(zones: Run, gateway: Any) -> None:
    """The status names the clock, and later the signatures that were not renewed."""
    await zones("sign a.z")
    gateway.store.nats_time = time.time() - DAY
    assert problems(gateway) == {"gateway_clock_skew": {"minutes": 1_440, "side": "ahead of"}}
    assert "synchronize the clocks" in await zones("unsign a.z", 1)
    gateway.dns.keys.clock = lambda: time.time() + 8 * DAY
    assert problems(gateway)["signatures_expiring"]["zones"] == "a.z."


async def test_signing_needs_a_shared_encryption_key(zones: Run, gateway: Any) -> None:
    """All gateways can decrypt a signing key."""

    def other_gateways(*ids: str) -> list[GatewayReport]:
        fixed: Any = {"version": "1", "revision": 1, "mode": "live", "leaving": False}
        return [
            GatewayReport(gateway="g", cluster="far", problems=(), encryption_keys=ids, **fixed)
        ]

    gateway.dns.update_peers(other_gateways("another"))
    assert "far/g would be unable to decrypt" in await zones("sign a.z", 1)
    gateway.dns.update_peers([])
    await zones("sign a.z")
