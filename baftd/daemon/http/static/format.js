// Format numbers and times. Durations are seconds and points in time are Unix seconds.

const threeDigits = (value) => value.toFixed(value >= 100 ? 0 : value >= 10 ? 1 : 2);

export const integer = (value) => value.toLocaleString("en-US");
export const plural = (count, noun) => `${integer(count)} ${noun}${count === 1 ? "" : "s"}`;
export const percent = (share, digits = 2) => `${(share * 100).toFixed(digits)}%`;
export const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1);

export function bytes(count) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  for (; count >= 1000 && unit < units.length - 1; unit++) count /= 1024;
  return `${unit ? threeDigits(count) : count} ${units[unit]}`;
}

export function duration(seconds) {
  if (seconds >= 120) return age(seconds);
  if (seconds >= 1) return `${threeDigits(seconds)} s`;
  return seconds >= 1e-3 ? `${threeDigits(seconds * 1e3)} ms` : `${Math.round(seconds * 1e6)} µs`;
}

export function age(seconds) {
  if (seconds < 120) return `${Math.max(0, Math.round(seconds))} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86400)} days`;
}

export const ago = (seconds) => `${age(seconds)} ago`.replaceAll(" ", "\u00a0");

export function clockTime(at) {
  return new Date(at * 1000).toLocaleTimeString("en-GB");
}

/** Format a point in time in the browser's time zone, with the date unless it is today. */
export function dateTime(at) {
  const date = new Date(at * 1000);
  if (date.toDateString() === new Date().toDateString()) return clockTime(at);
  return `${date.toLocaleDateString("en-US", { month: "short", day: "numeric" })}, ${clockTime(at)}`;
}

/** Return the smallest of 1, 2 and 5 times a power of ten that is at least `minimum`, as the spacing of axis ticks. */
export function tickSpacing(minimum) {
  const power = 10 ** Math.floor(Math.log10(minimum));
  return [1, 2, 5, 10].map((factor) => factor * power).find((spacing) => spacing >= minimum);
}

/** Return the multiples of `spacing` from `low` to `high`. */
export function ticks(low, high, spacing) {
  const first = Math.ceil(low / spacing - 1e-9);
  const count = Math.floor(high / spacing + 1e-9) - first + 1;
  return Array.from({ length: count }, (_, index) => (first + index) * spacing);
}
