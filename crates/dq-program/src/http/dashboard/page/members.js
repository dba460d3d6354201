// The table of members.

import { byId, make, prose, update, updateTable } from "./dom.js";
import { duration, sizeIfKnown } from "./format.js";

/** @import { Member, Status } from "./node.js" */

/**
 * @param {Status} status
 * @param {string | undefined} ownId
 * @param {boolean} isOld
 */
export function showMembers({ cluster }, ownId, isOld) {
  const members = cluster.members.toSorted((a, b) => a.address.localeCompare(b.address, "en", { numeric: true }));
  updateTable(
    byId("members"),
    [["address", "name"], ["state", "name"], ["role"], ["lag", "number"], ["data", "number"], ["free disk", "number"], ["version"], ["id"]],
    members.map((member) => [
      member.id,
      address(member, member.id === ownId),
      state(member, cluster.leader, isOld),
      member.standby_only ? `${member.role}, capped` : member.role,
      member.lag,
      sizeIfKnown(member.database_bytes),
      sizeIfKnown(member.disk_free),
      member.commit ? `${member.version}+${member.commit}` : member.version,
      member.id,
    ]),
    "",
  );

  const facts = [];
  const now = Date.now() / 1000;
  if (cluster.last_backup) facts.push(`last backup ${duration(now - cluster.last_backup)} ago`);
  if (cluster.restorable_until) facts.push(`latest restore point: ${duration(now - cluster.restorable_until)} ago`);
  const expiry = Math.min(...members.map((member) => member.certificate_expires ?? Infinity));
  // Those that come from a secret do not expire, which X.509 expresses as the year 9999.
  if (expiry * 1000 < Date.UTC(9998, 0)) facts.push(`certificates valid until ${new Date(expiry * 1000).toLocaleDateString()}`);
  update(byId("backup"), facts.length > 0 ? [facts.join(", ")] : []);
}

/**
 * @param {Member} member
 * @param {boolean} isOwn
 * @returns {Node | string}
 */
function address({ address, http_url }, isOwn) {
  if (isOwn) return make("span", {}, address, make("span", { class: "soft" }, " (this node)"));
  return http_url ? make("a", { href: http_url }, address) : address;
}

/**
 * @param {Member} member
 * @param {string | null} leader
 * @param {boolean} isOld
 * @returns {HTMLElement}
 */
function state(member, leader, isOld) {
  const since = member.silent_ms ? ` for ${duration(member.silent_ms / 1000)}` : "";
  let [style, text] = ["good", "follows"];
  if (!member.answers) [style, text] = ["bad", since ? `has not responded${since}` : "unreachable"];
  else if (member.id === leader) text = "leads";
  else if (member.role === "spare") text = "reachable";
  else if (member.follows === null) [style, text] = ["wait", "knows no leader"];
  else if (since) [style, text] = ["wait", `not heard by the leader${since}`];
  if (style === "good" && isOld) [style, text] = ["", "unknown"];
  if (member.disk) style = "bad";
  const why = member.error ?? (member.disk && `its disk ${member.disk === "full" ? "is full" : member.disk}`);
  return make("span", {}, make("span", { class: `state ${style}` }, text), make("span", { class: "why" }, ...prose(why ?? "")));
}
