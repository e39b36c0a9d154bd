// Lines of the last five minutes, one a node.

import { svg } from "./text.js";

const WINDOW_MILLIS = 300_000;
// One point a second: the figures themselves are those of five.
const STEP_MILLIS = 1000;
// Points further apart are not joined: the node was stalled.
const GAP_MILLIS = 4000;
const BOX = { left: 56, right: 356, top: 10, bottom: 128 };

/** The next 1, 2 or 5 times a power of ten. */
function round(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(value, 1e-9)));
  return [1, 2, 5, 10].map((step) => step * power).find((step) => step >= value * 0.999);
}

export class Chart {
  /** `field` names the value in a node's load, `words` writes a value, `least` is the smallest height of the scale. */
  constructor(root, now, field, words, least) {
    Object.assign(this, { root, now, field, words, least });
    this.lines = new Map();
    this.added = -Infinity;
  }

  /** Replaces the lines of the nodes in `history`, a response of /view/history from `time`. */
  fill(time, history) {
    for (const [id, points] of Object.entries(history)) {
      this.lines.set(Number(id), points.map((point) => ({ time: time - point.age_millis, value: point[this.field] })));
    }
    this.added = -Infinity;
  }

  /** Adds the load of each node at this time; `loads` has null where there is none. */
  add(time, nodes, loads) {
    if (time - this.added < STEP_MILLIS) return;
    this.added = time;
    nodes.forEach((node, index) => {
      const points = [...(this.lines.get(node.id) ?? []), { time, value: loads[index]?.[this.field] ?? null }];
      this.lines.set(node.id, points.filter((point) => time - point.time <= WINDOW_MILLIS));
    });
    this.draw(time, nodes);
  }

  draw(time, nodes) {
    const all = [...this.lines.values()].map((points) => Math.max(0, ...points.map((point) => point.value ?? 0)));
    const top = round(Math.max(this.least, ...all));
    const x = (at) => BOX.right - ((time - at) / WINDOW_MILLIS) * (BOX.right - BOX.left);
    const y = (value) => BOX.bottom - (value / top) * (BOX.bottom - BOX.top);
    const parts = [0, 0.5, 1].flatMap((part) => [
      svg("line", { x1: BOX.left, x2: BOX.right, y1: y(top * part), y2: y(top * part), class: "grid" }),
      svg("text", { x: BOX.left - 6, y: y(top * part) + 4, "text-anchor": "end", class: "axis" }, this.words(top * part)),
    ]);
    for (const [text, back, anchor] of [["5 min ago", WINDOW_MILLIS, "start"], ["2 min", 120_000, "middle"], ["now", 0, "end"]]) {
      parts.push(svg("text", { x: x(time - back), y: BOX.bottom + 16, "text-anchor": anchor, class: "axis" }, text));
    }
    nodes.forEach((node, index) => {
      let path = "", last = -Infinity;
      for (const { time: at, value } of this.lines.get(node.id)) {
        if (value !== null) path += `${at - last < GAP_MILLIS ? "L" : "M"} ${x(at).toFixed(1)} ${y(value).toFixed(1)} `;
        last = value === null ? -Infinity : at;
      }
      parts.push(svg("path", { d: path, class: `line c${index % 8}` }));
    });
    this.root.replaceChildren(...parts);
    this.legend(nodes);
  }

  legend(nodes) {
    const values = nodes.map((node) => this.lines.get(node.id).at(-1).value);
    while (this.now.childElementCount > nodes.length) this.now.lastChild.remove();
    nodes.forEach((node, index) => {
      const words = values[index] === null ? "–" : this.words(values[index]);
      let entry = this.now.children[index];
      if (!entry) this.now.append((entry = document.createElement("span")));
      entry.className = `swatch c${index % 8}`;
      const text = `${node.id}: ${words}`;
      if (entry.textContent !== text) entry.textContent = text;
    });
  }
}
