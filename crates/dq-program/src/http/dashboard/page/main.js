// Polls the node, and draws the page from the answers.

import { Chart } from "./chart.js";
import { showConsole, startConsole } from "./console.js";
import { byId, update } from "./dom.js";
import { showAge, showHealth } from "./health.js";
import { refreshTables, showLists } from "./lists.js";
import { showMembers } from "./members.js";
import { getJson, logIn, send } from "./node.js";
import { Poll } from "./poll.js";

/** @import { Facts, Status } from "./node.js" */

// The node answers this one alone. The others can wait seconds for silent members, which does not mean that it is lost.
/** @type {Poll<string>} */
const alive = new Poll({ pause: 1000, refusedPause: 5000, timeout: 3000, fresh: 5000 });
/** @type {Poll<Status>} */
const status = new Poll({ pause: 1500, refusedPause: 60_000, timeout: 20_000, fresh: 5000 });
/** @type {Poll<Facts>} */
const facts = new Poll({ pause: 3000, refusedPause: 60_000, timeout: 20_000, fresh: 10_000 });

const rates = new Chart(byId("rates"), "/s");
const durations = new Chart(byId("durations"), " ms");

/** @type {Facts | undefined} */
let drawn;
let wasAlive = true;

function render() {
  if (facts.value && facts.value !== drawn) {
    drawn = facts.value;
    update(byId("node"), [`node at ${drawn.address}, version ${drawn.version}`]);
    rates.show(drawn.history.map(([age, writes, reads]) => [age, writes, reads]));
    durations.show(drawn.history.map(([age, , , writeMs, readMs]) => [age, writeMs, readMs]), drawn.latency_max_ms);
    showLists(drawn);
    showConsole(drawn);
  }
  for (const section of document.querySelectorAll(".facts")) showAge(section, facts, alive.isOld || facts.isOld);

  const isOld = alive.isOld || status.isOld;
  showHealth(alive, status, drawn?.id);
  showAge(byId("cluster"), status, isOld);
  if (status.value) showMembers(status.value, drawn?.id, isOld);
  byId("cluster").hidden = status.isDenied && status.value === undefined;
}

function onAlive() {
  if (!alive.isOld && !wasAlive) hurry();
  wasAlive = !alive.isOld;
  render();
}

function hurry() {
  for (const poll of [alive, status, facts]) poll.hurry();
}

/** @returns {boolean} */
function isVisible() {
  return !document.hidden;
}

/**
 * Requests to a lost node would use up the browser's connections, and wrong passwords count against a limit.
 * @returns {boolean}
 */
function isWorthAsking() {
  return isVisible() && alive.error === undefined;
}

startConsole((database, altersSchema) => {
  facts.hurry();
  if (altersSchema) refreshTables(database);
});
byId("verdict").addEventListener("click", ({ target }) => {
  if (target instanceof HTMLButtonElement) void logIn(alive.isDenied ? "page.json" : "status").then(hurry);
});
document.addEventListener("visibilitychange", () => {
  hurry();
  render();
});
void alive.run(async (signal) => (await send("page/alive", { signal })).text(), isVisible, onAlive);
void status.run((signal) => getJson("status", signal), isWorthAsking, render);
void facts.run((signal) => getJson("page.json", signal), isWorthAsking, render);
// Answers grow old while none arrives.
setInterval(render, 500);
