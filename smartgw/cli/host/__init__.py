"""`smartgw host`: the sidecar that announces an app and forwards requests to it."""

from smartgw_hosts.nats_client.preload import import_nats_without_websockets

import_nats_without_websockets()
