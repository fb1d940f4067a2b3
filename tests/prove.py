"""The acceptance checks: `python -m tests.prove` lists them, with names it runs these.

Owns the table that maps each promise to the command that shows it. A command prints its figure
last and fails with an exit code other than 0. Some take minutes; none needs a network.
"""

import argparse
import json
import sys
from collections.abc import Sequence

from tests.budget_checks import BUDGETS
from tests.bundle_checks import BUNDLES
from tests.change_checks import CHANGES
from tests.checks import Check, drill, pytest, run, show
from tests.dns_checks import SECONDARIES
from tests.release_checks import RELEASES
from tests.rollout_checks import ROLLOUTS
from tests.route_checks import ROUTES
from tests.start_checks import START
from tests.tunnel_checks import TUNNELS

CHECKS = (
    *START,
    Check(
        "discovery",
        "Every bad bus message, key and address of the case files is refused for its reason.",
        pytest(
            *("tests/hosts/test_nats_cases.py", "tests/hosts/test_identity.py"),
            "tests/hosts/test_addresses.py",
        ),
    ),
    Check(
        "requests",
        "Every raw request of the corpus is answered or refused as it must be.",
        ("python", "-m", "tests.corpus", "tests/data/http1"),
    ),
    Check(
        "requests-tls",
        "The same raw requests over TLS.",
        ("python", "-m", "tests.corpus", "--tls", "tests/data/http1"),
    ),
    Check(
        "http2",
        "Hostile HTTP/2 of 51 kinds, with and without TLS, is refused or survived.",
        drill("http2"),
    ),
    Check(
        "h2spec",
        "No case of h2spec fails that nginx passes, but for what RFC 9113 allows. Needs h2spec.",
        drill("testers", "h2spec"),
    ),
    Check(
        "https-clients",
        "curl, httpx, Node, Firefox and Go's client use an app over HTTPS, where installed.",
        pytest("tests/smartgw/test_https_clients.py", "tests/drills/https_clients.py", "-rs"),
    ),
    Check(
        "https-floods",
        "Floods of resets, control and empty frames, narrow windows, heads of 1 MiB and half "
        "handshakes: 0 requests of others fail, their p99 at most 2x, memory at most +32 MiB, "
        "each named in a metric.",
        drill("https_floods"),
    ),
    Check(
        "certificates",
        "Gateways order, renew, share and forget certificates, with pebble as the authority.",
        ("python", "-m", "pytest", "-q", "tests/drills/ordered_certificates.py"),
    ),
    Check(
        "certificate-ways",
        "Base domains proven in our zone and by RFC 2136, apps' domains by HTTP and by delegation, "
        "while 15 % of nonces are refused: 20 of 20 certificates each. Needs root.",
        drill("certificate_ways"),
    ),
    Check(
        "certificate-holders",
        "50 names due at once at six gateways: 50 orders. Who orders is killed or frozen at each "
        "step: another always finishes, 0 late writes accepted, 0 names with two certificates.",
        drill("certificate_holders"),
    ),
    Check(
        "certificate-swaps",
        "2,000 handshakes while each second another certificate comes into force: 0 failed.",
        drill("https", "swaps"),
    ),
    Check(
        "certificate-renewals",
        "2,000 handshakes within a minute in which each second the gateway renews its certificate: "
        "0 failed, 0 requests broken.",
        drill("https", "renewals"),
    ),
    Check(
        "certificate-strangers",
        "100,000 handshakes, each for another name that nobody has: 0 orders, 0 look-ups, memory "
        "at most +1 MiB.",
        drill("https", "strangers"),
    ),
    Check(
        "certificate-names",
        "A gateway with 10,000 certificate files is ready after 3 s of CPU more than with one.",
        drill("https", "names"),
    ),
    Check(
        "certificates-sleeping",
        "100,000 certificates in the shared state: ready after at most 1.1x the work without them, "
        "at most 3 KiB of memory each, the first handshake of a name at most 5 ms longer.",
        drill("sleeping"),
    ),
    Check(
        "vault-rotation",
        "The vault's key is changed at two gateways under load: 0 clients fail.",
        drill("vault_rotation"),
    ),
    Check(
        "https-idle",
        "An idle TLS connection costs at most 24 KiB, and 48 KiB after a response of 64 KiB.",
        drill("https", "idle"),
    ),
    Check(
        "tls-profile",
        "sslyze: Mozilla's intermediate profile holds, but for what docs/tls.md explains.",
        drill("testers", "sslyze"),
    ),
    Check(
        "tls-findings",
        "testssl.sh finds nothing above LOW that docs/tls.md does not explain.",
        drill("testers", "testssl"),
    ),
    Check(
        "grpc",
        "gRPC of all four kinds, and gRPC-Web, reach a server behind a host that speaks HTTP/2.",
        pytest("tests/smartgw/proxy/test_grpc.py", "tests/smartgw/proxy/test_http2_hosts.py"),
    ),
    Check(
        "responses",
        "Every raw response of the corpus reaches the client as it must, or not at all.",
        ("python", "-m", "tests.corpus", "tests/data/responses"),
    ),
    Check(
        "responses-tls",
        "The same raw responses to clients over TLS.",
        ("python", "-m", "tests.corpus", "--tls", "tests/data/responses"),
    ),
    Check(
        "writes",
        "1,000 writes against hosts that die at every stage: none is executed twice.",
        pytest("tests/smartgw/proxy/test_writes.py"),
    ),
    Check(
        "impostors",
        "A host that is not what it says gets challenges at most, and status names why.",
        pytest("tests/smartgw/proxy/test_impostors.py"),
    ),
    Check(
        "takeover",
        "A program that takes over a killed host's port gets no request, 100 of 100.",
        pytest("tests/smartgw/proxy/test_impostors.py", "-k", "takeover"),
    ),
    Check(
        "challenges",
        "A challenge sent to an app's hostname, in any spelling, never reaches a host.",
        pytest("tests/smartgw/proxy/test_wellknown.py"),
    ),
    Check(
        "memory",
        "96 MiB with a stalled reader on either side: memory grows by less than 2 MiB.",
        pytest("tests/smartgw/proxy/test_streaming.py", "-k", "a_large_body"),
    ),
    Check(
        "replay",
        "Real reports against systems of this kind, each with the right behaviour.",
        pytest("tests/smartgw/proxy/test_replay_cases.py", "tests/smartgw/proxy/test_websocket.py"),
    ),
    Check(
        "browser",
        "Page, WebSocket and server-sent events work in a real browser through a gateway.",
        pytest("tests/smartgw/test_browser.py"),
    ),
    Check(
        "page",
        "The operators' page in a browser: each view at 360 pixels, in light and dark, without a "
        "finding of axe-core; all by keyboard; 100 updates keep focus and place.",
        pytest("tests/smartgw/test_page.py"),
    ),
    Check(
        "page-load",
        "10 operators' pages at a gateway with 10,000 hosts and 100,000 apps: p99 of traffic at "
        "most 1.5x that without them.",
        ("python", "-m", "tests.drills.pages"),
    ),
    Check(
        "cors",
        "Preflights are answered with every upstream down, and an answer allows one origin, ours.",
        pytest("tests/smartgw/routing/test_cors.py", "tests/smartgw/proxy/test_cors.py"),
    ),
    Check(
        "cors-browser",
        "In a real browser: allowed and refused origins, credentials, preflight cached, 429 and "
        "502 readable by the page's script.",
        pytest("tests/smartgw/test_browser_cors.py"),
    ),
    Check(
        "write-guard",
        "A host refuses writes for apps of other clusters, by its gateways' list, and no others.",
        pytest(
            *("tests/hosts/test_guard.py", "tests/hosts/test_write_guard.py"),
            *("tests/hosts/test_clusters_source.py", "tests/hosts/test_guarded_sidecar.py"),
            *("tests/hosts/test_guarded_middleware.py", "tests/smartgw/proxy/test_app_field.py"),
            "tests/smartgw/test_guarded_hosts.py",
        ),
    ),
    Check(
        "autobahn",
        "No Autobahn WebSocket case fails through the gateway that the echo alone passes.",
        # The rest of the compression series takes many minutes and shows nothing more.
        (
            *("python", "-m", "tests.autobahn", "--cases"),
            *("1.*", "2.*", "3.*", "4.*", "5.*", "6.*", "7.*", "9.*", "10.*", "12.1.*", "13.1.*"),
        ),
    ),
    Check(
        "configuration",
        "Broken configurations are refused with file, key, fault and remedy.",
        pytest("tests/smartgw/test_config.py", "tests/smartgw/cli/test_check.py"),
    ),
    Check(
        "restore",
        "Started without a bus a gateway serves by the last good hosts, each challenged first.",
        pytest("tests/smartgw/state", "tests/hosts/test_pool_restore.py"),
    ),
    Check(
        "kills",
        "kill -9 while the gateway writes its snapshot, 50 times: 50 good starts.",
        drill("kills"),
    ),
    Check(
        "bus-outages",
        "The bus killed and frozen for 60 s, restarted, and too fast: no host, no request lost.",
        (
            *drill("outages"),
            *("killed", "frozen", "restarted", "slow-consumer", "resynchronised"),
        ),
    ),
    Check(
        "bus-returns",
        "1,000 hosts lose the bus at once, twice: all come back, no host and no request is lost.",
        drill("returning"),
    ),
    Check(
        "names",
        "The DNS away, and ever-new names that nobody resolves: hosts, bus and store go on.",
        pytest("tests/smartgw/test_names.py", "tests/hosts/test_resolver.py"),
    ),
    Check(
        "descriptors",
        "256 descriptors and 300 silent connections to each other listener: no browser is refused.",
        pytest("tests/smartgw/test_descriptors.py", "tests/smartgw/api/test_connections.py"),
    ),
    Check(
        "stalls",
        "Stopped for 12 s, and its clock stepped by an hour either way: no host, no request lost.",
        drill("outages", "stopped", "stepped"),
    ),
    Check(
        "recordings",
        "A recorded stream replays to the live gateway's table, and what was altered is refused.",
        pytest("tests/hosts/test_event_log.py", "tests/smartgw/cli/test_replay.py"),
    ),
    Check(
        "workers",
        "A worker that dies or hangs is replaced, its streams alone are lost, figures are whole.",
        pytest("tests/smartgw/processes/test_workers.py"),
    ),
    Check(
        "ending",
        "SIGTERM, drain and undo in their order; WebSockets are sent away between two frames.",
        pytest("tests/smartgw/processes/test_ending.py"),
    ),
    Check(
        "generations",
        "Handover, reload and socket activation as promised, also when a generation dies early.",
        pytest(
            *("tests/smartgw/processes/test_handover.py", "-k", "not lost"),
            "tests/smartgw/processes/test_reloading.py",
        ),
    ),
    Check("handover", "0 of 100,000 new connections lost over 4 handovers.", drill("handover")),
    Check(
        "handover-2ms",
        "0 of 100,000 new connections lost over 4 handovers, with handlers of 2 ms.",
        drill("handover", "--handler-ms", "2"),
    ),
    Check(
        "handover-workers",
        "0 of 100,000 new connections lost over 4 handovers of two workers each.",
        drill("handover", "--handler-ms", "2", "--workers", "2"),
    ),
    Check(
        "restart",
        "0 requests lost in two restarts, with clients that open and clients that keep theirs.",
        pytest("tests/smartgw/processes/test_handover.py", "-k", "lost"),
    ),
    Check(
        "fuzzing",
        "10 minutes of heads and chunked bodies against llhttp and h11: no difference, no crash.",
        ("python", "-m", "tests.fuzz", "--seconds", "600"),
    ),
    Check(
        "slow-table",
        "Each field of a request, an answer, a DNS packet, a bus message and a record, filled with "
        "what is hard to read: at most 45 plain requests, and twice the work for twice the bytes.",
        ("python", "-m", "tests.slow_inputs", "--table"),
    ),
    Check(
        "slow-inputs",
        "10 minutes of inputs made of those that cost most for their length: none costs more than "
        "45 plain requests.",
        ("python", "-m", "tests.slow_inputs", "--seconds", "600"),
    ),
    Check(
        "hosts",
        "10,000 hosts announce at once: verified within 30 s, memory at most +60 MB, p99 of "
        "traffic meanwhile at most twice what it was.",
        drill("hosts"),
    ),
    Check(
        "hosts-workers",
        "The same with two workers: what it costs the control process.",
        drill("hosts", "--workers", "2"),
    ),
    Check(
        "slow",
        "400 slow heads, bodies and readers each and 20,000 idle connections from 40 addresses are "
        "closed by their deadlines or held within the stated memory, p99 of others at most 1.2x.",
        drill("slow"),
    ),
    Check(
        "fair",
        "One slow app with 1,000 waiting requests, or one greedy address: the other apps' p99 at "
        "most 1.2x.",
        drill("fair"),
    ),
    Check(
        "scarce",
        "A 300 MiB memory limit, 256 descriptors: sheds, recovers, logs at a bounded rate.",
        drill("scarce"),
    ),
    Check(
        "floods",
        "500,000 valid-looking messages a minute and a slow consumer: memory bounded, drops "
        "counted, traffic unharmed, the pool right again within two heartbeats.",
        drill("floods"),
    ),
    Check(
        "soak",
        "30 minutes with hosts coming and going: memory slope below 1 MB in 10 minutes, "
        "descriptors, tasks and connections flat.",
        drill("soak"),
    ),
    Check(
        "dns-cases",
        "2,000 zones have the answer of four servers, also over UDP.",
        ("python", "-m", "tests.dns_cases", "tests/data/dns/ferret.jsonl", "--udp"),
    ),
    Check(
        "dns-oracle",
        "BIND, NSD, Knot and PowerDNS on 500 generated zones: where all four agree, so do we.",
        ("python", "-m", "tests.dns_oracle", "--zones", "500"),
    ),
    Check(
        "dns-beside",
        "dig and kdig with all their options: as Knot answers, or as the docs argue.",
        ("python", "-m", "tests.dns_beside"),
    ),
    Check(
        "dns-fuzzing",
        "10 minutes of packets, directly, over UDP and over TCP: no crash, no answer longer than "
        "allowed or that depends on what was asked before, memory flat; 1,000 silent connections "
        "stop nobody.",
        ("python", "-m", "tests.dns_fuzz", "--seconds", "600"),
    ),
    Check(
        "dns-wire",
        "UDP and TCP, both families: order, deadlines, bounds, a client that does not read, "
        "silent connections, two processes at one address.",
        pytest(
            *("tests/dns/test_server.py", "tests/dns/test_respond.py", "tests/dns/test_query.py"),
            *("tests/dns/test_rates.py", "tests/dns/test_cookies.py", "tests/dns/test_written.py"),
        ),
    ),
    Check(
        "owners",
        "Owners as the vectors say; 100,000 ids spread within 3 % of even; all gateways tell the "
        "same clusters.",
        pytest(
            *("tests/hosts/test_formula.py", "tests/hosts/test_clusters.py"),
            *("tests/smartgw/test_clusters.py", "tests/smartgw/test_demo_clusters.py"),
        ),
    ),
    Check(
        "directory",
        "The directory of clusters stopped, answering [], {}, 500, garbage, 10 MB, or with 100 "
        "changes a second, under load: 0 failed requests.",
        drill("directory"),
    ),
    Check(
        "credentials",
        "Every control route, no, forged, expired and other bad credentials: one and the same 401.",
        pytest("tests/smartgw/api/test_access.py", "tests/smartgw/api/test_tokens.py"),
    ),
    Check(
        "refusals",
        "How long a 401 takes tells nothing of what was wrong: all kinds within 1.1x.",
        drill("refusals"),
    ),
    Check(
        "description",
        "2,000 generated requests against the API's description: no server error, no other status.",
        ("python", "-m", "tests.api_cases", "--cases", "2000"),
    ),
    Check(
        "explain",
        "`explain` says what the request then gets, in 20 situations, and does nothing.",
        pytest("tests/smartgw/api/test_control_plane.py", "-k", "explain"),
    ),
    Check(
        "frameworks",
        "Flask, Django, FastAPI, Express, Socket.IO, tus and git know their client, scheme, host "
        "and port behind nginx, another cluster and two hosts; FastAPI in every other setting.",
        drill("frameworks"),
    ),
    Check(
        "reports",
        "What people reported of gateways, and what once broke this one, is right on a demo.",
        drill("reports"),
    ),
    Check(
        "state",
        "The state is followed through gaps, purges, restored backups and restarts of each NATS "
        "server; 1,000 conflicting writes leave all gateways with one digest.",
        pytest(
            *("tests/smartgw/state/test_store.py", "tests/smartgw/state/test_follow.py"),
            *("tests/smartgw/state/test_replicas.py", "tests/smartgw/state/test_mirrors.py"),
            *("tests/smartgw/state/test_desired.py", "tests/smartgw/state/test_shared.py"),
        ),
    ),
    Check(
        "state-restarts",
        "Without a bus a gateway serves by the state that it kept; cut at every byte, altered, "
        "older or newer, it is never served.",
        pytest(
            "tests/smartgw/state/test_start_shared.py",
            *("tests/smartgw/state/test_decisions.py", "tests/smartgw/state/test_disk.py"),
        ),
    ),
    Check(
        "state-rolling",
        "Every gateway and every bus server of three clusters restarted in turn under load and "
        "writes: nothing lost, 0 failed requests, one digest.",
        drill("restarts"),
    ),
    Check(
        "registered",
        "100,000 apps with 1,000,000 hostnames: ready within 60 s, below 1 KiB a route, a change "
        "in force in under 50 ms of work, traffic's p99 within 1.5x (3x while all is read anew); "
        "read anew and restored under load without a failed request.",
        drill("registered"),
    ),
    Check(
        "dns-resolve",
        "200 parallel resolves with 50 left: exactly 50; a batch of 10 takes 10 of each budget or "
        "none; 0 and 11 queries are 400; off-zone REFUSED and no packet leaves.",
        pytest(
            *("tests/smartgw/api/test_resolve.py", "tests/smartgw/api/test_resolve_gateways.py"),
            *("tests/smartgw/test_dns_gateways.py", "tests/dns/test_forwarder.py"),
        ),
    ),
    Check(
        "dns-http-cost",
        "What a question over HTTP costs, singly, in a batch, and in wire format.",
        drill("resolve"),
    ),
    Check(
        "dns-loads",
        "A zone of 100,000 records and 10,000 of 10 through two gateways: loaded with the progress "
        "shown, a change at the other in less than 100 ms of its work, all there after a restart.",
        drill("zone_loads"),
    ),
    Check(
        "dns-control",
        "Zones and records by API and command line: in force everywhere within 2 s, conflicts "
        "refused, faults of files with their lines, other names whose answers change.",
        pytest(
            *("tests/smartgw/api/test_zones.py", "tests/smartgw/cli/test_zones.py"),
            *("tests/smartgw/state/test_zones.py", "tests/smartgw/test_nameserver.py"),
            "tests/smartgw/test_dns_gateways.py",
        ),
    ),
    Check(
        "dns-reports",
        "D01 to D15 and the examples of RFC 1034, 4592 and 6672: by lookup, wire and HTTP.",
        pytest(
            *("tests/dns/test_lookup.py", "tests/dns/test_rfc_examples.py"),
            "tests/smartgw/test_dns_gateways.py",
        ),
    ),
    Check(
        "control-plane",
        "A write at one gateway is in force at all within 2 s, whole or refused, and audited.",
        pytest("tests/smartgw/api/test_control_plane.py", "tests/smartgw/api/test_control.py"),
    ),
    Check(
        "dns-zones",
        "A zone of 100,000 records and 10,000 of 10: at most 500 octets a record, a change in "
        "force in under 100 ms of work.",
        drill("zones"),
    ),
    Check(
        "domains",
        "A domain is served by each of its proofs, the first look names the common mistakes, and "
        "following its hint is enough.",
        pytest("tests/smartgw/domains", "tests/smartgw/test_domains.py"),
    ),
    Check(
        "domain-mistakes",
        "17 common mistakes with a domain's records, made in real zones: the first look names "
        "each, and after what its hint says the next one passes. Needs root, Knot and BIND.",
        drill("domain_mistakes"),
    ),
    Check(
        "domain-clusters",
        "In three clusters on networks of their own, 20 domains by each of the four proofs are "
        "served by all gateways within 2 s of the verdict; 0 requests of other apps fail. Needs "
        "root, Knot and BIND.",
        drill("domain_clusters"),
    ),
    Check(
        "domain-lives",
        "1,000 races of two tenants for a name have one winner, 100 heirs of a deleted app's id "
        "get no request, 100 new owners are served after one look.",
        drill("domain_lives"),
    ),
    Check(
        "domain-claims",
        "An app's name is claimed through the API while gateways store 100 new results of domain "
        "checks a second: p99 at most 1.5x that of an idle state.",
        drill("domain_claims"),
    ),
    Check(
        "domain-days",
        "100,000 domains on a fast clock: each looked at within a day by 10 questions a second at "
        "most and without a write; 0 moved after a day without DNS.",
        drill("domain_days"),
    ),
    Check(
        "ratelimit",
        "Every row of the sequences: over real sockets, in memory and in a real Valkey.",
        pytest("tests/smartgw/admission", "tests/smartgw/proxy/test_rate_limit.py"),
    ),
    Check(
        "shared-limits",
        "Gateways and workers that count together, and what holds while their store is away.",
        pytest(
            *("tests/smartgw/proxy/test_limits_shared.py",),
            *(
                "tests/smartgw/processes/test_counting.py",
                "tests/smartgw/processes/test_own_store.py",
            ),
        ),
    ),
    Check(
        "histories",
        "Memory core and Lua script agree on 100,000 random histories.",
        drill("limits", "histories"),
    ),
    Check(
        "one-key",
        "50 callers of one key over 3 gateway processes with 600 left: exactly 600, 20 of 20.",
        drill("limits", "callers"),
    ),
    Check(
        "callers",
        "5 million distinct callers: memory bounded, no busy caller's window begins anew.",
        drill("limits", "flood"),
    ),
    Check(
        "limiter",
        "The limiter costs a request 1.5 us of CPU in memory and 8 us with a Valkey, and fewer "
        "than 0.2 round trips.",
        ("python", "-m", "tests.bench.limiter"),
    ),
    Check(
        "store",
        "The store killed, frozen, slow, demoted, full and emptied under load: no app request "
        "fails, p99 at most 5 ms above normal, back within 2 s, at most each process's limit.",
        drill("store"),
    ),
    Check(
        "failover-table",
        "Each row of the table of failover over three gateways, for every method and fault.",
        pytest("tests/smartgw/proxy/test_failover_rows.py", "tests/smartgw/proxy/test_forwards.py"),
    ),
    Check(
        "marks",
        "Forged, replayed, altered and foreign forwards are refused on links, and nowhere else "
        "believed.",
        pytest(
            "tests/smartgw/peers/test_receiving.py", "tests/smartgw/routing/test_forward_tokens.py"
        ),
    ),
    Check(
        "links",
        "Over a link all is as locally; none but a proven gateway of the directory gets a byte.",
        pytest("tests/smartgw/peers/test_peer_pool.py", "tests/smartgw/peers/test_certificate.py"),
    ),
    Check(
        "large-forwards",
        "96 MiB through a forward, plain and TLS: neither gateway grows by 2 MiB.",
        pytest("tests/smartgw/peers/test_large_forwards.py"),
    ),
    Check(
        "forward-cost",
        "What a forward costs beside a local request, and the rate with the owner dead.",
        (
            *("python", "-m", "tests.bench", "get-1k-c1", "get-1k-c32", "smartgw"),
            *("smartgw_forward", "smartgw_forward-tls", "smartgw_dead-owner"),
        ),
    ),
    Check(
        "faults",
        "Each of ten faults in the demo: the cause is listed first, within 3 s after a gateway can "
        "know it, without a second problem, and gone as soon after the repair.",
        drill("on_call"),
    ),
    Check(
        "other-faults",
        "The same for ten other faults of the demo, drawn anew each time.",
        drill("on_call", "--others", "10"),
    ),
    Check(
        "noise",
        "15 minutes with 100 deploys, 200 restarts of hosts, 20 of gateways in order, and a client "
        "that looks for hostnames: 0 critical problems.",
        drill("noise"),
    ),
    Check(
        "dashboards",
        "A real Prometheus scrapes the demo: each query of each dashboard has data, and each alert "
        "fires. Needs prometheus.",
        drill("dashboards"),
    ),
    Check(
        "image",
        "The image is built, serves without root and with a read-only file system, and is at most "
        "150 MiB, without a shell. Needs root, buildah and mmdebstrap.",
        drill("image"),
    ),
    Check(
        "units",
        "Gateway and sidecar serve with only the system calls that their systemd units allow.",
        drill("units"),
    ),
    Check(
        "chart",
        "The Helm chart for 1 and 3 replicas is valid, so is the configuration in it, and misspelt "
        "values are refused. Needs helm and kubernetes-validate.",
        ("python", "-m", "tests.chart"),
    ),
    Check(
        "failover-faults",
        "10,000 requests under faults: no write twice, one hop, nobody asked who is not listed, "
        "none later than its deadline and 250 ms.",
        drill("faults"),
    ),
    *BUDGETS,
    *ROLLOUTS,
    *SECONDARIES,
    *RELEASES,
    *ROUTES,
    *CHANGES,
    *BUNDLES,
    *TUNNELS,
    Check(
        "slow-apps",
        "1,000 reads of 20 s over three clusters: 1,000 answered, each run once.",
        drill("patience", "slow"),
    ),
    Check(
        "frozen",
        "A host, all hosts, the gateway and all of an owner's cluster stand still under load: each "
        "read answered after 5 s at most, no write done twice.",
        drill("patience", "frozen"),
    ),
    Check(
        "app-restarts",
        "An app killed and started 50 times under load while its sidecar stays, beside a second "
        "host: 0 failed requests but those that it was given as it ended.",
        drill("patience", "restarts"),
    ),
    Check(
        "app-down",
        "A host whose app is not there gets nothing, P01 and P01b, and one that fails fast little.",
        pytest("tests/smartgw/proxy/test_app_down.py", "tests/hosts/test_sidecar_without_app.py"),
    ),
    Check(
        "resets",
        "30 s with 20 clients that reset at every moment, beside 10 that read and write: 0 answers "
        "lost, 0 requests under another address, every window exact.",
        drill("resets"),
    ),
    Check(
        "ports",
        "No local port is free (needs root): kept connections serve, no host, peer or store is "
        "blamed, and it ends with the shortage.",
        drill("ports"),
    ),
    Check(
        "owner-killed",
        "The owner cluster killed and brought back twice in two minutes: no read fails, writes "
        "only while it is down.",
        drill("owner"),
    ),
    Check(
        "decisions",
        "In the demo a write at any gateway is in force at all within 2 s, 100 of 100.",
        drill("decisions"),
    ),
    Check(
        "sticky",
        "Socket.IO with its defaults connects 20 of 20 through two hosts. Needs Node.js and npm.",
        drill("socketio"),
    ),
    Check(
        "properties",
        "Every property holds for 1,000 examples, and every state machine for 1,000 histories.",
        pytest("tests", "-m", "hypothesis", "--hypothesis-profile=thorough"),
    ),
    Check(
        "layout",
        "Who may import whom and who may do I/O holds for every module.",
        pytest("tests/test_layering.py"),
    ),
)


def main(argv: Sequence[str]) -> int:
    """List the checks, or run those that are named; 0 all passed, 1 one failed, 2 no such."""
    parser = argparse.ArgumentParser("prove", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("names", nargs="*", metavar="NAME", help='checks to run, or "all"')
    parser.add_argument("--json", action="store_true", help="the list or the results as JSON")
    args = parser.parse_args(argv)
    known = {check.name: check for check in CHECKS}
    if not args.names:
        show(CHECKS, as_json=args.json)
        return 0
    names = list(known) if args.names == ["all"] else args.names
    if unknown := [name for name in names if name not in known]:
        parser.error(f"no check {', '.join(unknown)}; there are {', '.join(known)}")
    results = [run(known[name], quiet=args.json) for name in names]
    failed = [result for result in results if not result["passed"]]
    if args.json:
        print(json.dumps({"results": results}))
    elif len(results) > 1:
        for result in results:
            word = "passed" if result["passed"] else "FAILED"
            print(f"{word}  {result['name']:<16} {result['figure']}")
        print(f"{len(results) - len(failed)} passed, {len(failed)} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
