// Repeats a request, and knows how old its last answer is.

import { Refusal } from "./node.js";

/**
 * Times in milliseconds.
 * @typedef {object} Pace
 * @property {number} pause Between an answer and the next request.
 * @property {number} refusedPause The same after a refusal for lack of rights, which the node logs.
 * @property {number} timeout
 * @property {number} fresh How long an answer counts as current.
 */

/** @template T */
export class Poll {
  /** @type {T | undefined} The last answer. */
  value;
  /** When that arrived, or else when the page was opened. */
  time = Date.now();
  /** @type {unknown} Why the last request failed, if it did. */
  error;

  #pace;
  #endPause = () => {};

  /** @param {Pace} pace */
  constructor(pace) {
    this.#pace = pace;
  }

  /** @returns {boolean} */
  get isOld() {
    return this.error !== undefined || Date.now() - this.time > this.#pace.fresh;
  }

  /** @returns {boolean} */
  get isDenied() {
    return this.error instanceof Refusal && [401, 403, 429].includes(this.error.status);
  }

  /** Sends the next request now, unless one is under way. */
  hurry() {
    this.#endPause();
  }

  /**
   * @param {(signal: AbortSignal) => Promise<T>} request
   * @param {() => boolean} isWanted
   * @param {() => void} onResult
   * @returns {Promise<never>}
   */
  async run(request, isWanted, onResult) {
    for (;;) {
      if (isWanted()) {
        try {
          this.value = await request(AbortSignal.timeout(this.#pace.timeout));
          this.time = Date.now();
          this.error = undefined;
        } catch (error) {
          this.error = error;
        }
        // A fault in drawing must not end the polling.
        queueMicrotask(onResult);
      }
      await new Promise((resolve) => {
        this.#endPause = () => resolve(undefined);
        setTimeout(resolve, this.isDenied ? this.#pace.refusedPause : this.#pace.pause);
      });
    }
  }
}
