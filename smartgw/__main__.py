"""The `smartgw` command. Before it imports anything else, it decides how modules are loaded."""

import sys

from smartgw.base import lazy_imports

# Visitors must not wait for an import, and a setup or a check must find a missing package at once.
_LOADED_AT_ONCE = ("worker", "host", "serve", "init", "join", "version")
# The others would spend more on finding and loading the compiled modules than they gain.
_COMPILED = ("worker", "host", "serve")

_command = "".join(sys.argv[1:2]).removeprefix("--")
if _command not in _LOADED_AT_ONCE and "--check" not in sys.argv:
    lazy_imports.install()

from smartgw.base.os.process_list import hide_own_secrets  # noqa: E402

hide_own_secrets()  # before the slow imports
if _command in _COMPILED:
    from smartgw.base.build import native

    native.install()

from smartgw.cli import main as cli  # noqa: E402


def main() -> int:
    """Run the command line. Return its exit code."""
    return cli.main(sys.argv[1:])


if __name__ == "__main__":
    sys.exit(main())
