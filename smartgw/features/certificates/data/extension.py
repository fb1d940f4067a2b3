"""Adds HTTPS to the data plane when `listen.https` is set."""

from pathlib import Path
from typing import Final

from smartgw.features.certificates.data.source_plan import SourcePlan
from smartgw.features.certificates.data.supplied import CERTIFICATES
from smartgw.proxy.worker.data_plane import LocalDataPlane
from smartgw.proxy.worker.topics import KeyedTopic, Stage, Topic
lazy from smartgw.features.certificates.data.store import Https
lazy from smartgw_certs.pending import PendingOrder

RECORDS_FILE: Final = Topic[Path]("certificate file", Stage.FIRST, in_control_process=True)
"""The file with the certificates that the gateways have ordered."""
ORDERS: Final[KeyedTopic[PendingOrder]] = KeyedTopic(
    "certificate orders", Stage.FIRST, acknowledged=True, in_control_process=True
)
"""The orders whose ACME challenges must be answered, by record key."""
SOURCE_PLAN: Final = Topic[SourcePlan]("certificate plan", Stage.FIRST, in_control_process=True)
"""Published only on a remote gateway."""


def install(plane: LocalDataPlane) -> None:
    """Add the HTTPS server and its filters."""
    if plane.settings.listen.https:
        https = Https(plane)
        plane.extensions.append(https)
        plane.handlers.subscribe(RECORDS_FILE, https.serve_records)
        plane.handlers.subscribe(SOURCE_PLAN, https.set_source_plan)
        plane.handlers.subscribe(ORDERS, https.update_orders)
        plane.handlers.subscribe(CERTIFICATES, https.update_supplied)
