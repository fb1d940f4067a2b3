"""Sample inputs for problem reports."""

from smartgw.control.health.heartbeat import subject_of
from smartgw_hosts.protocol.identity import Identity

EAST = Identity.from_seed(bytes(32))
SUBJECT = subject_of("east", "gw-1")
