"""Visits the domains in a file in turn, each on a new connection, and prints each page or error."""

import ssl
import sys
import time
from http.client import HTTPException, HTTPSConnection
from itertools import cycle, islice
from pathlib import Path

MAX_VISITS = 30_000
PAUSE_SECONDS = 0.03


def main() -> None:
    context = ssl.create_default_context()
    for domain in islice(cycle(Path(sys.argv[1]).read_text().split()), MAX_VISITS):
        connection = HTTPSConnection(domain, timeout=30, context=context)
        try:
            connection.request("GET", "/")
            print(connection.getresponse().read().decode().strip())
        except (OSError, HTTPException) as error:
            print(f"{domain}: {error!r}")
        finally:
            connection.close()
        time.sleep(PAUSE_SECONDS)


if __name__ == "__main__":
    main()
