"""Lets a process load only the modules that it uses.

Python's global mode for lazy imports would also change the standard library and every dependency,
and some of them break. `__lazy_modules__` changes one module, so a loader sets it in those that we
have checked. An import inside `try` or a function still happens at once, and so do those of a
module that starts with `__lazy_modules__ = ()`.
"""

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

PACKAGES = (
    "smartgw",
    "smartgw_certs",
    "smartgw_dns",
    "smartgw_hosts",
    "aiohttp",
    "dns",
    "nats",
    "prometheus_client",
    "pydantic",
    "redis",
)
"""The packages whose imports wait for their first use.

A package cannot be listed if it imports a module only for that module's side effects, or if it
exports an object under the name of a submodule, as PyNaCl and cryptography do.
"""


def install() -> None:
    """Make the imports lazy in all modules of `PACKAGES` that have not been loaded yet."""
    sys.meta_path.insert(sys.meta_path.index(PathFinder), _Finder())


class _Finder:
    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name.partition(".")[0] not in PACKAGES:
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is not None and type(spec.loader) is SourceFileLoader:
            spec.loader = _Loader(name, spec.loader.path)
        return spec


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__lazy_modules__"] = _AllModules()
        super().exec_module(module)


class _AllModules:
    def __contains__(self, name: str) -> bool:
        return True
