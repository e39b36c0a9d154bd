// @ts-check
// One page of a key's value, for each type. Keys and values become text nodes only.

import { bytesOf, el, json, number, shown, size, span } from "./text.js";

/** @import { ClippedBytes, ElementRow, TextPart, ValuePage } from "./views.d.ts" */

/** @type {Record<string, {name: string, unit?: string, position?: string, titles?: string[]}>} */
const TYPES = {
  string: { name: "string", position: "byte" },
  entity: { name: "entity", position: "byte or table:index", titles: ["Index", "Key", "Row", "Version"] },
  list: { name: "list", unit: "Elements", position: "index", titles: ["Index", "Element"] },
  hash: { name: "hash", unit: "Fields", titles: ["Field", "Value"] },
  set: { name: "set", unit: "Members", titles: ["Member"] },
  zset: { name: "sorted set", unit: "Members", position: "rank", titles: ["Rank", "Member", "Score"] },
  stream: { name: "stream", unit: "Entries", position: "id", titles: ["Id", "Fields"] },
};

/** @param {string} type The reply of TYPE. */
export const typeName = (type) => TYPES[type]?.name ?? type;

/**
 * @param {string} type
 * @returns {string | undefined} What a cursor of this type means, if a reader can enter one.
 */
export const positionName = (type) => TYPES[type]?.position;

/** @param {ClippedBytes} part */
function clipped({ hex, bytes }) {
  const rest = bytes > hex.length / 2 ? [el("small", {}, ` … ${size(bytes)} in all`)] : [];
  return el("span", {}, bytes ? el("code", { class: "bytes" }, shown(bytesOf(hex))) : el("small", {}, "empty"), ...rest);
}

/** @param {ElementRow} row */
function entry({ parts, fields = 0 }) {
  const lines = [];
  for (let at = 0; at < parts.length; at += 2) lines.push(el("dt", {}, clipped(parts[at])), el("dd", {}, clipped(parts[at + 1])));
  const hidden = fields - parts.length / 2;
  return el("div", {}, el("dl", {}, ...lines), hidden ? el("small", {}, `and ${number(hidden)} more fields`) : "");
}

/** @param {ValuePage} page */
function table({ type, rows }) {
  const expires = rows.some((row) => row.ttl_millis !== undefined);
  const titles = [...(TYPES[type].titles ?? []), ...(expires ? ["Expires"] : [])];
  /** @param {ElementRow} row */
  const cells = (row) => [
    row.at,
    ...(type === "stream" ? [entry(row)] : row.parts.map(clipped)),
    row.score ?? row.version?.toString(),
    expires ? expiry(row.ttl_millis ?? -1) : undefined,
  ].filter((cell) => cell !== undefined);
  return el("div", { class: "scroll list", tabindex: "0", role: "region", "aria-label": "Elements" },
    el("table", { class: "columns" },
      el("thead", {}, el("tr", {}, ...titles.map((title) => el("th", { scope: "col" }, title)))),
      el("tbody", {}, ...rows.map((row) => el("tr", {}, ...cells(row).map((cell) => el("td", { class: typeof cell === "string" ? "short" : undefined }, cell)))))));
}

/**
 * @param {ValuePage} page
 * @param {TextPart} text
 */
function textPart({ type, length }, text) {
  const bytes = bytesOf(text.hex);
  const notes = [];
  if (type === "entity") notes.push(text.is_json ? "The state as JSON." : "The state as it is stored: this node cannot decode it, or the entity has ended.");
  if (length !== null && bytes.length < length) notes.push(`${number(bytes.length)} bytes from offset ${number(text.offset)}.`);
  const words = text.is_json ? json(new TextDecoder().decode(bytes)) : shown(bytes);
  return [el("pre", { tabindex: "0", "aria-label": "Value" }, words), el("p", { class: "hint" }, notes.join(" "))];
}

/** @param {number} millis */
const expiry = (millis) => (millis < 0 ? "never" : `in ${millis >= 2 * 86_400_000 ? `${number(Math.floor(millis / 86_400_000))} days` : span(millis)}`);

/**
 * @param {ValuePage} page A response of /view/value.
 * @returns {HTMLElement[]}
 */
export function valuePage(page) {
  if (page.type === "none") return [el("p", {}, "This key does not exist.")];
  if (!TYPES[page.type]) return [el("p", {}, `This page cannot show the type ${page.type}.`)];
  const facts = [["Type", typeName(page.type)]];
  if (page.length !== null) facts.push(page.text ? ["Size", size(page.length)] : [TYPES[page.type].unit, number(page.length)]);
  if (page.ttl_millis !== null) facts.push(["Expires", expiry(page.ttl_millis)]);
  for (const { name, key_type, rows } of page.tables ?? []) facts.push([`Table ${name}`, `${number(rows)} ${rows === 1 ? "row" : "rows"}, by ${key_type}`]);
  if (page.table !== undefined) facts.push(["Shown", `rows of the table ${page.table}`]);
  const contents = page.text ? textPart(page, page.text) : [page.rows.length ? table(page) : el("p", {}, "This page has no elements.")];
  return [el("dl", { class: "facts" }, ...facts.flatMap(([name, value]) => [el("dt", {}, name), el("dd", {}, value)])), ...contents];
}
