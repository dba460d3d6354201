// Shows what the node reports about a script, and says what is known if the reports end early.

import { byId, fill, make } from "./dom.js";
import { counted, duration, rounded, size } from "./format.js";

/** @typedef {[type: string, parts: string[], fullSize: number | null]} Cell */
/** @typedef {{columns: string[], rows: Cell[][], has_more: boolean}} Table */
/** @typedef {{direct: number, indirect: number}} Changes */

/**
 * A line of the node's response. `console/script.rs` explains each.
 * @typedef {{event: "plan", count: number, last_write: number}
 *   | {event: "empty", is_refused: boolean}
 *   | {event: "start", number: number, line: number, sql: string}
 *   | {event: "done", table: Table | null, changes: Changes | null, writes: boolean, ms: number}
 *   | {event: "kept", changes: Changes}
 *   | {event: "unused_setting"}
 *   | {event: "rolled_back", from: number}
 *   | {event: "end", error: string | null, alters_schema: boolean}} Report
 */

/** How many results stay on the page. */
const RESULTS_MAX = 500;

/**
 * Adds a paragraph below the results.
 * @param {string} text
 * @param {"error" | "soft"} style
 */
export function conclude(text, style) {
  byId("outcome").append(make("p", { class: style }, text));
}

export class Results {
  /** Whether the node has reported the script's end. */
  hasEnded = false;
  /** Whether it has reported an error. */
  hasFailed = false;
  /** Whether it was not run, because it would have created its database. */
  needsConsent = false;
  /** Whether it may have changed the list of tables. */
  altersSchema = true;

  #database;
  /** @type {{count: number, last_write: number} | undefined} */
  #plan;
  /** @type {{number: number, line: number, summary: HTMLElement, began: number, kept?: Changes} | undefined} The statement that is running. */
  #current;
  #succeeded = 0;
  /** @type {Map<number, HTMLElement>} The summaries of the statements that have written, by their numbers. */
  #changes = new Map();
  /** @type {HTMLElement[]} */
  #shown = [];
  /** The paragraph above the results. */
  #preface = make("p", { class: "soft" }, "Waiting for the leader…");

  /** @param {string} database */
  constructor(database) {
    this.#database = database;
    byId("results").replaceChildren(this.#preface);
    byId("outcome").replaceChildren();
  }

  /**
   * @param {Report} report
   * @param {boolean} isCancelled Whether the user has cancelled the script.
   */
  add(report, isCancelled) {
    switch (report.event) {
      case "plan":
        this.#plan = report;
        break;
      case "empty": {
        this.needsConsent = report.is_refused;
        const spaces = this.#database === this.#database.trim() ? "" : " Its name has spaces around it.";
        const text = `The database "${this.#database}" does not exist, or has no tables.${spaces}`;
        conclude(report.is_refused ? `${text} Nothing was run.` : text, report.is_refused ? "error" : "soft");
        break;
      }
      case "start":
        this.#start(report);
        break;
      case "done":
        this.#finish(report);
        break;
      case "kept":
        if (this.#current) this.#current.kept = report.changes;
        break;
      case "unused_setting":
        conclude("Each run has a connection of its own, so this setting has ended. Put it before the statements that need it.", "soft");
        break;
      case "rolled_back":
        for (const [number, summary] of this.#changes) {
          if (number < report.from) continue;
          summary.append(make("span", { class: "undone" }, ", and rolled back"));
          this.#changes.delete(number);
        }
        break;
      case "end":
        this.hasEnded = true;
        this.altersSchema = report.alters_schema;
        if (report.error !== null) this.#fail(report.error, isCancelled);
        else if (this.#plan?.count === 0) conclude("There is no statement to run.", "soft");
    }
  }

  /** Says how long the running statement has taken so far. */
  showElapsed() {
    const seconds = (performance.now() - (this.#current?.began ?? Infinity)) / 1000;
    if (seconds >= 2 && !this.hasEnded) this.#current?.summary.replaceChildren(`Running… ${duration(seconds)}`);
  }

  /** Called last, however the script has ended. */
  close() {
    if (this.#shown.length === 0) this.#preface.remove();
  }

  /**
   * Ends a script whose last reports are missing. The node may have got further than they show.
   * @param {string} cause
   */
  abandon(cause) {
    this.#current?.summary.replaceChildren("No result");
    const [plan, next] = [this.#plan, this.#succeeded + 1];
    let known = "If the script writes, it may have been carried out. Check before you run it again.";
    if (plan?.last_write === 0) known = "The script only reads, so it has changed nothing.";
    else if (plan && plan.last_write < next) known = "The statements without a result only read. A transaction that was still open is rolled back.";
    else if (plan) known = `${plan.count === 1 ? "The write" : `From statement ${next} on, the script`} may have been carried out. Check before you run it again.`;
    conclude(`${cause} ${known}`, "error");
  }

  /** @param {{number: number, line: number, sql: string}} statement */
  #start({ number, line, sql }) {
    if (number === 1) this.#preface.hidden = true;
    const summary = make("p", {}, "Running…");
    this.#current = { number, line, summary, began: performance.now() };
    const result = make("div", { class: "result" }, make("code", { title: sql }, sql), summary);
    byId("results").append(result);
    if (this.#shown.push(result) > RESULTS_MAX) {
      const omitted = number - RESULTS_MAX;
      this.#shown.shift()?.remove();
      this.#changes.delete(omitted);
      this.#preface.hidden = false;
      this.#preface.textContent = `${counted(omitted, "earlier statement")} ran without an error.`;
    }
  }

  /** @param {{table: Table | null, changes: Changes | null, writes: boolean, ms: number}} result */
  #finish({ table, changes, writes, ms }) {
    if (!this.#current) return;
    const { number, summary } = this.#current;
    let text = "Done";
    if (changes !== null) text = changed(changes);
    else if (table) text = counted(table.rows.length, "row");
    summary.textContent = `${text} in ${rounded(ms)} ms`;
    if (table?.has_more) {
      const first = `The first ${counted(table.rows.length, "row")}. There are more: use WHERE or LIMIT, or dq-server sql for all.`;
      if (changes === null) summary.textContent = first;
      else summary.after(make("p", {}, first));
    }
    if (table) summary.parentElement?.append(make("div", { class: "wide high", tabindex: 0 }, render(table)));
    if (writes) this.#changes.set(number, summary);
    this.#succeeded = number;
    this.#current = undefined;
  }

  /**
   * @param {string} error
   * @param {boolean} isCancelled
   */
  #fail(error, isCancelled) {
    const failed = this.#current;
    this.hasFailed = true;
    const verdict = isCancelled && error.startsWith("interrupted") ? "Cancelled" : "Failed";
    failed?.summary.replaceChildren(make("span", { class: "error" }, verdict));
    if (failed?.kept?.direct) failed.summary.append(`, but what it did before the error is stored: ${changed(failed.kept)}`);
    else if (failed?.kept) failed.summary.append(` after ${changed(failed.kept)}. They stay only if the error's conflict action is FAIL.`);
    conclude(failed ? `Statement ${failed.number}, at line ${failed.line}: ${error}` : `The script has stopped: ${error}`, "error");
    const left = (this.#plan?.count ?? 0) - (failed?.number ?? this.#succeeded);
    if (left > 0) conclude(`Not run: the remaining ${counted(left, "statement")}.`, "soft");
  }
}

/**
 * @param {Changes} changes
 * @returns {string}
 */
function changed({ direct, indirect }) {
  const through = "through triggers, foreign keys or virtual tables";
  if (indirect <= 0) return `${counted(direct, "row")} changed`;
  if (direct === 0) return `${counted(indirect, "row")} changed ${through}`;
  return `${counted(direct, "row")} changed, and ${indirect.toLocaleString("en")} more ${through}`;
}

/**
 * Each column is headed by the types of its values. Where they differ, each value has its own too.
 * @param {Table} table
 * @returns {HTMLElement}
 */
function render({ columns, rows }) {
  const types = columns.map((_, at) => [...new Set(rows.map((row) => row[at][0]))].filter((type) => type !== "null"));
  const head = columns.map((name, at) => make("th", {}, name, make("small", {}, types[at].join(", "))));
  const body = rows.map((row) => fill(make("tr", {}), {}, row.map(([type, parts, fullSize], at) => {
    const text = parts.map((part, at) => (at % 2 === 0 ? part : make("mark", { title: "a control character, or a byte that is not UTF-8" }, part)));
    const cell = make("td", {}, make("span", { class: "value", "data-type": type, title: type }, ...text));
    if (types[at].length > 1 && type !== "null") cell.append(make("small", {}, type));
    if (fullSize !== null) cell.append(make("span", { class: "why" }, `the beginning of ${size(fullSize)}`));
    return cell;
  })));
  return make("table", {}, make("thead", {}, make("tr", {}, ...head)), make("tbody", {}, ...body));
}
