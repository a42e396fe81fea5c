// Decode the packed step events of baftd/scheduling/events.py. Decoding them here spares the daemon's event loop.

const EVENT_BYTES = 32;

/** The kinds that the timeline shows, by their value in `EventKind`. `style` names a color in style.css. */
export const KINDS = {
  1: { name: "Forward", style: "forward", letter: "F" },
  2: { name: "Backward", style: "backward", letter: "B" },
  3: { name: "Backward (input gradients)", style: "backward", letter: "I" },
  4: { name: "Backward (weight gradients)", style: "backward", letter: "W" },
  5: { name: "Gradient reduction", style: "reduce" },
  16: { name: "Bubble: waiting to receive", style: "bubble" },
  17: { name: "Bubble: waiting to send", style: "bubble" },
  18: { name: "Bubble: waiting to send and receive", style: "bubble" },
  19: { name: "Bubble: waiting for a collective", style: "bubble" },
  20: { name: "Bubble: waiting for data", style: "bubble" },
  33: { name: "Stall at the step boundary", style: "stall" },
  34: { name: "Stall at the staging barrier", style: "stall" },
  35: { name: "Stall in a device synchronization", style: "stall" },
  49: { name: "Copy in a bubble", style: "copy", isCopy: true },
  50: { name: "Copy during computation", style: "copy-outside", isCopy: true },
  51: { name: "Copy at the staging barrier", style: "copy-outside", isCopy: true },
};

/** Return the events in a base64 string, with `begin` and `end` in seconds. */
export function decodeEvents(base64) {
  const view = new DataView(Uint8Array.from(atob(base64), (character) => character.charCodeAt(0)).buffer);
  const uint64 = (offset) => Number(view.getBigUint64(offset, true));
  const events = [];
  for (let at = 0; at + EVENT_BYTES <= view.byteLength; at += EVENT_BYTES) {
    const kind = KINDS[view.getUint8(at)];
    if (!kind) continue;
    const begin = uint64(at + 8) / 1e9;
    events.push({
      kind,
      stage: view.getInt16(at + 2, true),
      microBatch: view.getInt32(at + 4, true),
      begin,
      end: Math.max(begin, uint64(at + 16) / 1e9),
      bytes: uint64(at + 24),
    });
  }
  return events;
}
