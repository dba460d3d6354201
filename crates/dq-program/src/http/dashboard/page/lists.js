// The lists of databases, tables, and running and slow statements.

import { byId, make, prose, update, updateTable } from "./dom.js";
import { databaseName, rounded, size, sizeIfKnown, time } from "./format.js";
import { getJson, reason } from "./node.js";

/** @import { Facts } from "./node.js" */

const SQL_IS_OFF = "Not shown where SQL is off: see `--http-sql`.";

const NO_DATABASE = {
  all: "There is none yet.",
  permitted: "There is none for which you have the permission `query`, or the right to read.",
  none: SQL_IS_OFF,
};

// dbstat reads every page of the database, so this runs only on request.
const TABLES = `SELECT s.tbl_name, sum(iif(s.type = 'table', d.pgsize, NULL)), sum(iif(s.type = 'index', d.pgsize, NULL))
  FROM sqlite_schema s LEFT JOIN dbstat('main', 1) d ON d.name = s.name
  WHERE s.type IN ('table', 'index') GROUP BY 1 ORDER BY sum(d.pgsize) DESC, 1`;

/** A little more than the node's own limit, whose error says more. */
const TABLES_TIMEOUT_MS = 65_000;

/** @type {{database: string, request: AbortController} | undefined} */
let listed;

byId("databases").addEventListener("click", ({ target }) => {
  if (target instanceof HTMLButtonElement) void listTables(target.value);
});

/** @param {Facts} facts */
export function showLists(facts) {
  updateTable(
    byId("databases"),
    [["name", "name"], ["size", "number"]],
    (facts.databases ?? []).map(([name, bytes]) => {
      const button = make("button", { class: "link", title: "List its tables", value: name }, databaseName(name));
      return [name, facts.sql === null ? databaseName(name) : button, size(bytes)];
    }),
    facts.databases ? NO_DATABASE[facts.visibility] : "Only a leader that runs dq can list them.",
  );

  const whose = facts.visibility === "permitted" ? " on the databases that you may query" : "";
  updateTable(
    byId("statements"),
    [["id"], ["seconds", "number"], ["client"], ["database", "name"], ["state", "name"], ["SQL", "sql"]],
    (facts.statements ?? []).map(({ id, ms, client, database, state, sql }) =>
      [id, id, rounded(ms / 1000), client, databaseName(database), state, sql]),
    facts.statements ? `No client has a statement or an open transaction${whose}.` : SQL_IS_OFF,
  );
  showMissing("statements-missing", facts.statements ? facts.statements_missing : []);

  updateTable(
    byId("slow"),
    [["last"], ["on member"], ["times", "number"], ["max ms", "number"], ["database", "name"], ["slowest SQL", "sql"]],
    facts.slow.map(({ database, pattern, sql, count, ms, time_ms, member }) =>
      [JSON.stringify([database, pattern]), time(time_ms), member, count, rounded(ms), databaseName(database), sql]),
    facts.visibility === "none" ? SQL_IS_OFF : `None is recorded${whose}.`,
  );
  showMissing("slow-missing", facts.slow_missing);
}

/**
 * @param {string} id
 * @param {string[]} reasons
 */
function showMissing(id, reasons) {
  update(byId(id), reasons.map((why) => make("p", {}, ...prose(`Some may be missing: ${why}.`))));
}

/**
 * Lists the tables of a database again, if they are shown.
 * @param {string} database
 */
export function refreshTables(database) {
  if (listed?.database === database) void listTables(database);
}

/**
 * @param {string} database
 * @returns {Promise<void>}
 */
async function listTables(database) {
  listed?.request.abort();
  const request = new AbortController();
  listed = { database, request };
  /** @type {(rows: [string, number | null, number | null][], ifEmpty: string) => void} */
  const show = (rows, ifEmpty) => updateTable(
    byId("tables"),
    [["table", "name"], ["data", "number"], ["indexes", "number"]],
    rows.map(([name, data, indexes]) => [name, name, sizeIfKnown(data), sizeIfKnown(indexes)]),
    ifEmpty,
  );
  byId("contents").hidden = false;
  update(byId("listed"), [`Tables of ${databaseName(database)}, as of ${time(Date.now())}`]);
  show([], "Loading…");
  try {
    const signal = AbortSignal.any([request.signal, AbortSignal.timeout(TABLES_TIMEOUT_MS)]);
    const { results: [found] } = await getJson(`db/query?${new URLSearchParams({ db: database, q: TABLES })}`, signal);
    show(found.values ?? [], found.error ?? "It has no tables.");
  } catch (error) {
    if (!request.signal.aborted) show([], `They cannot be listed: ${reason(error)}.`);
  }
}
