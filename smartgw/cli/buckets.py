"""`smartgw debug buckets`: lists the buckets in NATS and changes their replica count."""

import argparse
import json
import sys
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from urllib.parse import urlsplit

from smartgw.cli.backup import CONFIG_OPTIONS, config_path, load_settings, with_nats
from smartgw.client.output import print_result, report
from smartgw.client.parser import JSON, Command, argument
from smartgw.features.changes.backup.client import BucketClient
from smartgw.state.buckets import BucketKind

MONITORING_PORT = 8222
"""The conventional port of a NATS server's HTTP monitoring endpoint."""

EXAMPLES = """\
Run this on a gateway's machine. It connects to NATS with the gateway's own
settings. Some buckets are only created when they are first needed.

If a NATS server offers monitoring on port 8222, the command also warns when
that server acknowledges writes before they are on disk.

examples:
  smartgw debug buckets --config /etc/smartgw/smartgw.toml
  smartgw debug buckets set --replicas 3
"""


def run(args: argparse.Namespace) -> int:
    previous: dict[str, str] = {}

    async def describe(client: BucketClient) -> dict[str, dict[str, int] | None]:
        buckets: dict[str, dict[str, int] | None] = {}
        for kind in BucketKind:
            bucket = await client.info(kind)
            if bucket is not None and args.replicas not in (None, bucket.replicas):
                previous[client.name(kind)] = f"{bucket.replicas} -> "
                await client.set_replicas(kind, args.replicas)
                bucket = await client.info(kind)
            buckets[client.name(kind)] = (
                None
                if bucket is None
                else {"revision": bucket.revision, "replicas": bucket.replicas}
            )
        return buckets

    settings = load_settings(args)
    buckets = with_nats(settings, config_path(args), describe)
    for server in filter(_defers_sync, settings.nats.servers):
        warning = (
            f"warning: a power loss can undo acknowledged changes on {server}; add "
            "`sync_interval: always` to that server's jetstream block, and restart it"
        )
        report([warning], sys.stderr)
    lines = (
        f"{name}: does not exist"
        if info is None
        else f"{name}: revision {info['revision']:,}, "
        f"replicas: {previous.get(name, '')}{info['replicas']}"
        for name, info in buckets.items()
    )
    return print_result(args, {"buckets": buckets}, "\n".join(lines))


def _defers_sync(server: str) -> bool:
    """Return whether a NATS server is known to acknowledge writes before they are on disk.

    NATS reveals this only to its system account and on its optional monitoring port.
    """
    url = urlsplit(server)
    with (
        suppress(OSError, HTTPException, ValueError, LookupError, TypeError, AttributeError),
        closing(HTTPConnection(url.hostname or "", MONITORING_PORT, timeout=1)) as connection,
    ):
        connection.request("GET", "/varz")
        variables = json.loads(connection.getresponse().read(1 << 20))
        if variables["port"] == (url.port or 4222):  # the machine may run several servers
            return not variables["jetstream"]["config"].get("sync_always")
    return False


COMMAND = Command(
    epilog=EXAMPLES,
    run=run,
    defaults={"replicas": None},
    actions={
        "list": Command(help="list the buckets", arguments=(*CONFIG_OPTIONS, JSON)),
        "set": Command(
            help="change the replica count of all buckets",
            arguments=(
                argument(
                    "--replicas",
                    type=int,
                    choices=(1, 3, 5),
                    required=True,
                    help="number of NATS servers that store each bucket",
                ),
                *CONFIG_OPTIONS,
                JSON,
            ),
        ),
    },
)
