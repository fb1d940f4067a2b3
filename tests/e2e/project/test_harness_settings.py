"""The gateways of the test harness differ from a real installation only as `DEVIATIONS` says."""

import json
import re
import tempfile
from pathlib import Path

from smartgw.client.client import ApiClient, ApiEndpoint
from smartgw.settings.scope import flatten
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway
from tests.support.gateways.machine_setup import DEVIATIONS
from tests.support.machines.installation import InstalledMachine


def effective_settings(internal_port: int, directory: Path) -> dict[str, str]:
    """Return all of a gateway's settings as JSON, with placeholders for its directory and ports."""
    api = ApiClient(ApiEndpoint(f"127.0.0.1:{internal_port}"))
    settings = {}
    for setting in api.get("/api/v3/settings")["settings"]:
        text = json.dumps(setting["value"]).replace(str(directory), "DIRECTORY")
        settings[setting["key"]] = re.sub(r"127\.0\.0\.1:\d+", "127.0.0.1:PORT", text)
    return settings


def test_only_the_listed_settings_differ_from_init(gateway: Gateway) -> None:
    ours = effective_settings(gateway.internal_port, gateway.folder)
    with (
        tempfile.TemporaryDirectory() as folder,
        InstalledMachine(Path(folder), json.loads(ours["gateway"])) as machine,
    ):
        machine.set_up("init", "--domain", BASE_DOMAIN, "--cluster", gateway.cluster.cluster_id)
        real = effective_settings(machine.ports.internal, machine.directory.root)
    differing = {name for name in ours | real if ours.get(name) != real.get(name)}
    assert differing == {name for settings in DEVIATIONS.values() for name in flatten(settings)}
