"""The controller's main loop: watch, translate, apply, and report."""

import asyncio
import logging
import secrets
import socket
import time
from collections.abc import Callable, Collection, Coroutine
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

from smartgw.client.client import segment
from smartgw.kubernetes.admin_client import AdminClient, Unavailable
from smartgw.kubernetes.applier import Applier
from smartgw.kubernetes.backend_tls import TlsPolicies, ca_config_maps
from smartgw.kubernetes.ingress import missing_secrets
from smartgw.kubernetes.lease import Lease
from smartgw.kubernetes.model import ApplyOutcome, Backend, Translation, TranslationSettings
from smartgw.kubernetes.objects import Objects
from smartgw.kubernetes.references import names_unknown_policy
from smartgw.kubernetes.release import Release
from smartgw.kubernetes.reporter import Report, Reporter, rejections
from smartgw.kubernetes.translation import translate
from smartgw.kubernetes.watch import Watch
from smartgw_hosts.backoff import Backoff
from smartgw_hosts.containers.kubernetes.client import ApiError, Client
from smartgw_hosts.containers.kubernetes.external_names import ExternalNames
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import Tasks, wait_at_most

logger = logging.getLogger(__name__)

_COALESCE_SECONDS: Final = 0.05
_RESYNC_SECONDS: Final = 10.0
_MISSING_POLICY_POLL_SECONDS: Final = 2.0
_RETRY_SECONDS: Final = 1.0
_PROBE_SECONDS: Final = 5.0
_MAX_FAILED_PROBES: Final = 3
_PODS_TIMEOUT: Final = 2.0
_PODS_POLL_SECONDS: Final = 0.05
_PODS_SETTLE_SECONDS: Final = 0.2
"""Time for the other nodes' agents and the other gateways to catch up with the first."""


@dataclass(frozen=True, slots=True)
class Options:
    """The controller's configuration.

    Attributes:
        namespace: the namespace of the chart's Service.
        release: the name of the chart's Service.
        holder: this controller's name in the labels of apps, or None for the gateways' cluster.
        addresses: the addresses to publish for Ingresses instead of the Service's.
    """

    namespace: str
    release: str
    policy: TranslationSettings
    holder: str | None = None
    addresses: tuple[str, ...] = ()


async def run(
    client: Client, api: AdminClient, options: Options, *, on_ready: Callable[[], None]
) -> None:
    """Run one replica until canceled. `on_ready` is called once all objects have been listed."""
    changed = asyncio.Event()
    watch = Watch(client, on_change=changed.set)
    lease = Lease(
        client,
        namespace=options.namespace,
        name=f"{options.release}-controller",
        identity=f"{socket.gethostname()}_{secrets.token_hex(4)}",
    )
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(watch.run())
        # A replica that cannot read everything must not take the Lease from one that can.
        while not watch.complete:
            await wait_at_most(changed, _RETRY_SECONDS)
            changed.clear()
        logger.info("listed all Kubernetes objects")
        on_ready()
        await _while_connected(
            api, lambda: lease.run(lambda: Leader(client, api, watch, options).run(changed))
        )


async def _while_connected(
    api: AdminClient, work: Callable[[], Coroutine[object, object, None]]
) -> None:
    """Run `work` whenever the gateways' API responds, and cancel it after several failed probes.

    Only a successful probe starts it again, so replicas that are all cut off do not take turns.
    """
    log = RateLimitedLogger(60, logger)

    async def probe() -> bool:
        try:
            await api.with_timeout(_PROBE_SECONDS).get("/api/v3/listener-pool")
        except Unavailable as error:
            log(logging.WARNING, "gateway", f"cannot use the gateways' API: {error}; retrying")
            return False
        return True

    while True:
        if await probe():
            async with asyncio.TaskGroup() as tasks:
                working = tasks.create_task(work())
                failures = 0
                while failures < _MAX_FAILED_PROBES:
                    await asyncio.sleep(_PROBE_SECONDS)
                    failures = 0 if await probe() else failures + 1
                logger.warning("this replica will not lead until it can use the gateways' API")
                working.cancel()
        await asyncio.sleep(_PROBE_SECONDS)


class Leader:
    """The work of one term as leader. It inherits no state from earlier terms."""

    def __init__(self, client: Client, api: AdminClient, watch: Watch, options: Options) -> None:
        self._api = api
        self._watch = watch
        self._options = options
        self._release = Release(client, watch, namespace=options.namespace, name=options.release)
        self._reporter = Reporter(client, watch)
        self._names = ExternalNames()
        self._tls_policies = TlsPolicies(Objects())
        self._applier: Applier | None = None
        self._policy = options.policy
        self._lacks_policy = False
        self._input: tuple[Objects, TranslationSettings] | None = None
        self._translation = Translation()
        self._outcome: ApplyOutcome | None = None
        self._log = RateLimitedLogger(60, logger)

    async def run(self, changed: asyncio.Event) -> None:
        """Reconcile whenever `changed` is set, and periodically, until canceled."""
        async with Tasks() as tasks:
            self._reporter.start(tasks)
            tasks.supervise(lambda: self._names.run(changed.set), name="external names")
            resync_at = 0.0
            backoff = Backoff(_RETRY_SECONDS, _RESYNC_SECONDS)
            while True:
                changed.clear()
                resync = time.monotonic() >= resync_at
                if not self._watch.complete:
                    await asyncio.sleep(_RETRY_SECONDS)
                elif await self._try_reconcile(resync=resync):
                    if resync:
                        resync_at = time.monotonic() + _RESYNC_SECONDS
                    backoff.reset()
                    if not (self._outcome and self._outcome.pending):
                        limit = (
                            _MISSING_POLICY_POLL_SECONDS if self._lacks_policy else _RESYNC_SECONDS
                        )
                        await wait_at_most(changed, min(limit, resync_at - time.monotonic()))
                    await asyncio.sleep(_COALESCE_SECONDS)
                else:
                    # A write may have been applied although it failed, so read everything again.
                    resync_at = 0.0
                    await asyncio.sleep(backoff.next_delay())

    async def _try_reconcile(self, *, resync: bool) -> bool:
        try:
            await self._reconcile(resync=resync)
        except Unavailable as error:
            self._log(
                logging.WARNING, "gateway", f"cannot use the gateways' API: {error}; retrying"
            )
        except ApiError as error:
            self._log(
                logging.WARNING, "kubernetes", f"cannot use the API server: {error}; retrying"
            )
        except Exception as error:
            self._log(
                logging.ERROR, type(error).__name__, "cannot reconcile; retrying", error=error
            )
        else:
            return True
        return False

    async def _reconcile(self, *, resync: bool) -> None:
        """Apply the current objects. With `resync`, first reread what is not watched."""
        if resync or self._applier is None:
            self._applier = await self._refresh()
        objects = self._watch.objects()
        # Read after the objects, so that a policy created before its annotation is never missing.
        self._lacks_policy = names_unknown_policy(objects, self._policy)
        if resync or self._lacks_policy:
            self._policy = replace(self._policy, named_policies=await self._api.named_policies())
        policy = replace(
            self._policy,
            local_gateways=(self._options.namespace, self._options.release) in objects.services,
            site_tenants=self._applier.site_tenants(),
            site_certificates=self._applier.site_certificates(),
        )
        named = missing_secrets(objects, policy)
        named_secrets = await self._watch.named("Secret", named, reread=resync)
        config_maps = await self._watch.named("ConfigMap", ca_config_maps(objects), reread=resync)
        if policy.external_networks:
            self._names.follow(
                (namespace, target)
                for (namespace, _), service in objects.services.items()
                if (target := service.spec.get("externalName"))
            )
        objects = replace(
            objects,
            secrets={**objects.secrets, **named_secrets},
            config_maps=config_maps,
            external_names=self._names.addresses,
        )

        previous = self._translation
        if (objects, policy) != self._input:
            # A long translation must not keep the Lease from being renewed.
            self._translation = await asyncio.to_thread(translate, objects, policy)
            self._tls_policies = TlsPolicies(objects)
            self._input = (objects, policy)
        translation = self._translation
        outcome = self._outcome
        if resync or outcome is None or outcome.pending or translation != previous:
            outcome = await self._applier.apply(
                translation,
                policy,
                prepare=self._await_pods,
                targeted_ports=self._release.targeted_ports(),
            )
            self._outcome = outcome

        service_errors = await self._release.write_services(
            outcome.ports, translation.services, retry=resync
        )
        await self._release.write_backends(
            outcome.backends, self._tls_policies, rejections(translation, outcome), reread=resync
        )
        owners = {port.owner for port in translation.ports}
        report = Report(
            objects=objects,
            translation=translation,
            outcome=replace(outcome, service_errors=service_errors),
            addresses={owner: self._release.addresses(owner) for owner in owners},
            shared_addresses=self._options.addresses or self._release.addresses(),
        )
        self._reporter.publish(report)

    async def _await_pods(self, backends: Collection[Backend]) -> None:
        """Let the agents publish new backends before routes are pointed at them."""
        # A change that adds a guard must go through even if this fails or a Service has no pods.
        with suppress(ApiError, Unavailable, TimeoutError):
            async with asyncio.timeout(_PODS_TIMEOUT):
                added = await self._release.add_backends(backends, self._tls_policies)
                for app_id in added:
                    path = f"/api/v3/apps/{segment(app_id)}/host-presence"
                    while not (await self._api.get(path))["healthy_hosts"]:  # noqa: ASYNC110
                        await asyncio.sleep(_PODS_POLL_SECONDS)
                if added:
                    await asyncio.sleep(_PODS_SETTLE_SECONDS)

    async def _refresh(self) -> Applier:
        gateway = await self._api.get("/api/v3/listener-pool")
        self._policy = replace(self._policy, base_domains=tuple(gateway["base_domains"]))
        applier = self._applier or Applier(
            self._api,
            holder=self._options.holder or gateway["cluster"],
            # The ID of the gateways' cluster is unique, and stays valid in a rebuilt cluster.
            cluster_uid=self._cluster_uid() if self._options.holder else "",
        )
        await applier.refresh()
        return applier

    def _cluster_uid(self) -> str:
        """Return the UID of `kube-system`, which lasts exactly as long as the cluster."""
        namespace = self._watch.objects().namespaces.get(("", "kube-system"))
        return "" if namespace is None else namespace.uid
