"""Hides this machine's installation from the test process and the Python programs that it starts.

An installation lives at fixed paths and a fixed port, which no setting changes.
`tests/support/isolation.py` puts this folder on PYTHONPATH, so that every interpreter replaces them
as it imports the modules that define them. Simulated machines have their own environment, and so
they use the real paths on their own disks.

A test can also make its programs see a machine with less memory, by setting `MEMORY_VARIABLE`.
"""

import os
import sys
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

ROOT_VARIABLE = "TESTS_SYSTEM_ROOT"
"""Names the folder that stands in for `/`."""
MEMORY_VARIABLE = "TESTS_INSTALLED_MEMORY"
"""The memory that the machine reports, in bytes."""
SYSTEM_PATHS = {
    "smartgw.base.build.installer": ("UNITS", "_SYSTEM_DIRECTORY"),
    "smartgw.cli.host.service": ("STATE", "SYSTEMD_RUNNING", "UNITS"),
    "smartgw.client.local_gateway": ("SYSTEM_CONFIG", "SYSTEM_DIRECTORY"),
    "smartgw.client.systemd": ("_ENABLED_UNITS",),
    "smartgw.machine.supervisor.systemd": ("UNIT_FILE",),
    "smartgw_hosts.containers.kubernetes.credentials": ("SERVICE_ACCOUNT",),
}
CLOSED_ENDPOINT = "127.0.0.1:1"
_CLIENT = "smartgw.client.client"


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        names = vars(module)
        if self.name == _CLIENT:
            names["DEFAULT_ENDPOINT"] = CLOSED_ENDPOINT
        # Release tests run earlier versions, which may lack a name.
        for name in names.keys() & SYSTEM_PATHS.get(self.name, ()):
            path = names[name]
            names[name] = type(path)(f"{_Finder.root}{path}")


class _Finder:
    root = ""

    @staticmethod
    def find_spec(name: str, path: list[str] | None, target: object = None) -> ModuleSpec | None:
        if name != _CLIENT and name not in SYSTEM_PATHS:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec and spec.origin and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _Loader(name, spec.origin)
        return spec


def install() -> None:
    """Redirect the modules that are imported from now on."""
    _Finder.root = os.environ[ROOT_VARIABLE]
    sys.meta_path.insert(0, _Finder)  # type: ignore[arg-type]


def _report_memory(size: int) -> None:
    real = os.sysconf

    def sysconf(name: str | int) -> int:
        return size // real("SC_PAGE_SIZE") if name == "SC_PHYS_PAGES" else real(name)

    vars(os)["sysconf"] = sysconf


if __name__ == "sitecustomize":
    if ROOT_VARIABLE in os.environ:
        install()
    if MEMORY_VARIABLE in os.environ:
        _report_memory(int(os.environ[MEMORY_VARIABLE]))
