"""Which records prevent a handover. The two ends talk over a real handover socket."""

from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from smartgw.control import handover
from smartgw.control.handover import Handover, HandoverFailed, HandoverServer, request_handover
from smartgw.features.apps.records import App, app_key
from smartgw.settings.model import settings_model
from smartgw.state.config_state import ConfigState, Draft, parse_bundle_value
from smartgw.state.kinds import encode
from smartgw.state.settings import SETTINGS_KEY, SharedSettings

SHOP = app_key("shop")
CORRUPT = {app_key(f"corrupt-{number}"): b"{}" for number in range(250)}
RUNNING = {**CORRUPT, SHOP: encode(App("shop")), SETTINGS_KEY: encode(SharedSettings())}


def process(records: dict[str, bytes]) -> Handover:
    """Return one end of a handover. Without records, it has not loaded the state."""
    draft = Draft(ConfigState())
    for key, value in records.items():
        draft.set_entry(key, parse_bundle_value(key, value, 1, 0.0))
    context = Mock(
        state=draft.build(len(records), "")[0],
        settings=settings_model().model_construct(),
        hosts=Mock(routed=list),
        readiness=AsyncMock(ready=True),
        shared=AsyncMock(loaded=bool(records), missing=lambda: () if records else ("no state",)),
        data_plane=AsyncMock(local=Mock()),
        drain=AsyncMock(),
    )
    return Handover(context, AsyncMock(write_token=Mock()), features=())


async def accept_handover(folder: Path, records: dict[str, bytes]) -> None:
    path = str(folder / "s")
    server = HandoverServer(path, Mock(all=()), process(RUNNING))
    server.open(needed=True)
    try:
        takeover = await request_handover(path)
        assert takeover is not None
        with closing(takeover), pytest.MonkeyPatch.context() as patch:
            if not records:
                patch.setattr(handover, "_TIMEOUT", 0.1)
            await process(records).accept_handover(takeover)
    finally:
        await server.close()


async def test_records_that_neither_process_reads_are_ignored(tmp_path: Path) -> None:
    await accept_handover(tmp_path, RUNNING)


@pytest.mark.parametrize(
    ("records", "message"),
    [
        (RUNNING | {SHOP: b'{"v":1,"more":1}'}, "app shop: more: unknown field"),
        (RUNNING | {SETTINGS_KEY: b'{"v":1,"values":{"more":1}}'}, "unknown setting 'more'"),
        ({}, "no state"),
    ],
)
async def test_a_process_that_reads_less_does_not_take_over(
    tmp_path: Path, records: dict[str, bytes], message: str
) -> None:
    with pytest.raises(HandoverFailed, match=message):
        await accept_handover(tmp_path, records)
