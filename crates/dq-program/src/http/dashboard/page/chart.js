// Charts of writes and reads over the last hour.

import { fill, make, update } from "./dom.js";
import { rounded, time } from "./format.js";

/** @typedef {[age: number, writes: number | null, reads: number | null]} Sample Its age is in seconds. */

const [WIDTH, HEIGHT, LEFT, RIGHT, TOP, BOTTOM] = [520, 150, 48, 516, 10, 128];

/** @type {[index: 1 | 2, name: string, style: string][]} */
const SERIES = [[1, "writes", "first"], [2, "reads", "second"]];

/**
 * @param {string} tag
 * @param {Record<string, string | number>} attributes
 * @param {...(Node | string)} children
 * @returns {SVGElement}
 */
function draw(tag, attributes, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

export class Chart {
  #element;
  #unit;
  /** @type {Sample[]} */
  #samples = [];
  /** The value that also stands for any higher one. */
  #ceiling = Infinity;
  /** When the samples arrived. */
  #now = 0;
  /** @type {number | undefined} The pointer's position in the drawing. */
  #pointer;

  /**
   * @param {HTMLElement} element
   * @param {string} unit
   */
  constructor(element, unit) {
    this.#element = element;
    this.#unit = unit;
    element.onpointermove = element.onpointerdown = (event) => {
      const toDrawing = element.querySelector("svg")?.getScreenCTM()?.inverse();
      this.#pointer = new DOMPoint(event.clientX, 0).matrixTransform(toDrawing).x;
      this.#render();
    };
    element.onpointerleave = (event) => {
      // A finger leaves as soon as it is lifted, which would hide what it asked for.
      if (event.pointerType !== "touch") this.#pointer = undefined;
      this.#render();
    };
  }

  /**
   * @param {Sample[]} samples The oldest first.
   * @param {number} ceiling
   */
  show(samples, ceiling = Infinity) {
    this.#ceiling = ceiling;
    this.#samples = samples;
    this.#now = Date.now();
    this.#render();
  }

  #render() {
    const samples = this.#samples;
    const highest = Math.max(0, ...samples.flatMap(([, ...values]) => values.map(Number))) || 1;
    const step = 10 ** Math.floor(Math.log10(highest));
    const most = Math.ceil(highest / step) * step;
    const span = [300, 900, 1800].find((seconds) => seconds >= (samples[0]?.[0] ?? 0)) ?? 3600;
    /** @type {(age: number) => number} */
    const x = (age) => LEFT + (RIGHT - LEFT) * Math.max(0, 1 - age / span);
    /** @type {(value: number) => number} */
    const y = (value) => BOTTOM - (BOTTOM - TOP) * (value / most);
    /** @type {(age: number, anchor: string) => SVGElement} */
    const clock = (age, anchor) => {
      const text = new Date(this.#now - age * 1000).toLocaleTimeString([], { timeStyle: "short" });
      return draw("text", { x: x(age), y: HEIGHT - 3, "text-anchor": anchor }, text);
    };

    /** @type {(value: number) => string} */
    const over = (value) => (value >= this.#ceiling && highest >= this.#ceiling ? "≥" : "");

    const parts = [0, most / 2, most].flatMap((value) => [
      draw("line", { class: "grid", x1: LEFT, x2: RIGHT, y1: y(value), y2: y(value) }),
      draw("text", { x: LEFT - 6, y: y(value) + 4, "text-anchor": "end" }, over(value) + String(Number(value.toPrecision(3)))),
    ]);
    parts.push(clock(span, "start"), clock(0, "end"));
    for (const [series, , style] of SERIES) {
      const points = samples.map(({ 0: age, [series]: value }) => (value === null ? null : { cx: x(age), cy: y(value) }));
      const path = points.map((point, at) => (point ? `${points[at - 1] ? "L" : "M"}${point.cx} ${point.cy}` : ""));
      const lone = points.flatMap((point, at) => (point && !points[at - 1] && !points[at + 1] ? [point] : []));
      const dots = lone.map((point) => draw("circle", { ...point, r: 2.5 }));
      parts.push(draw("g", { class: style }, draw("path", { d: path.join("") }), ...dots));
    }

    const pointer = this.#pointer;
    const distances = samples.map(([age]) => Math.abs(x(age) - (pointer ?? WIDTH)));
    const sample = samples[distances.lastIndexOf(Math.min(...distances))];
    const legend = SERIES.map(([series, name, style]) => {
      const value = sample?.[series] ?? null;
      return make("span", { class: `key ${style}` }, `${name} `, make("b", {}, value === null ? "–" : over(value) + rounded(value) + this.#unit));
    });
    if (sample && pointer !== undefined) {
      parts.push(draw("line", { class: "cursor", x1: x(sample[0]), x2: x(sample[0]), y1: TOP, y2: BOTTOM }));
      legend.push(make("span", {}, time(this.#now - sample[0] * 1000)));
    }
    update(this.#element, [
      make("p", { class: "legend" }, ...legend),
      draw("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img", "aria-label": "writes and reads" }, ...parts),
    ]);
  }
}
