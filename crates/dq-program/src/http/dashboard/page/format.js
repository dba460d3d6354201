// Formats numbers, times and names.

/**
 * @param {number} bytes
 * @returns {string}
 */
export function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(Math.floor(Math.log2(bytes || 1) / 10), units.length - 1);
  const scaled = bytes / 1024 ** power;
  return `${scaled >= 100 || power === 0 ? Math.round(scaled) : scaled.toFixed(1)} ${units[power]}`;
}

/**
 * @param {number | null} bytes
 * @returns {string | null}
 */
export function sizeIfKnown(bytes) {
  return bytes === null ? null : size(bytes);
}

/**
 * @param {number} seconds
 * @returns {string}
 */
export function duration(seconds) {
  /** @type {[number, string][]} */
  const units = [[86400, "days"], [3600, "hours"], [60, "min"]];
  const [length, name] = units.find(([length]) => seconds >= 2 * length) ?? [1, "s"];
  return `${Math.floor(Math.max(0, seconds) / length)} ${name}`;
}

/**
 * @param {number} value
 * @returns {string}
 */
export function rounded(value) {
  return String(value >= 100 ? Math.round(value) : Number(value.toPrecision(2)));
}

/**
 * @param {number} count
 * @param {string} noun
 * @returns {string}
 */
export function counted(count, noun) {
  return `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;
}

/**
 * Returns the time of day, and the date unless that is today's.
 * @param {number} ms
 * @returns {string}
 */
export function time(ms) {
  const date = new Date(ms);
  return date.toDateString() === new Date().toDateString() ? date.toLocaleTimeString() : date.toLocaleString();
}

/**
 * Quotes a database's name if it has spaces around it, and would otherwise look like another.
 * @param {string} name
 * @returns {string}
 */
export function databaseName(name) {
  return name === name.trim() ? name : `"${name}"`;
}
