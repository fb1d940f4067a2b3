"""The text of each problem: what is wrong, what clients notice, and what to do (17.1, 17.6).

The names in braces are the facts of the fault. docs/runbooks.md has a section for each id.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from smartgw.base.telemetry.problem import PartFault, Problem, ProblemId, Severity, Subject

CRITICAL, WARNING, INFO = Severity.CRITICAL, Severity.WARNING, Severity.INFO

RUNBOOK: Final = "docs/runbooks.md"
"""The section of a problem has its id as anchor."""


@dataclass(frozen=True, slots=True)
class _Text:
    severity: Severity
    message: str
    effect: str
    next: str


_TEXTS: Final[dict[ProblemId, _Text]] = {
    ProblemId.APP_DOWN: _Text(
        CRITICAL,
        "No host of {cluster} serves {app}: {why}.",
        "{effect}",
        "{next}",
    ),
    ProblemId.APP_FAILING: _Text(
        CRITICAL,
        "{app} fails: {failed:,} of {requests:,} answers of the last minute are its own 5xx"
        "{where}.",
        "Clients get these errors.",
        "Read the log of the app. What it answered: smartgw apps show {app}",
    ),
    ProblemId.APP_SLOW: _Text(
        WARNING,
        "{app} answers in {now}, usually in {usual}{where}.",
        "Clients wait for it.",
        "{next}",
    ),
    ProblemId.APP_SUSPENDED: _Text(
        INFO,
        "{app} is suspended, and refused {refused:,} requests in the last minute.",
        "Its clients get 503.",
        "smartgw events shows who suspended it. To serve it: smartgw apps resume {app}",
    ),
    ProblemId.BUCKET_LOST: _Text(
        CRITICAL,
        "NATS has lost data: {why}.",
        "{effect}",
        "On a gateway's machine: smartgw restore --from-gateway, or smartgw restore FILE",
    ),
    ProblemId.BUS_DOWN: _Text(
        CRITICAL,
        "The bus is down: no connection to {addresses} ({why}).",
        "{hosts} known hosts serve on. New hosts and changes wait.",
        "On the machines of the bus: systemctl status nats-server",
    ),
    ProblemId.CATALOG_BYPASSED: _Text(
        WARNING,
        'App "{app}" {how}, which bypasses {catalog}.',
        "Callers can use the model without the catalog's keys or budgets.",
        "{next}",
    ),
    ProblemId.CERTIFICATE_EXPIRING: _Text(
        WARNING,
        "The certificate of {name} {ends}{why}.",
        "{effect}",
        "{next}",
    ),
    ProblemId.CERTIFICATE_MISSING: _Text(
        WARNING,
        "{name} has no certificate yet{why}.",
        "HTTPS fails for this name.",
        "See the reason and the next attempt: smartgw certs",
    ),
    ProblemId.CLIENTS_LIMITED: _Text(
        INFO,
        "{app} refused {refused:,} of {requests:,} requests of the last minute; {client} sent "
        "{share} % of them{limit}.",
        "This client gets 429. Others are served.",
        "If the client is welcome: smartgw apps set {app} --limit N",
    ),
    ProblemId.CLOCK_SKEW: _Text(
        WARNING,
        "The clock of {hosts} is wrong: {why}.",
        "Their messages are ignored, so they get no traffic.",
        "On their machines: timedatectl set-ntp true",
    ),
    ProblemId.CLUSTER_UNREACHABLE: _Text(
        CRITICAL,
        "{cluster} does not answer: {gateways} ({why}).",
        "Writes to {apps} get 502 or 504. Reads go to other clusters' hosts.{counts}",
        "On its machines ({addresses}): systemctl status 'smartgw@*'",
    ),
    ProblemId.CONFIG_REJECTED: _Text(
        WARNING,
        "{gateway} runs on the configuration of {loaded}. The new one is rejected: {why}",
        "The changes are not in force, and the gateway would not start again.",
        "Correct the file, then: smartgw check --config FILE && systemctl reload smartgw@a",
    ),
    ProblemId.DIRECTORY_DOWN: _Text(
        WARNING,
        "The directory of clusters cannot be read: {why}.",
        "{effect}",
        "Make {source} readable again; smartgw status --gateways shows the mode.",
    ),
    ProblemId.CLUSTER_KEY_PENDING: _Text(
        WARNING,
        "A key rotation is in progress, and these hosts have not confirmed both keys: {hosts}.",
        "A tunnel host without the new key cannot connect to gateways that use that key.",
        "Run smartgw cluster-keys, and start the offline hosts before you switch keys.",
    ),
    ProblemId.DIRECTORY_MISMATCH: _Text(
        WARNING,
        "The directory of clusters does not match this cluster: {why}.",
        "Peers refuse requests from here, or send none.",
        "Correct the entry of {cluster} in the directory.",
    ),
    ProblemId.DISK_FULL: _Text(
        WARNING,
        "A file for the next start cannot be written: {why}.",
        "Nothing fails now. After a restart without the bus, the gateway would know less.",
        "On the machine of {gateway}, see whether the disk is full: df -h",
    ),
    ProblemId.DOMAIN_UNPROVEN: _Text(
        INFO,
        "{domain} is not served, for its proof is missing: {why}.",
        "Clients of this domain get no answer from {app}.",
        "{next}",
    ),
    ProblemId.DS_MISMATCH: _Text(
        CRITICAL,
        "The DS at the parent matches no key of {zones}.",
        "Validating resolvers fail for all names there.",
        "Give the registrar the DS that this shows: smartgw zones check {zone}",
    ),
    ProblemId.ENROLMENT_REJECTED: _Text(
        WARNING,
        "The enrolment file is rejected: {why}.",
        "The previous list stays in force. New hosts are not trusted.",
        "A corrected file is read within 2 s. See its errors: smartgw check --config FILE",
    ),
    ProblemId.FIRST_USE: _Text(
        WARNING,
        "Hosts are trusted on first use, which is for development only.",
        "Anyone who reaches the bus can take an app's traffic.",
        'Set trust.mode = "enrolment", and enrol the hosts: smartgw enrol',
    ),
    ProblemId.FORGED_MESSAGES: _Text(
        WARNING,
        "{count:,} messages on the bus had a wrong key or signature in the last minute.",
        "They are ignored.",
        "The log of the gateway names the hosts. Restrict access to the bus.",
    ),
    ProblemId.CHANGE_FAILING: _Text(
        CRITICAL,
        "Requests to {app} began to fail with the change of generation {generation}{author}: "
        "{failed:,} of {requests:,} in the last minute.",
        "Clients get {status} {reason} from the gateway.",
        "{later}To undo the change: smartgw rollback {generation}",
    ),
    ProblemId.CHANGE_REFUSED: _Text(
        WARNING,
        "{gateway} refuses generation {generation}: {reason}.",
        "{effect}",
        "{next} To undo the change: smartgw rollback {generation}",
    ),
    ProblemId.ROLLOUT_STUCK: _Text(
        WARNING,
        "The rollout {rollout} cannot go on: {why}.",
        "Some callers keep its rules, and its records cannot be changed.",
        "smartgw rollout {rollout}",
    ),
    ProblemId.GATEWAY_CLOCK: _Text(
        WARNING,
        "The clock of this gateway is {minutes} minutes {side} that of the bus.",
        "It renews no DNS signatures, and secondaries may refuse it.",
        "On both machines: timedatectl set-ntp true",
    ),
    ProblemId.GATEWAY_OUTDATED: _Text(
        WARNING,
        "{gateway} of {cluster} has an old state: revision {revision}, not {wanted}.",
        "It does not know the last changes of apps, limits and zones.",
        "Its log says why. If it does not: systemctl try-restart 'smartgw@*' there.",
    ),
    ProblemId.GATEWAY_OVERLOADED: _Text(
        WARNING,
        "{gateway} has too much work: it runs {late} ms late.",
        "All apps are slower here.",
        "Add workers (processes.workers) or gateways.",
    ),
    ProblemId.GATEWAY_SILENT: _Text(
        WARNING,
        "{gateway} of {cluster} has not reported for {seconds} s.",
        "Its clients may get no answer.{left}",
        "On its machine: systemctl status 'smartgw@*'",
    ),
    ProblemId.HOST_DUPLICATE: _Text(
        WARNING,
        "Two processes are {host}: an older one still runs at {address}.",
        "Only the newer one gets requests.",
        "Stop the older one, or give it an id and a key of its own: smartgw keygen",
    ),
    ProblemId.HOST_FAILING: _Text(
        WARNING,
        "{host} fails every request for {app}: the last {failed:,} got {what}.",
        "{effect}",
        "{next}",
    ),
    ProblemId.HOST_NOT_ENROLLED: _Text(
        INFO,
        "The announcement of {hosts} is not trusted: {why}.",
        "They get no traffic.",
        "If they are yours: smartgw enrol HOST --key KEY --app APP",
    ),
    ProblemId.HOST_UNPROVEN: _Text(
        WARNING,
        "{host} did not prove its key: {address} is not the host ({why}).",
        "{effect}",
        "On its machine, find the program at this port: ss -ltnp 'sport = :{port}'",
    ),
    ProblemId.HOSTNAME_SHADOWED: _Text(
        CRITICAL,
        "{hostname} leads nowhere: {record} hides the wildcard of {zone}.",
        "Clients cannot find {app}.",
        "{next}",
    ),
    ProblemId.HOSTS_LOST: _Text(
        WARNING,
        "{lost} of {all} hosts of {cluster} are lost: {hosts} ({why}).",
        "{effect}",
        "On their machines{at}: {next}",
    ),
    ProblemId.HOSTS_RESTORED: _Text(
        INFO,
        "The hosts are those from {age} s ago, before the restart.",
        "They serve after a new proof. New hosts are unknown until the bus answers.",
        "Wait for the bus.",
    ),
    ProblemId.HOSTS_UNHEARD: _Text(
        WARNING,
        "Heartbeats from {hosts} are not reaching {gateway} while NATS is degraded.",
        "These hosts keep serving as long as they answer their challenges.",
        "Restore the NATS servers and the network between them. smartgw status lists them.",
    ),
    ProblemId.ISSUER_DOWN: _Text(
        WARNING,
        "The keys of a token issuer cannot be read: {why}.",
        "{effect}",
        "Make the issuer's key set readable again.",
    ),
    ProblemId.LIMIT_REACHED: _Text(
        WARNING,
        "{gateway} reached a limit in the last minute: {limits}.",
        "Requests wait, or get 503.",
        "{next}",
    ),
    ProblemId.LIMITER_DOWN: _Text(
        WARNING,
        "The store of the rate limits is down: {why}.",
        "{processes} count alone, so clients may send more. {effect}",
        "{next}",
    ),
    ProblemId.LOGS_DROPPED: _Text(
        WARNING,
        "{count:,} lines of the access log were dropped in the last minute.",
        "Clients notice nothing.",
        "On the machine of {gateway}, see whether the disk is full or slow: df -h; iostat -x 1",
    ),
    ProblemId.NAMES_CONTESTED: _Text(
        WARNING,
        "{count} names are claimed by more than one app.",
        "The first app has them. The others are not served there.",
        "smartgw apps shows the names. Remove them from one app.",
    ),
    ProblemId.NATS_DEGRADED: _Text(
        WARNING,
        "NATS server {server} {why}.",
        "NATS has lost redundancy. Hosts that answer their challenges keep serving.",
        "{next}",
    ),
    ProblemId.PLUGIN_FAILING: _Text(
        CRITICAL,
        "{what} of {app} failed for {failed:,} of {requests:,} requests of the last minute.",
        "These clients get a 5xx error.",
        "{next}",
    ),
    ProblemId.PORTS_EXHAUSTED: _Text(
        CRITICAL,
        "{gateway} has no free local port or file descriptor for new connections.",
        "Requests wait for a connection, or get 503.",
        "On the machine of {gateway}, see what has them: ss -s",
    ),
    ProblemId.REPORTS_REFUSED: _Text(
        WARNING,
        "The bus does not let {gateway} exchange reports with other gateways: {why}.",
        "Problems of other gateways may be missing here, and those of this one elsewhere.",
        "Allow its NATS user the two subjects that end in .report, as in infra/nats/nats.conf.",
    ),
    ProblemId.RESTART_NEEDED: _Text(
        INFO,
        "{gateway} needs a restart for changed settings: {settings}.",
        "The old values stay in force.",
        "On the machine of {gateway}: systemctl try-restart 'smartgw@*'",
    ),
    ProblemId.SECONDARY_LAGGING: _Text(
        WARNING,
        "DNS secondaries are behind: {servers}. {first} lacks {zones}, and {why}.",
        "They answer with old records, or not at all. Certificates and DNSSEC keys wait.",
        "Read the log of the secondary. For the serials: smartgw zones",
    ),
    ProblemId.SIGNATURES_EXPIRING: _Text(
        WARNING,
        "The signatures of {zones} were not renewed.",
        "Secondaries get no refresh from {fresh}. Resolvers fail from {end}.",
        "A renewal needs the shared state and a right clock. The log says which is missing.",
    ),
    ProblemId.STATE_DOWN: _Text(
        WARNING,
        "The shared state cannot be followed: {why}.",
        "{effect}",
        "{next}",
    ),
    ProblemId.STATE_UNREADABLE: _Text(
        WARNING,
        "This version cannot read {count} of the records of the shared state: {records}.",
        "They are not in force at this gateway.",
        "Upgrade this gateway, or write the records again.",
    ),
    ProblemId.STATE_UNREPLICATED: _Text(
        WARNING,
        "The shared state is kept by {there} NATS servers, not {wanted}.",
        "If one more server fails, changes are refused.",
        "On a gateway's machine: smartgw buckets --replicas {wanted}",
    ),
    ProblemId.TUNNELS_MISSING: _Text(
        WARNING,
        "Only {there} of {all} hosts that dial have a tunnel to place {place} of {gateway}.",
        "Requests here go to fewer hosts, and some apps may get 503.",
        "Have the load balancer spread connections of one address, or set tunnels.url.",
    ),
    ProblemId.WORKER_CRASHING: _Text(
        WARNING,
        "{serving} of {all} workers of {gateway} serve.",
        "The others are being replaced. Their connections were lost.",
        "The log of the gateway says why they ended.",
    ),
    ProblemId.ZONE_REJECTED: _Text(
        WARNING,
        "{count} DNS zones are not in force as last written: {zones} ({why}).",
        "They are answered as before.",
        "The log of the gateway has the error. Write the zone again.",
    ),
    ProblemId.ZONES_LOADING: _Text(
        INFO,
        "The DNS zones are still loading; {waiting} are left.",
        "DNS queries get no answer yet.",
        "Wait.",
    ),
}


USUAL: Final = {kind: text.severity for kind, text in _TEXTS.items()}
"""The severity of each problem, unless its fault has another one."""


def described(fault: PartFault, own: Subject) -> Problem:
    """Return the problem of a fault. `own` is the gateway itself."""
    text = _TEXTS[fault.id]
    facts = {"gateway": own.name.rpartition("/")[2], **fault.facts}
    return Problem(
        fault.id,
        subject=own if fault.subject is None else fault.subject,
        severity=fault.severity or text.severity,
        message=_filled(text.message, facts),
        effect=_filled(text.effect, facts),
        next=_filled(text.next, facts),
        requests=fault.requests,
    )


def _filled(text: str, facts: Mapping[str, object]) -> str:
    """Return the text with its facts. Some quote strangers, or files whose name is no text."""
    filled = text.format_map(facts)
    return filled if filled.isprintable() else filled.encode("unicode_escape").decode("ascii")
