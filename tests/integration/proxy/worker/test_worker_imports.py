"""A worker process does not load the control plane."""

import json
import subprocess
import sys

import pytest

from smartgw.app import FEATURES
from tests.support.in_process.local_plane import SETTINGS

DATA_MODULES = [feature.data for feature in FEATURES if feature.data]
WORKER = """
import asyncio, importlib, json, pkgutil, sys
from smartgw.proxy.worker.data_plane import ProcessConfig
from smartgw.proxy.worker.main import Worker
from smartgw.proxy.worker.channel import Configure

settings, modules = json.loads(sys.argv[1])

async def main():
    Worker(())._configure(Configure(settings, None, ProcessConfig(modules=tuple(modules))))

asyncio.run(main())
idle = list(sys.modules)
for module in modules:
    package = importlib.import_module(module.rpartition(".")[0])
    for late in pkgutil.iter_modules(package.__path__, f"{package.__name__}."):
        importlib.import_module(late.name)
print(json.dumps([idle, list(sys.modules)]))
"""


def is_control_plane(module: str) -> bool:
    match module.split("."):
        case ["smartgw", "features", _, part, *_]:
            return part not in ("data", "settings")
        case ["smartgw", layer, *_]:
            return layer in ("app", "control", "state")
        case [package, *_]:
            return package == "nats"
    return False


@pytest.mark.extended
def test_a_worker_imports_no_control_plane() -> None:
    """A worker imports no control plane module, either at startup or lazily."""
    command = [sys.executable, "-c", WORKER, json.dumps([SETTINGS, DATA_MODULES])]
    idle, loaded = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    assert set(DATA_MODULES) <= set(idle)
    assert [module for module in loaded if is_control_plane(module)] == []
    lazy_modules = {
        "smartgw.features.certificates.data.store",
        "smartgw.features.rollouts.data.split",
        "smartgw.transport.upstream.tunnel_pool",
        "smartgw.transport.upstream.url_pool",
    }
    assert not lazy_modules & set(idle)
