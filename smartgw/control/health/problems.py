"""The problems that belong to no feature (contract 17.1, 17.6)."""

from smartgw.base.telemetry.problem import ProblemType, Severity
from smartgw.state.problems import (
    BUCKET_LOST,
    DISK_FULL,
    HOSTNAME_CONFLICT,
    NATS_DOWN,
    STATE_DOWN,
    STATE_UNREADABLE,
    STATE_UNREPLICATED,
)

GATEWAY_OVERLOADED = ProblemType(
    id="gateway_overloaded",
    severity=Severity.WARNING,
    message="{gateway} has too much work: it runs {late} ms late.",
    effect="All apps are slower here.",
    next="Add workers (processes.workers) or gateways.",
)
APP_FAILING = ProblemType(
    id="app_failing",
    severity=Severity.CRITICAL,
    message="{app} fails: {failed:,} of {requests:,} answers of the last minute are its own 5xx"
    "{where}.",
    effect="Clients get these errors.",
    next="Read the log of the app. What it answered: smartgw apps show {app}",
    symptom=True,
)
APP_SLOW = ProblemType(
    id="app_slow",
    severity=Severity.WARNING,
    message="{app} answers in {now}, usually in {usual}{where}.",
    effect="Clients wait for it.",
    next="{next}",
    caused_by=(GATEWAY_OVERLOADED,),
    symptom=True,
)
APP_SUSPENDED = ProblemType(
    id="app_suspended",
    severity=Severity.INFO,
    message="{app} is suspended, and refused {refused:,} requests in the last minute.",
    effect="Its clients get 503.",
    next="smartgw events shows who suspended it. To serve it: smartgw apps resume {app}",
)
CHANGE_REJECTED = ProblemType(
    id="change_rejected",
    severity=Severity.WARNING,
    message="{gateway} refuses generation {generation}: {reason}.",
    effect="{effect}",
    next="{next} To undo the change: smartgw rollback {generation}",
)
CLIENTS_RATE_LIMITED = ProblemType(
    id="clients_rate_limited",
    severity=Severity.INFO,
    message="{app} refused {refused:,} of {requests:,} requests of the last minute; {client} sent "
    "{share} % of them{limit}.",
    effect="This client gets 429. Others are served.",
    next="If the client is welcome: smartgw apps set {app} --limit N",
)
CONFIG_REJECTED = ProblemType(
    id="config_rejected",
    severity=Severity.WARNING,
    message="{gateway} runs on the configuration of {loaded}. The new one is rejected: {why}",
    effect="The changes are not in force, and the gateway would not start again.",
    next="Correct the file, then: smartgw check --config FILE && systemctl reload smartgw@a",
)
GATEWAY_OUTDATED = ProblemType(
    id="gateway_outdated",
    severity=Severity.WARNING,
    message="{gateway} of {cluster} has an old state: revision {revision}, not {wanted}.",
    effect="It does not know the last changes of apps, limits and zones.",
    next="Its log says why. If it does not: systemctl try-restart 'smartgw@*' there.",
)
GATEWAY_NOT_REPORTING = ProblemType(
    id="gateway_not_reporting",
    severity=Severity.WARNING,
    message="{gateway} of {cluster} has not reported for {seconds} s.",
    effect="Its clients may get no answer.{left}",
    next="On its machine: systemctl status 'smartgw@*'",
    caused_by=(NATS_DOWN,),
    symptom=True,
)
HOST_FAILING = ProblemType(
    id="host_failing",
    severity=Severity.WARNING,
    message="{host} fails every request for {app}: the last {failed:,} got {what}.",
    effect="{effect}",
    next="{next}",
)
ISSUER_DOWN = ProblemType(
    id="issuer_down",
    severity=Severity.WARNING,
    message="The keys of a token issuer cannot be read: {why}.",
    effect="{effect}",
    next="Make the issuer's key set readable again.",
)
REDIS_DOWN = ProblemType(
    id="redis_down",
    severity=Severity.WARNING,
    message="The store of the rate limits is down: {why}.",
    effect="{processes} count alone, so clients may send more. {effect}",
    next="{next}",
)
LIMIT_REACHED = ProblemType(
    id="limit_reached",
    severity=Severity.WARNING,
    message="{gateway} reached a limit in the last minute: {limits}.",
    effect="Requests wait, or get 503.",
    next="{next}",
)
LOGS_DROPPED = ProblemType(
    id="logs_dropped",
    severity=Severity.WARNING,
    message="{count:,} lines of the access log were dropped in the last minute.",
    effect="Clients notice nothing.",
    next="On the machine of {gateway}, see whether the disk is full or slow: df -h; iostat -x 1",
)
NATS_DEGRADED = ProblemType(
    id="nats_degraded",
    severity=Severity.WARNING,
    message="NATS server {server} {why}.",
    effect="NATS has lost redundancy. Hosts that answer their challenges keep serving.",
    next="{next}",
    caused_by=(NATS_DOWN,),
)
PLUGIN_FAILING = ProblemType(
    id="plugin_failing",
    severity=Severity.CRITICAL,
    message="{what} of {app} failed for {failed:,} of {requests:,} requests of the last minute.",
    effect="These clients get a 5xx error.",
    next="{next}",
)
PORTS_EXHAUSTED = ProblemType(
    id="ports_exhausted",
    severity=Severity.CRITICAL,
    message="{gateway} has no free local port or file descriptor for new connections.",
    effect="Requests wait for a connection, or get 503.",
    next="On the machine of {gateway}, see what has them: ss -s",
)
REPORTS_DENIED = ProblemType(
    id="reports_denied",
    severity=Severity.WARNING,
    message="The bus does not let {gateway} exchange reports with other gateways: {why}.",
    effect="Problems of other gateways may be missing here, and those of this one elsewhere.",
    next="Allow its NATS user the two subjects that end in .report, as in infra/nats/nats.conf.",
)
RESTART_REQUIRED = ProblemType(
    id="restart_required",
    severity=Severity.INFO,
    message="{gateway} needs a restart for changed settings: {settings}.",
    effect="The old values stay in force.",
    next="On the machine of {gateway}: systemctl try-restart 'smartgw@*'",
)
WORKER_CRASHING = ProblemType(
    id="worker_crashing",
    severity=Severity.WARNING,
    message="{serving} of {all} workers of {gateway} serve.",
    effect="The others are being replaced. Their connections were lost.",
    next="The log of the gateway says why they ended.",
)

CORE_PROBLEMS = (
    APP_FAILING,
    APP_SLOW,
    APP_SUSPENDED,
    BUCKET_LOST,
    NATS_DOWN,
    CHANGE_REJECTED,
    CLIENTS_RATE_LIMITED,
    CONFIG_REJECTED,
    DISK_FULL,
    GATEWAY_OUTDATED,
    GATEWAY_OVERLOADED,
    GATEWAY_NOT_REPORTING,
    HOST_FAILING,
    ISSUER_DOWN,
    REDIS_DOWN,
    LIMIT_REACHED,
    LOGS_DROPPED,
    HOSTNAME_CONFLICT,
    NATS_DEGRADED,
    PLUGIN_FAILING,
    PORTS_EXHAUSTED,
    REPORTS_DENIED,
    RESTART_REQUIRED,
    STATE_DOWN,
    STATE_UNREADABLE,
    STATE_UNREPLICATED,
    WORKER_CRASHING,
)
