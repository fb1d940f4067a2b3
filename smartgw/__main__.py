"""The `smartgw` command. It uses compiled modules if there are any."""

import sys

from smartgw.base.build import native
from smartgw.base.os.process_list import hide_own_secrets

hide_own_secrets()  # before the slow imports
native.install()

from smartgw.cli import main as cli  # noqa: E402 - what it imports is found compiled from here on


def main() -> int:
    """Run the command line. Return its exit code."""
    return cli.main(sys.argv[1:])


if __name__ == "__main__":
    sys.exit(main())
