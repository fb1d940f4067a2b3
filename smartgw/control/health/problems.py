"""The problem types of the core, which belong to no feature."""

from smartgw.state.problems import (
    BUCKET_LOST,
    CHANGE_NOT_APPLIED,
    CHANGES_BLOCKED,
    DISK_FULL,
    HOSTNAME_CONFLICT,
    NATS_DEGRADED,
    NATS_DOWN,
    STATE_STALE,
)
from smartgw.telemetry.problem import (
    ProblemKey,
    ProblemType,
    Severity,
    Subject,
    SubjectKind,
    TenantText,
)


def outage_key(cluster: str) -> ProblemKey:
    """Return the problem of an unreachable cluster, under which features show its effects."""
    return "cluster_unreachable", Subject(SubjectKind.CLUSTER, cluster)


GATEWAY_OVERLOADED = ProblemType(
    id="gateway_overloaded",
    severity=Severity.WARNING,
    message="{gateway} is overloaded: its event loop lags by {late} ms.",
    effect="Requests to all apps through this gateway are slower.",
    next="Add workers (processes.workers) or gateways.",
)
CLIENTS_RATE_LIMITED = ProblemType(
    id="clients_rate_limited",
    severity=Severity.INFO,
    message=(
        "{app} rate limited {refused:,} of {requests:,} requests in the last minute; {client} "
        "sent {share}% of them{limit}."
    ),
    effect="This client gets 429. Other clients are not affected.",
    next="If the traffic is legitimate, raise {fix}",
    tenant_text=TenantText(),
    needs_quorum=True,
)
CONFIG_REJECTED = ProblemType(
    id="config_rejected",
    severity=Severity.WARNING,
    message=(
        "{gateway} is still using the configuration loaded at {loaded}, because the new "
        "configuration is invalid: {why}"
    ),
    effect="The changes are not applied, and the gateway would fail to restart.",
    next=(
        "Fix the file on {gateway}, test it with `smartgw config check --config FILE`, and run: "
        "{reload_command}"
    ),
)
GATEWAY_NOT_REPORTING = ProblemType(
    id="gateway_not_reporting",
    severity=Severity.WARNING,
    message="{gateway} in cluster {cluster} has not reported for {seconds} s.",
    effect="Its clients may get no response.{left}",
    next="Check that it is running on its machine: {status_command}",
    caused_by=(NATS_DOWN,),
    symptom=True,
)
ISSUER_DOWN = ProblemType(
    id="issuer_down",
    severity=Severity.WARNING,
    message="A token issuer's signing keys cannot be loaded: {why}.",
    effect="{effect}",
    next="Check that the issuer's JWKS file or URL is accessible and valid.",
)
REDIS_DOWN = ProblemType(
    id="redis_down",
    severity=Severity.WARNING,
    message="Redis for rate limiting is unavailable: {why}.",
    effect="Local counters are in use in {processes}, so clients may exceed their limits. {effect}",
    next="{next}",
    next_supervised=(
        "Unless you use your own Redis, read {logs}/valkey.log on {gateway}. If Valkey cannot "
        "load data/valkey/dump.rdb, delete that file, which may reset the budgets."
    ),
)
LIMIT_REACHED = ProblemType(
    id="limit_reached",
    severity=Severity.WARNING,
    message="{gateway} has reached a limit: {limits}.",
    effect="Requests are delayed or get 503.",
    next="{next}",
)
JOB_FAILING = ProblemType(
    id="job_failing",
    severity=Severity.WARNING,
    message='On {gateway}, the background job "{job}" keeps failing with {kind}.',
    effect="The gateway keeps retrying it, but that job's work is delayed or not done.",
    next="This is a bug. Report it with the traceback from {output}.",
    next_supervised="This is a bug. Report it with the traceback from that machine's {logs}.",
)
LOGS_DROPPED = ProblemType(
    id="logs_dropped",
    severity=Severity.WARNING,
    message="{count:,} access log lines were dropped in the last minute.",
    effect="Clients are not affected.",
    next="Check whether the disk on {gateway} is full or slow: df -h; iostat -x 1",
)
MEMORY_FULL = ProblemType(
    id="memory_full",
    severity=Severity.CRITICAL,
    message="On {gateway}, {why}.",
    effect="New connections are refused, and the gateway is not ready.",
    next="{next}",
)
PROCESS_REPLACED = ProblemType(
    id="process_replaced",
    severity=Severity.WARNING,
    message="{gateway} has replaced a full process {times} in the last hour. Most recently, {why}.",
    effect="The old process's connections were lost. This notice ends after an hour.",
    next=(
        "If this keeps happening, give the gateway more memory. If it fills that too, report a "
        "memory leak, and include the gateway's log."
    ),
)
NOT_COMPILED = ProblemType(
    id="not_compiled",
    severity=Severity.INFO,
    message="{gateway} is running without compiled code.",
    effect="Each request takes much more CPU time, so the gateway can handle less traffic.",
    next="{fix}, then restart {gateway}: {restart_command}",
)
REPORTS_DENIED = ProblemType(
    id="reports_denied",
    severity=Severity.WARNING,
    message=(
        "NATS permissions prevent {gateway} from exchanging reports with other gateways: {why}."
    ),
    effect=(
        "This gateway may not show other gateways' problems, and they may not show its problems."
    ),
    next=(
        "Grant the gateway's NATS user the two subjects that end in .report, as in "
        "infra/nats/nats.conf."
    ),
)
PYTHON_CHANGED = ProblemType(
    id="python_changed",
    severity=Severity.WARNING,
    message="The Python that runs {machines} has been removed or replaced.",
    effect="Traffic continues, but the next start needs a package index to repair the service.",
    next="On each affected machine, run the installer again: sudo /opt/smartgw/install",
)
RESTART_REQUIRED = ProblemType(
    id="restart_required",
    severity=Severity.INFO,
    message="{gateway} must be restarted to apply these settings: {settings}.",
    effect="The old values remain active.",
    next="To restart {gateway}: {restart_command}",
    next_supervised="To restart {gateway} without dropping connections: {restart_command}",
)
ROTATION_UNFINISHED = ProblemType(
    id="rotation_unfinished",
    severity=Severity.WARNING,
    message="The rotation of the {title} is unfinished: {why}.",
    effect="The old key is still accepted. Requests are not affected.",
    next="{next}",
)
SETTING_MISSING = ProblemType(
    id="setting_missing",
    severity=Severity.WARNING,
    message="{gateway} needs the shared setting {setting}, which is not set.",
    effect="{effect}",
    next="Run: smartgw config set {setting}={example}",
    needs_quorum=True,
)
PROCESS_FAILING = ProblemType(
    id="process_failing",
    severity=Severity.WARNING,
    message="On {gateway}, {why}",
    effect="{effect}",
    next="For the cause, read {output}.",
    next_supervised="On that machine, read {output} and the files in {logs}.",
)

CORE_PROBLEMS = (
    BUCKET_LOST,
    NATS_DOWN,
    CLIENTS_RATE_LIMITED,
    CHANGE_NOT_APPLIED,
    CHANGES_BLOCKED,
    CONFIG_REJECTED,
    DISK_FULL,
    GATEWAY_OVERLOADED,
    GATEWAY_NOT_REPORTING,
    ISSUER_DOWN,
    JOB_FAILING,
    REDIS_DOWN,
    LIMIT_REACHED,
    LOGS_DROPPED,
    MEMORY_FULL,
    HOSTNAME_CONFLICT,
    NATS_DEGRADED,
    NOT_COMPILED,
    PYTHON_CHANGED,
    REPORTS_DENIED,
    RESTART_REQUIRED,
    ROTATION_UNFINISHED,
    SETTING_MISSING,
    STATE_STALE,
    PROCESS_FAILING,
    PROCESS_REPLACED,
)
