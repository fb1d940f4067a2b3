"""Problems of tunnel hosts."""

from smartgw.base.telemetry.problem import ProblemType, Severity

CLUSTER_KEY_PENDING = ProblemType(
    id="cluster_key_pending",
    severity=Severity.WARNING,
    message="A key rotation is in progress, and these hosts have not confirmed both keys: {hosts}.",
    effect="A tunnel host without the new key cannot connect to gateways that use that key.",
    next="Run smartgw cluster-keys, and start the offline hosts before you switch keys.",
)
TUNNELS_MISSING = ProblemType(
    id="tunnels_missing",
    severity=Severity.WARNING,
    message="Only {there} of {all} hosts that dial have a tunnel to place {place} of {gateway}.",
    effect="Requests here go to fewer hosts, and some apps may get 503.",
    next="Have the load balancer spread connections of one address, or set tunnels.url.",
)
