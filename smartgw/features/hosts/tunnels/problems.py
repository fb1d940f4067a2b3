"""Problem types for tunneled hosts."""

from smartgw.telemetry.problem import ProblemType, Severity

CLUSTER_KEY_PENDING = ProblemType(
    id="cluster_key_pending",
    severity=Severity.WARNING,
    message="A key rotation is in progress, and these hosts have not confirmed both keys: {hosts}.",
    effect="A tunnel host without the new key cannot connect to gateways that use that key.",
    next="Run smartgw gateways cluster-keys, and start the offline hosts before you switch keys.",
)
TUNNELS_MISSING = ProblemType(
    id="tunnels_missing",
    severity=Severity.WARNING,
    message="Only {there} of {all} tunnel hosts are connected to replica {replica} of {gateway}.",
    effect=(
        "This replica can use fewer hosts. It forwards the requests of an app without any to "
        "another gateway if it can, and otherwise responds with 503."
    ),
    next=(
        "Check that the hosts can reach this gateway. Behind a load balancer, spread the "
        "connections from a single address across gateways, or set tunnels.url."
    ),
)
