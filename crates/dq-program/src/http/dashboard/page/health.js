// The top of the page, which says how the cluster is, or why the page does not know.

import { byId, make, prose, update } from "./dom.js";
import { time } from "./format.js";
import { needsLogin, reason } from "./node.js";

/** @import { Content } from "./dom.js" */
/** @import { Status } from "./node.js" */
/** @import { Poll } from "./poll.js" */

/** @typedef {{style: string, text: Content[], notes?: Content[][]}} Verdict */

const STYLES = { ok: "good", warning: "wait", critical: "bad" };

/**
 * @param {Poll<unknown>} alive
 * @param {Poll<Status>} status
 * @param {string | undefined} ownId
 */
export function showHealth(alive, status, ownId) {
  const { style, text, notes = [] } = alive.isOld ? withoutNode(alive, status.value, ownId) : ofCluster(status);
  byId("verdict").className = `state ${style}`;
  update(byId("verdict"), text);
  update(byId("notes"), notes.map((note) => make("li", {}, ...note)));
}

/**
 * @param {Poll<unknown>} alive
 * @param {Status | undefined} last
 * @param {string | undefined} ownId
 * @returns {Verdict}
 */
function withoutNode(alive, last, ownId) {
  const since = time(alive.time);
  // A hidden tab or a sleeping computer has sent no request.
  if (alive.error === undefined) return { style: "", text: [`Updating what was last seen at ${since}…`] };
  if (alive.isDenied) {
    const text = `The node has refused this page since ${since}: ${reason(alive.error)}.`;
    return { style: "bad", text: [text, ...loginButton(alive)] };
  }
  const links = (last?.cluster.members ?? []).flatMap(({ id, address, http_url }) =>
    (http_url && id !== ownId ? [make("a", { href: http_url, "data-key": id }, address)] : []));
  return {
    style: "bad",
    text: [`No answer from this node since ${since}: ${reason(alive.error)}. The state of the cluster is unknown.`],
    notes: links.length > 0 ? [["Try another member: ", ...links]] : [],
  };
}

/**
 * @param {Poll<Status>} status
 * @returns {Verdict}
 */
function ofCluster(status) {
  const { value, error } = status;
  if (status.isDenied) {
    return { style: "", text: [`The state of the cluster is not shown: ${reason(error)}.`, ...loginButton(status)] };
  }
  // A report takes seconds while members are silent. Bad news stands meanwhile, but good news does not.
  if (status.isOld && (error !== undefined || (value?.headline.level ?? "ok") === "ok")) {
    const why = error === undefined ? "this node is waiting for other members" : reason(error);
    return { style: "wait", text: prose(`The state of the cluster has been unknown since ${time(status.time)}: ${why}.`) };
  }
  if (!value) return { style: "", text: ["Loading…"] };
  return { style: STYLES[value.headline.level], text: prose(value.headline.text), notes: value.cluster.notes.map(prose) };
}

/**
 * @param {Poll<unknown>} refused
 * @returns {HTMLElement[]}
 */
function loginButton(refused) {
  return needsLogin(refused.error) ? [make("button", {}, "Log in")] : [];
}

/**
 * Marks a section as old, or as current.
 * @param {Element} section
 * @param {Poll<unknown>} source
 * @param {boolean} isOld
 */
export function showAge(section, source, isOld) {
  section.classList.toggle("old", isOld);
  const label = source.value === undefined ? "no data" : `as of ${time(source.time)}`;
  for (const place of section.querySelectorAll("h2 small")) update(place, isOld ? [label] : []);
}
