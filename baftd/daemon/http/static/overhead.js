// Plot a job's overhead over time.

import { byId, empty, html, legendItem, showTooltip, svg, update } from "./dom.js";
import { clockTime, dateTime, duration, integer, percent, plural, tickSpacing, ticks } from "./format.js";

const HEIGHT = 220;
const MARGIN = { top: 8, right: 6, bottom: 22, left: 48 };
const TIME_SPACINGS = [5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200];
const MIN_SECONDS = 30;

export class OverheadChart {
  #element = byId("overhead");
  #range = byId("overhead-range");
  #data = null;
  #points = [];

  constructor() {
    this.#range.addEventListener("change", () => this.#draw());
    window.addEventListener("resize", () => this.#draw());
    this.#element.addEventListener("pointermove", (event) => showTooltip(event, this.#describe(event)));
    this.#element.addEventListener("pointerleave", (event) => showTooltip(event));
  }

  /** Show the samples of history.py, if they have arrived. `budget` is null if the interval is fixed. */
  show(history, job, budget) {
    const named = (values) => Object.fromEntries(history.fields.map((name, index) => [name, values[index]]));
    const samples = history?.samples.map(named) ?? [];
    this.#data = { samples, job, budget };
    this.#draw();
  }

  #draw() {
    if (!this.#data) return;
    const { job, budget } = this.#data;
    const newest = this.#data.samples.at(-1)?.at;
    const samples = this.#data.samples.filter((sample) => sample.at >= newest - Number(this.#range.value));
    this.#points = [];
    if (!samples.length) {
      update(this.#element, empty("No overhead has been measured since this daemon started."));
      return;
    }

    const width = this.#element.clientWidth - 32;
    const [left, right, bottom] = [MARGIN.left, width - MARGIN.right, HEIGHT - MARGIN.bottom];
    const begin = Math.min(samples[0].at, newest - MIN_SECONDS);
    const highest = Math.max(budget ?? 0, 1e-4, ...samples.map((sample) => sample.overhead)) * 1.15;
    const spacing = tickSpacing(highest / 5);
    const top = Math.ceil(highest / spacing) * spacing;
    const x = (at) => left + ((at - begin) / (newest - begin)) * (right - left);
    const y = (share) => bottom - Math.min(1, Math.max(0, share / top)) * (bottom - MARGIN.top);
    const horizontal = (share, style) => svg("line", { class: style, x1: left, x2: right, y1: y(share), y2: y(share) });

    const digits = Math.max(0, -Math.floor(Math.log10(spacing * 100) + 1e-9));
    const shareAxis = ticks(0, top, spacing).flatMap((share) => [
      horizontal(share, "grid"),
      svg("text", { x: left - 8, y: y(share) + 4, "text-anchor": "end" }, percent(share, digits)),
    ]);
    const minimum = ((newest - begin) * 90) / (right - left);
    const timeSpacing = TIME_SPACINGS.find((seconds) => seconds >= minimum) ?? TIME_SPACINGS.at(-1);
    const timeAxis = ticks(begin, newest, timeSpacing)
      .filter((at) => x(at) < width - 28)
      .map((at) => {
        const label = clockTime(at).slice(0, timeSpacing < 60 ? 8 : 5);
        return svg("text", { x: x(at), y: HEIGHT - 4, "text-anchor": "middle" }, label);
      });
    const resumes = job.events
      .filter((event) => event.kind === "resume" && event.at >= begin && event.at <= newest)
      .map(({ at }) => svg("line", { class: "resume", x1: x(at), x2: x(at), y1: MARGIN.top, y2: bottom }));

    const series = splitByEpoch(samples).flatMap((attempt) => {
      const points = (sign) =>
        attempt.map((one) => `${x(one.at).toFixed(1)},${y(one.overhead + sign * one.error).toFixed(1)}`);
      return [
        svg("polygon", { class: "band", points: [...points(1), ...points(-1).reverse()].join(" ") }),
        svg("path", { class: "series", d: `M${points(0).join("L")}h0` }), // h0 makes a single sample visible
      ];
    });
    this.#points = samples.map((sample) => ({ x: x(sample.at), sample }));

    const label = `Overhead over time, now ${percent(samples.at(-1).overhead)}`;
    const plot = svg("svg", { height: HEIGHT, role: "img", "aria-label": label });
    plot.append(...shareAxis, ...timeAxis, ...resumes, ...(budget ? [horizontal(budget, "budget")] : []), ...series);
    const legend = [
      legendItem("series", "Estimate"),
      legendItem("band", "Standard error"),
      budget > 0 && legendItem("budget", `Budget (${Number((budget * 100).toPrecision(3))}%)`),
      resumes.length > 0 && legendItem("resume", "Resume"),
    ];
    update(this.#element, plot, html("div", { class: "legend" }, legend));
  }

  #describe(event) {
    if (!this.#points.length) return [];
    const x = event.clientX - this.#element.firstChild.getBoundingClientRect().left;
    const { sample } = this.#points.reduce((best, point) =>
      Math.abs(point.x - x) < Math.abs(best.x - x) ? point : best,
    );
    return [
      `${dateTime(sample.at)}, step ${integer(sample.step)}`,
      `Overhead ${percent(sample.overhead)} ± ${percent(sample.error)}`,
      `Step time ${duration(sample.step_seconds)}`,
      `Snapshot interval ${plural(sample.interval_steps, "step")}`,
    ];
  }
}

/** Split samples into one list per attempt, so that no line crosses a restart. */
function splitByEpoch(samples) {
  const attempts = [];
  for (const sample of samples) {
    if (attempts.at(-1)?.[0].epoch !== sample.epoch) attempts.push([]);
    attempts.at(-1).push(sample);
  }
  return attempts;
}
