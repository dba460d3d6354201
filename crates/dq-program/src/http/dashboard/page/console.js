// The console's form: starts a script once for each action, cancels it, and keeps what was typed.

import { byId, make, update } from "./dom.js";
import { Refusal, logIn, needsLogin, reason, send } from "./node.js";
import { Results, conclude } from "./results.js";

/** @import { Facts } from "./node.js" */

/** The node sends a line at least every second, so it counts as lost after this long without one. */
const SILENCE_MS = 8000;

/** The slowest upload of a script that is waited for, in characters per millisecond. */
const UPLOAD_RATE = 50;

/** How long the node gets to say how a cancelled script has ended. */
const CANCEL_MS = 8000;

const form = byId("console", HTMLFormElement);
const statement = byId("statement", HTMLTextAreaElement);
const database = byId("database", HTMLInputElement);

/** @type {{query: URLSearchParams, request: AbortController, isCancelled: boolean} | undefined} */
let running;

/** @type {Facts | undefined} */
let lastFacts;

/** @type {(database: string, altersSchema: boolean) => void} */
let onEnd;

/** Whether the name of the database has come from the user or the node. */
let hasDatabase = false;

let isLeaving = false;

/** @param {typeof onEnd} listener Is told of each script that has ended. */
export function startConsole(listener) {
  onEnd = listener;
  restore();
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    void run(statement.value, database.value, false);
  });
  // A quick script has ended before the second half of a double click, or before a held key repeats.
  byId("sql").addEventListener("click", (event) => {
    if (event.detail < 2 || !(event.target instanceof HTMLButtonElement)) return;
    event.preventDefault();
    event.stopPropagation();
  }, { capture: true });
  byId("sql").addEventListener("keydown", (event) => {
    if (event.key !== "Enter") return;
    const isShortcut = event.ctrlKey || event.metaKey;
    if (isShortcut || (event.repeat && event.target !== statement)) event.preventDefault();
    if (isShortcut && !event.repeat) form.requestSubmit();
  });
  form.addEventListener("input", () => {
    hasDatabase = true;
    save();
    checkName();
    // An offer was for the text as it was.
    byId("outcome").querySelector("button")?.remove();
  });
  byId("cancel").addEventListener("click", () => void cancel());
}

/** @param {Facts} facts */
export function showConsole(facts) {
  lastFacts = facts;
  byId("sql").hidden = facts.sql === null;
  if (!hasDatabase && facts.sql) {
    database.value = facts.sql;
    hasDatabase = true;
  }
  checkName();
}

function checkName() {
  const name = database.value;
  const notes = [];
  if (name !== name.trim()) notes.push("This name has spaces around it.");
  if (name && lastFacts?.databases?.every(([known]) => known !== name)) {
    notes.push(lastFacts.visibility === "all" ? "There is no such database yet." : "There is no such database that you may query.");
  }
  update(byId("naming"), [notes.join(" ")]);
}

/**
 * @param {string} sql
 * @param {string} name
 * @param {boolean} mayCreate
 * @returns {Promise<void>}
 */
async function run(sql, name, mayCreate) {
  if (running) return;
  const id = Array.from(crypto.getRandomValues(new Uint32Array(4)), (part) => part.toString(16).padStart(8, "0")).join("");
  const query = new URLSearchParams({ db: name, id, ...(mayCreate && { create: "" }) });
  const [request, results] = [new AbortController(), new Results(name)];
  const script = { query, request, isCancelled: false };
  setRunning(script);
  /** @type {(ms: number) => number} */
  const giveUpIn = (ms) => setTimeout(() => request.abort(), ms);
  let timer = giveUpIn(SILENCE_MS + sql.length / UPLOAD_RATE);
  try {
    const response = await send(`page/run?${query}`, { method: "POST", body: sql, signal: request.signal });
    await readLines(response, (lines) => {
      for (const line of lines) if (line) results.add(JSON.parse(line), script.isCancelled);
      results.showElapsed();
      clearTimeout(timer);
      timer = giveUpIn(SILENCE_MS);
    });
    if (!results.hasEnded) throw new Error("the response ended early");
    if (results.needsConsent) offer("Create it and run", () => run(sql, name, true));
    else if (script.isCancelled && !results.hasFailed) conclude("The script has finished before it could be cancelled.", "error");
  } catch (error) {
    // With status 409, the browser has repeated the request after it lost the first response.
    if (error instanceof Refusal && error.status !== 409) conclude(`Nothing was run: ${error.message}`, "error");
    else if (!results.hasEnded) results.abandon(`The node's answer was lost: ${reason(error)}.`);
    if (needsLogin(error)) offer("Log in", () => logIn(`page.json?${new URLSearchParams({ db: name, login: "" })}`));
  } finally {
    clearTimeout(timer);
    results.close();
    setRunning(undefined);
    onEnd(name, results.altersSchema);
  }
}

/**
 * Passes on the complete lines of each part of a response.
 * @param {Response} response
 * @param {(lines: string[]) => void} onPart
 * @returns {Promise<void>}
 */
async function readLines(response, onPart) {
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  let incomplete = "";
  for (let part = await reader?.read(); part?.done === false; part = await reader?.read()) {
    const lines = (incomplete + part.value).split("\n");
    incomplete = lines.pop() ?? "";
    onPart(lines);
  }
}

/**
 * Asks the node to stop the script. If that does not work, leaving stops it too, but without a report.
 * @returns {Promise<void>}
 */
async function cancel() {
  if (!running) return;
  running.isCancelled = true;
  const { query, request } = running;
  setTimeout(() => request.abort(), CANCEL_MS);
  try {
    await send(`page/run?${query}`, { method: "DELETE", signal: request.signal });
  } catch {
    request.abort();
  }
}

/**
 * Adds a button that works once.
 * @param {string} label
 * @param {() => Promise<void>} action
 */
function offer(label, action) {
  const button = make("button", {}, label);
  button.addEventListener("click", () => {
    byId("outcome").replaceChildren();
    statement.focus();
    void action();
  });
  byId("outcome").append(button);
}

/** @param {typeof running} script */
function setRunning(script) {
  running = script;
  // A button that is really disabled or hidden would drop the focus.
  byId("run").ariaDisabled = String(script !== undefined);
  if (document.activeElement === byId("cancel")) statement.focus();
  byId("cancel").hidden = script === undefined;
  save();
}

// SQL may contain secrets, so it is kept only as long as the tab.
function save() {
  // Leaving ends the request before the page is gone, and the next page still has to say so.
  if (isLeaving) return;
  try {
    sessionStorage.removeItem(location.pathname);
    sessionStorage.setItem(location.pathname, JSON.stringify([statement.value, database.value, running !== undefined]));
  } catch {
    // The script is too large, or the browser keeps nothing for this site. The console works all the same.
  }
}

function restore() {
  addEventListener("pagehide", () => { isLeaving = true; });
  addEventListener("pageshow", () => { isLeaving = false; });
  try {
    /** @type {[string, string, boolean]} */
    const [sql, name, wasRunning] = JSON.parse(sessionStorage.getItem(location.pathname) ?? '["", "", false]');
    [statement.value, database.value, hasDatabase] = [sql, name, name !== ""];
    if (wasRunning) conclude("Leaving the page has cancelled the script. If it writes, it may have been carried out.", "error");
    save();
  } catch {
    // The browser keeps nothing for this site.
  }
}
