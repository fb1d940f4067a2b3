"""`./run bench` runs one scenario, or compares Smart Gateway with other proxies."""

import importlib
import sys
from collections.abc import Sequence

from tests.bench import catalog


def main(argv: Sequence[str]) -> int:
    """Import and run only the chosen program, which may have to load compiled modules first."""
    if argv and argv[0] in catalog.scenarios():
        module = catalog.module_name(argv[0])
        argv = argv[1:]
    else:
        module = "tests.bench.compare"
    exit_code: int = importlib.import_module(module).main(list(argv))
    return exit_code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
