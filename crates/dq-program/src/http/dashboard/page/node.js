// Requests to the node that has served the page, and the types of its responses.

/**
 * The body of `page.json`.
 * @typedef {object} Facts
 * @property {string} id
 * @property {string} address
 * @property {string} version
 * @property {[age: number, writes: number, reads: number, writeMs: number | null, readMs: number | null][]} history
 * @property {"all" | "permitted" | "none"} visibility
 * @property {[name: string, bytes: number][] | null} databases
 * @property {number} latency_max_ms
 * @property {SlowPattern[]} slow
 * @property {string[]} slow_missing
 * @property {string | null} sql
 * @property {Statement[] | null} statements
 * @property {string[]} statements_missing
 */

/** @typedef {{database: string, pattern: string, sql: string, count: number, ms: number, time_ms: number, member: string}} SlowPattern */
/** @typedef {{id: string, ms: number, client: string, database: string, state: string, sql: string | null}} Statement */

/**
 * The body of `status`.
 * @typedef {object} Status
 * @property {{level: "ok" | "warning" | "critical", text: string}} headline
 * @property {{leader: string | null, notes: string[], last_backup: number | null, restorable_until: number | null, members: Member[]}} cluster
 */

/**
 * @typedef {object} Member
 * @property {string} id
 * @property {string} address
 * @property {string} role
 * @property {boolean} standby_only
 * @property {boolean} answers
 * @property {string | null} follows
 * @property {string | null} error
 * @property {string | null} version
 * @property {string | null} commit
 * @property {string | null} http_url
 * @property {string | null} disk
 * @property {number | null} disk_free
 * @property {number | null} database_bytes
 * @property {number | null} lag
 * @property {number | null} silent_ms
 * @property {number | null} certificate_expires
 */

/** The node, or a proxy before it, has refused a request. Any other error leaves open whether the request has reached it. */
export class Refusal extends Error {
  /**
   * @param {string} message
   * @param {number} status
   */
  constructor(message, status) {
    super(message);
    this.status = status;
  }
}

/** How long a user gets to enter a password. */
const LOGIN_MS = 600_000;

/**
 * A proxy may serve the node below a prefix. The page's own URL is no base, since `fetch` refuses one with a password.
 * @param {string} path
 * @returns {URL}
 */
function url(path) {
  return new URL(path, location.origin + location.pathname);
}

/**
 * Sends a request, which never makes the browser ask for a password.
 * @param {string} path
 * @param {{signal: AbortSignal, method?: string, body?: string}} options
 * @returns {Promise<Response>}
 */
export async function send(path, options) {
  const response = await fetch(url(path), { ...options, headers: { "X-Dq-Dashboard": "1" } });
  if (response.ok) return response;
  if (!response.headers.has("X-Rqlite-Version")) {
    const message = `a proxy answers with status ${response.status} ${response.statusText}`.trim();
    throw response.status < 500 ? new Refusal(message, response.status) : new Error(message);
  }
  /** @type {{error: string}} */
  const { error } = await response.json();
  throw new Refusal(error, response.status);
}

/**
 * @param {string} path
 * @param {AbortSignal} signal
 * @returns {Promise<any>}
 */
export async function getJson(path, signal) {
  const text = await (await send(path, { signal })).text();
  // Ids have 64 bits, more than numbers have here.
  return JSON.parse(text.replaceAll(/"(id|leader|follows)":(\d+)/g, '"$1":"$2"'));
}

/**
 * Has the browser ask for a password if this path needs another one. Later requests then use it.
 * @param {string} path
 * @returns {Promise<void>}
 */
export async function logIn(path) {
  // The next poll shows whether it has worked.
  await Promise.allSettled([fetch(url(path), { signal: AbortSignal.timeout(LOGIN_MS) })]);
}

/**
 * @param {unknown} error
 * @returns {boolean}
 */
export function needsLogin(error) {
  return error instanceof Refusal && [401, 429].includes(error.status);
}

/**
 * Says why a request has failed. The browser's own words, such as "Failed to fetch", name no cause.
 * @param {unknown} error
 * @returns {string}
 */
export function reason(error) {
  if (error instanceof DOMException) return "the request timed out";
  return error instanceof Error && !(error instanceof TypeError) ? error.message : "the connection failed";
}
