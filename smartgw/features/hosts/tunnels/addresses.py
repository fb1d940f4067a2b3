"""The URLs at which hosts reach a cluster, and the keys that they pin there."""

from collections.abc import Sequence
from ipaddress import ip_address

from smartgw.control.context import Context
from smartgw.features.hosts.settings import TunnelsConfig
from smartgw.features.hosts.tunnels.keys import KeyTracker
from smartgw.features.hosts.tunnels.replicas import Siblings
from smartgw.settings.values import split_host_port
from smartgw_hosts.joining.token import MAX_URLS
from smartgw_hosts.protocol.addresses import format_authority


class ClusterAddresses:
    """Tells hosts where to connect, in join tokens and in responses to check-ins."""

    def __init__(self, gateway: Context, siblings: Siblings, keys: KeyTracker) -> None:
        self._gateway = gateway
        self._siblings = siblings
        self._keys = keys

    def address_of(self, cluster_id: str) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Return the URLs at which hosts reach a cluster, and the keys to pin there.

        There are no URLs if this gateway knows none, and no keys if no pin is needed.
        """
        if cluster_id == self._gateway.settings.cluster:
            urls, pins = self._own_address()
        else:
            urls, pins = self._peer_address(cluster_id)
        if self._gateway.extensions.host_access is not None and pins:
            urls = self._gateway.extensions.host_access.gateway_urls(cluster_id) or urls
        return tuple(dict.fromkeys(urls))[:MAX_URLS], pins

    def _peer_address(self, cluster_id: str) -> tuple[Sequence[str], tuple[str, ...]]:
        peer = self._gateway.view.peers.get(cluster_id)
        if peer is None:
            return (), ()
        if not peer.plain:
            return [entry.url for entry in peer.gateways], tuple(key.text for key in peer.keys)
        # Gateways accept tunnels without TLS only from their own machine.
        local = [
            entry.url
            for entry in peer.gateways
            if (
                ip_address(entry.host).is_loopback
                if entry.is_ip_address
                else entry.host == "localhost"
            )
        ]
        return local, ()

    def _own_address(self) -> tuple[Sequence[str], tuple[str, ...]]:
        settings, view = self._gateway.settings, self._gateway.view
        listen, local = settings.listen, settings.section(TunnelsConfig)
        if listen.peers is not None:
            bound, port = split_host_port(listen.peers)
            names = (*local.server_names, *sorted(view.gateway_names), *settings.hostnames, bound)
            own = None if view.clusters is None else view.clusters.get(settings.cluster)
            others = (
                *(entry.url for entry in (own.gateways if own else ())),
                *(url for report in self._siblings.reports() for _, url in report.replicas),
            )
            urls = [f"https://{format_authority(names[0], port)}"]
            urls += (url for url in others if url.startswith("https:"))
            return urls, tuple(key.text for key in self._keys.cluster_keys)
        if listen.https and settings.hostnames:
            return [f"https://{settings.hostnames[0]}:{split_host_port(listen.https[0])[1]}"], ()
        return [f"http://{format_authority(*split_host_port(listen.http[0]))}"], ()
