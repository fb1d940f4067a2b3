// Client for the API of the gateway that serves the dashboard.
import { syncClock } from "./format.js";

const BASE = "api/v3/";
const TOKEN_KEY = "smartgw-token";
const MAX_PAGE = 1000;
const FORCE_IN_BODY = ["changes", "rollbacks"];
const READ_TIMEOUT_MS = 15_000;
const WRITE_TIMEOUT_MS = 60_000;
const DOWNLOAD_TIMEOUT_MS = 600_000;

/** @typedef {Record<string, string | number | boolean | null | undefined>} Query */
/** @typedef {{code: string, record: string, message: string, needs_force?: boolean}} Warning */

/** An error response. `status` is 0 if the gateway did not respond. */
export class ApiError extends Error {
  /**
   * @param {number} status
   * @param {Record<string, any>} details The `error` object of the response.
   * @param {number} [retryAfter] Seconds from the Retry-After header.
   */
  constructor(status, details, retryAfter = 0) {
    super(details.message);
    this.status = status;
    /** @type {string} */
    this.reason = details.reason;
    /** @type {string | undefined} */
    this.pointer = details.pointer;
    this.details = details;
    this.retryAfter = retryAfter;
  }
}

/** Ends an action whose effects the user has declined. */
export class Declined extends Error {
  message = "Nothing was changed.";
}

/** The bearer token, which is stored for this tab only. */
export const storedToken = {
  get: () => sessionStorage.getItem(TOKEN_KEY),
  /** @param {string} token */
  set: (token) => sessionStorage.setItem(TOKEN_KEY, token),
  clear: () => sessionStorage.removeItem(TOKEN_KEY),
};

/** Emits `unauthorized` when the gateway rejects the stored token, and `warning` after writes. */
export const apiEvents = new EventTarget();

/** @type {(warnings: Warning[]) => Promise<void>} */
let confirmForce;

/**
 * Sets how `send` asks the user about a write that needs `force`.
 * @param {typeof confirmForce} confirm Throws if the user declines.
 */
export function onNeedsForce(confirm) {
  confirmForce = confirm;
}

/** @type {Map<string, Promise<any>>} Reads in progress, which the shell and the view share. */
const pendingReads = new Map();

/**
 * A template tag that escapes each value as one path segment.
 * @param {TemplateStringsArray} strings
 * @param {...(string | number)} values
 */
export function path(strings, ...values) {
  // The browser would resolve a dot segment to a different resource.
  const dots = values.find((value) => value === "." || value === "..");
  if (dots) throw new Error(`“${dots}” is not a valid name.`);
  return String.raw({ raw: strings }, ...values.map(encodeURIComponent));
}

/**
 * Returns "?name=value", leaving out empty values.
 * @param {Query} query
 */
export function queryString(query) {
  const params = new URLSearchParams();
  for (const [name, value] of Object.entries(query)) {
    if (value !== undefined && value !== null && value !== "") params.set(name, String(value));
  }
  const text = params.toString().replaceAll("+", "%20");
  return text && `?${text}`;
}

/**
 * Sends a request and returns the parsed body, or null if there is none. Throws ApiError.
 * @param {string} url Relative to the page.
 * @param {{method?: string, headers?: Record<string, string>, body?: string, token?: string, asText?: boolean}} [options]
 *   `token` replaces the stored token. `asText` returns the body without parsing it, and allows
 *   the time for a large download.
 * @returns {Promise<any>}
 */
export async function request(url, options) {
  return (await exchange(url, options)).body;
}

/**
 * @param {string} url
 * @param {Parameters<typeof request>[1]} [options]
 * @returns {Promise<{body: any, headers: Headers}>}
 */
async function exchange(url, { method = "GET", headers = {}, body, token, asText } = {}) {
  // Without a token, an authenticating proxy may add one.
  const bearer = token ?? storedToken.get();
  const timeout = method === "GET" ? READ_TIMEOUT_MS : WRITE_TIMEOUT_MS;
  let response;
  let text;
  try {
    response = await fetch(url, {
      method,
      headers: bearer ? { ...headers, Authorization: `Bearer ${bearer}` } : headers,
      body,
      cache: "no-store",
      signal: AbortSignal.timeout(asText ? DOWNLOAD_TIMEOUT_MS : timeout),
    });
    text = await response.text();
  } catch {
    throw new ApiError(0, { reason: "no_response", message: "The gateway is not responding." });
  }
  syncClock(response.headers.get("Date"));
  if (response.ok && asText) return { body: text, headers: response.headers };
  if (response.ok) return { body: text ? JSON.parse(text) : null, headers: response.headers };
  if (response.status === 401 && token === undefined && bearer === storedToken.get()) {
    apiEvents.dispatchEvent(new Event("unauthorized"));
  }
  const retryAfter = Number(response.headers.get("Retry-After")) || 0;
  throw new ApiError(response.status, errorDetails(response.status, text), retryAfter);
}

/**
 * @param {number} status
 * @param {string} text The body, which is not JSON if it comes from a proxy in between.
 */
function errorDetails(status, text) {
  const fallback = { reason: "bad_response", message: `The request failed with status ${status}.` };
  try {
    return { ...fallback, ...JSON.parse(text).error };
  } catch {
    return fallback;
  }
}

/**
 * Reads a resource. Throws ApiError.
 * @param {string} resource Relative to /api/v3/.
 * @param {Query} [query]
 * @returns {Promise<any>}
 */
export function get(resource, query = {}) {
  const url = BASE + resource + queryString(query);
  const pending = pendingReads.get(url);
  if (pending) return pending;
  const read = request(url).finally(() => {
    if (pendingReads.get(url) === read) pendingReads.delete(url);
  });
  pendingReads.set(url, read);
  return read;
}

/**
 * Like `get`, but returns null if the resource does not exist.
 * @param {string} resource
 * @param {Query} [query]
 * @returns {Promise<any>}
 */
export async function getOrNull(resource, query) {
  try {
    return await get(resource, query);
  } catch (error) {
    if (error instanceof ApiError && error.status === 404) return null;
    throw error;
  }
}

/**
 * Reads all pages of a list. Throws ApiError.
 * @param {string} resource Also the name of the response's list field.
 * @param {Query} [query]
 * @returns {Promise<any[]>}
 */
export async function getAll(resource, query = {}) {
  const items = [];
  let cursor = "";
  do {
    const page = await get(resource, { ...query, cursor, limit: MAX_PAGE });
    items.push(...page[resource]);
    cursor = page.next_cursor;
  } while (cursor);
  return items;
}

/**
 * Reads a document whose ETag is only in the header. Returns null if it does not exist.
 * @param {string} resource
 */
export async function getVersioned(resource) {
  try {
    const { body, headers } = await exchange(BASE + resource);
    // A proxy that compresses the response may mark the ETag as weak.
    return { body, etag: headers.get("ETag")?.replace(/^W\/|"/g, "") };
  } catch (error) {
    if (error instanceof ApiError && error.status === 404) return null;
    throw error;
  }
}

/** Prevents later reads from reusing a response that predates a write or a sign-in. */
export function forgetPendingReads() {
  pendingReads.clear();
}

/**
 * @typedef {object} WriteOptions
 * @property {any} [body] A string is sent as TOML.
 * @property {string | null} [etag]
 * @property {boolean} [create]
 * @property {Query} [query]
 * @property {boolean} [quiet] The caller shows the warnings itself.
 */

/**
 * Changes a resource, and asks the user first if the gateway requires `force`. Throws ApiError,
 * with status 412 if `etag` is outdated, or if `create` is set and the resource exists.
 * @param {string} method
 * @param {string} resource Relative to /api/v3/.
 * @param {WriteOptions} [options]
 * @returns {Promise<any>}
 */
export async function send(method, resource, options = {}) {
  try {
    return await write(method, resource, options);
  } catch (error) {
    if (!(error instanceof ApiError) || error.reason !== "needs_force") throw error;
    await confirmForce(error.details.warnings ?? [{ message: error.message, needs_force: true }]);
  }
  const { body, query } = options;
  const forced = FORCE_IN_BODY.includes(resource)
    ? { body: { ...body, force: true } }
    : { query: { ...query, force: true } };
  return write(method, resource, { ...options, ...forced, quiet: true });
}

/**
 * @param {string} method
 * @param {string} resource
 * @param {WriteOptions} options
 */
async function write(method, resource, { body, etag, create, query = {}, quiet }) {
  const isToml = typeof body === "string";
  /** @type {Record<string, string>} */
  const headers = { "Content-Type": isToml ? "application/toml" : "application/json" };
  if (etag) headers["If-Match"] = `"${etag}"`;
  if (create) headers["If-None-Match"] = "*";
  const url = BASE + resource + queryString(query);
  try {
    const reply = await exchange(url, {
      method,
      headers,
      body: isToml ? body : JSON.stringify(body),
    });
    const inHeader = reply.headers.get("X-Smartgw-Warnings") ?? "[]";
    if (!quiet && !reply.body?.dry_run) {
      for (const detail of reply.body?.warnings ?? JSON.parse(inHeader)) {
        apiEvents.dispatchEvent(new CustomEvent("warning", { detail }));
      }
    }
    return reply.body;
  } finally {
    forgetPendingReads();
  }
}

/**
 * Returns what deleting a resource would destroy or expose. Throws ApiError.
 * @param {string} resource
 * @returns {Promise<Warning[]>}
 */
export async function previewDeletion(resource) {
  return (await send("DELETE", resource, { query: { dry_run: true } })).warnings;
}

/**
 * Replaces the JSON pointer at the start of a message with the name of the field.
 * @param {Error & {pointer?: string}} error
 */
function withoutPointer({ message, pointer }) {
  if (!pointer || !message.startsWith(`${pointer}: `)) return message;
  const names = pointer.split("/").filter((name) => !/^\d*$/.test(name));
  return `The setting ${names.join(".")} is invalid${message.slice(pointer.length)}`;
}

/**
 * Returns the message of anything that was thrown, as a sentence.
 * @param {unknown} error
 */
export function errorMessage(error) {
  const text = error instanceof Error ? withoutPointer(error) : String(error);
  // A message that starts with a name, such as "shop.example: ...", must keep its spelling.
  return /^(a|an|the|this|that|there|no|only|you|your) /.test(text)
    ? text[0].toUpperCase() + text.slice(1)
    : text;
}
