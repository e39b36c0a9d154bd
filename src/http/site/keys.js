// The key finder: its place on the ring, and what its nodes store of it, side by side.

import { bytesOf, el, hexOf, number, shown, size, typed } from "./text.js";

function read(text, form) {
  if (form !== "hex") return typed(text);
  const digits = text.replace(/\s/g, "");
  if (!/^(?:[0-9a-fA-F]{2})+$/.test(digits)) throw new Error("hex digits come in pairs: 0 to 9, a to f");
  return bytesOf(digits);
}

function facts(pairs) {
  return el("dl", {}, ...pairs.flatMap(([name, value]) => [el("dt", {}, name), el("dd", {}, value)]));
}

function stored(record) {
  if (!record) return [el("p", {}, "no record")];
  const bytes = bytesOf(record.value);
  const cut = record.paged ? ", in pages" : bytes.length < record.bytes ? `, the first ${number(bytes.length)} shown` : "";
  const pairs = [
    ["Version", number(record.version)],
    ["Ballot", record.ballot],
    ["Expires", record.expires_at === null ? "never" : new Date(record.expires_at).toISOString()],
    ["Size", record.deleted ? "–" : `${size(record.bytes)}${cut}`],
  ];
  if (record.type && !record.deleted) pairs.push(["Type", record.type]);
  if (Number.isInteger(record.elements)) pairs.push(["Elements", number(record.elements)]);
  if (record.entity) {
    const { letters, timers } = record.entity;
    pairs.push(["Outbox", letters ? `${number(letters)} pending` : "none"], ["Timers", timers ? `${number(timers)} pending` : "none"]);
  }
  if (record.deleted) return [facts(pairs), el("p", {}, "deleted (tombstone)")];
  if (record.paged) return [facts(pairs)];
  // A node that knows the actor's type says what its state is.
  const value = record.entity?.state ?? shown(bytes);
  return [facts(pairs), el("pre", { tabindex: "0", "aria-label": "Value" }, value)];
}

function card(replica, index) {
  const role = index === 0 ? "coordinates" : `successor ${index}`;
  const content = replica.error ? [el("p", { class: "bad" }, `unknown: ${replica.error}`)] : stored(replica.stored);
  return el("article", { class: "card", "data-node": replica.node }, el("h3", {}, `${replica.node} `, el("small", {}, role)), ...content);
}

function verdict(found) {
  if (found.agree === null) return "Not all replicas answered.";
  if (!found.agree) return "The replicas hold different versions: a write is in progress, or a replica is behind.";
  return found.replicas.some((replica) => replica.stored) ? "All of its nodes hold the same version." : "No replica has a record of this key.";
}

export function keyFinder(form, result, ring) {
  let asked = 0;
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    const mine = ++asked;
    try {
      const bytes = read(form.elements.key.value, form.elements.form.value);
      const answer = await fetch(`/view/key/${hexOf(bytes)}?db=${form.elements.db.value}`);
      const text = await answer.text();
      if (mine !== asked) return;
      if (!answer.ok) throw new Error(text.trim());
      const found = JSON.parse(text);
      ring.showKey(found.angle);
      result.replaceChildren(
        el("p", {}, "Key ", el("code", { class: "bytes" }, shown(bytes)), ` is at ${(100 * found.angle).toFixed(2)} % of the ring, SHA-1 `, el("code", { class: "bytes" }, found.position), ". ", verdict(found)),
        el("div", { class: "cards" }, ...found.replicas.map(card)),
      );
    } catch (error) {
      if (mine !== asked) return;
      ring.showKey(null);
      result.replaceChildren(el("p", { class: "bad" }, `Lookup failed: ${error.message}`));
    }
  });
}
