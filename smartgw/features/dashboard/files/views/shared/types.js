// The API responses that several views use. See /api/v3/openapi.json for the descriptions.

/** @typedef {"critical" | "warning" | "info"} Severity */
/** @typedef {{complete: boolean, missing: string[]}} Coverage */
/** @typedef {{total: number, healthy: number, unknown?: number}} HostCounts */

/**
 * The traffic of the last minute. The ratio and the latencies are null without traffic.
 * @typedef {object} Stats
 * @property {number} requests
 * @property {number} failed
 * @property {number} rate Requests per second.
 * @property {number | null} error_ratio
 * @property {number | null} p50_ms
 * @property {number | null} p95_ms
 */

/**
 * @typedef {object} Series
 * @property {Coverage} coverage
 * @property {boolean} partial
 * @property {number[]} times Unix seconds.
 * @property {(number | null)[]} rate
 * @property {(number | null)[]} error_rate
 * @property {(number | null)[]} p50_ms
 * @property {(number | null)[]} p95_ms
 */

/** @typedef {{id: string, state: string, hosts: HostCounts, stats: Stats}} Cluster */

/**
 * @typedef {object} Gateway
 * @property {string} name `cluster/id`
 * @property {string} cluster
 * @property {string} state
 * @property {string | null} release
 * @property {boolean} remote
 * @property {Stats | null} stats
 */

/** @typedef {{from: string, to: string, rate: number}} Flow */

/**
 * @typedef {object} Summary
 * @property {Coverage} coverage
 * @property {Stats} stats
 * @property {number} apps
 * @property {HostCounts} hosts
 * @property {Cluster[]} clusters
 * @property {Gateway[]} gateways
 * @property {Flow[]} flows
 */

/**
 * @typedef {object} Status
 * @property {string} state
 * @property {string | null} reason
 * @property {string} message
 * @property {string} label
 * @property {boolean} chosen
 * @property {{name: string, target: string} | null} action
 * @property {string | null} next_step
 * @property {string} since
 * @property {string[]} reads_served_by
 */

/**
 * @typedef {object} App
 * @property {string} app_id
 * @property {string | null} tenant
 * @property {string | null} state Null if the app is announced by a host but not registered.
 * @property {string | null} url
 * @property {string | null} owner
 * @property {Status} status
 * @property {{level: string, label: string, message: string} | null} access
 * @property {HostCounts} hosts
 * @property {Stats} stats
 */

/**
 * @typedef {object} AvoidedHost
 * @property {string} app_id
 * @property {string} cluster
 * @property {string} host A host ID or an upstream URL.
 * @property {string} message
 */

/**
 * @typedef {object} Host
 * @property {string | null} gateway The gateway that reports the state. Null for tenants.
 * @property {string} host_id
 * @property {string} cluster
 * @property {string} state
 * @property {string} condition The state, or "avoided", "stopped" or "revoked".
 * @property {string} reason
 * @property {string} since
 * @property {string | null} address
 * @property {boolean} tunnel
 * @property {boolean} revocable
 * @property {AvoidedHost[]} avoided
 * @property {string} version
 * @property {string[]} apps
 * @property {Stats} stats
 */

/**
 * @typedef {object} RecentRequest
 * @property {string} record_id
 * @property {string} request_id
 * @property {string} time
 * @property {number} duration_seconds
 * @property {string} client_ip
 * @property {string | null} caller
 * @property {string} method
 * @property {string} hostname
 * @property {string} path
 * @property {number} status
 * @property {string} reason
 * @property {string} message
 * @property {string | null} app_id
 * @property {string | null} host_id
 * @property {string | null} cluster
 * @property {string | null} route
 * @property {string | null} upstream
 * @property {string | null} from_cluster
 * @property {string | null} gateway
 * @property {number} attempts
 * @property {boolean} sampled
 */

/**
 * @typedef {object} Problem
 * @property {string} id
 * @property {{kind: string, name: string}} subject
 * @property {Severity} severity
 * @property {string} since
 * @property {number} occurrences
 * @property {number} count How many problems the row stands for.
 * @property {string | null} resolved_at
 * @property {string} message
 * @property {string} effect
 * @property {string} next_step
 * @property {string} runbook
 * @property {string[]} gateways
 * @property {{id: string, subject: {kind: string, name: string}} | null} grouped_under
 */

/** @typedef {{changes: Change[], complete: boolean}} ChangeList */

/**
 * @typedef {object} Change
 * @property {string} request_id
 * @property {string} time
 * @property {string} action
 * @property {string} summary
 * @property {"applied" | "in_progress" | "aborted" | "undone"} status
 * @property {string} author
 */

export {};
