// @ts-check
// Entity types, their backlogs, the quarantine and the dead letters. Without entities, the section stays hidden and fetches nothing.

import { find } from "./find.js";
import { el, json, number, say, shown } from "./text.js";

/** @import { EntitiesView, NodeView } from "./views.d.ts" */

const REFRESH_MILLIS = 2000;

/** @param {string} value */
export const text = (value) => shown(new TextEncoder().encode(value));
/** @param {string} value */
export const reason = (value) => text(value.replaceAll("\n", " "));
/** @param {string} value */
export const code = (value) => el("code", { class: "bytes" }, text(value));
/** @param {number} millis */
export const time = (millis) => (millis < 8e15 ? new Date(millis).toISOString().slice(0, 19).replace("T", " ") : "–");
/**
 * @param {number} count
 * @param {number} millis
 */
const age = (count, millis) => (count > 0 ? `${number(millis / 1000)} s` : "–");

/** @param {NodeView} node */
function hasEntities(node) {
  const { types = {}, waiting = {}, dead_letters = 0, quarantined = 0 } = node.status?.entities ?? {};
  return Object.keys({ ...types, ...waiting }).length > 0 || dead_letters > 0 || quarantined > 0;
}

/**
 * Fills a table, unless its rows are unchanged, so that a selection stays.
 * @param {HTMLElement} box
 * @param {(Node | string)[][]} rows
 */
export function fill(box, rows) {
  const titles = [...box.querySelectorAll("thead th")].map((title) => title.textContent);
  const body = el("tbody", {}, ...rows.map(([name, ...cells]) => el("tr", {},
    el("th", { scope: "row" }, name),
    ...cells.map((cell, at) => el("td", { "data-title": titles[at + 1], class: titles[at + 1] === "Reason" ? "bad" : undefined }, cell)))));
  if (!body.isEqualNode(box.querySelector("tbody"))) find(box, "tbody", HTMLElement).replaceWith(body);
  box.hidden = rows.length === 0;
}

/**
 * @param {HTMLElement} root
 * @param {EntitiesView} view
 */
function show(root, { types, missing, faults, jobs, subscribers, warnings: backlogs }) {
  /** @param {string} id */
  const part = (id) => find(root, `#${id}`, HTMLElement);
  const warnings = Object.entries(missing).map(([node, names]) => `Node ${node} lacks entity types that other nodes have: ${text(names.join(", "))}`);
  if (faults?.error) warnings.push(`${number(faults.dead_letter_count)} dead letters and ${number(faults.quarantine_count)} message types in quarantine cannot be read: ${faults.error}`);
  warnings.push(...backlogs.map(text));
  part("entity-warnings").replaceChildren(...warnings.map((warning) => el("li", {}, warning)));
  fill(part("entity-types"), Object.entries(types).map(([name, type]) => [
    code(name), text(type.messages.join(", ")) || "–", type.nodes.join(" ") || (name.startsWith("@job") ? "–" : "none"),
    number(type.handled_per_second), number(type.refused_per_second), number(type.waiting)]));
  fill(part("jobs"), Object.entries(jobs).map(([name, job]) => [
    code(name), number(job.waiting), age(job.waiting, job.oldest_millis), number(job.running), age(job.running, job.longest_try_millis), number(job.failing)]));
  fill(part("subscribers"), subscribers.map((lag) => [code(lag.entity), code(lag.topic), number(lag.subscribers), number(lag.messages)]));
  fill(part("quarantine"), (faults?.quarantine ?? []).map((entry) => [
    code(entry.message), code(entry.entity), String(entry.node), time(entry.at), reason(entry.reason)]));
  const letters = faults?.dead_letters ?? [];
  const count = faults?.dead_letter_count ?? 0;
  say(part("dead-letter-count"), `Dead letters: ${number(count)}${letters.length < count ? `, of which ${letters.length} are shown` : ""}.`);
  fill(part("dead-letters"), letters.map((letter) => [
    code(letter.id), time(letter.at), text(`${letter.kind} ${letter.message}`), code(letter.from), code(letter.to),
    letter.payload ? el("code", { class: "bytes" }, json(letter.payload.text)) : "not kept", String(letter.tries), reason(letter.reason)]));
}

/**
 * @param {HTMLElement} root
 * @returns {(nodes: NodeView[]) => Promise<void>} A function to call with each new status of the nodes.
 */
export function entities(root) {
  let next = 0;
  return async (nodes) => {
    root.hidden = !nodes.some(hasEntities);
    if (root.hidden || document.hidden || performance.now() < next) return;
    next = Infinity;
    try {
      const answer = await fetch("/view/entities");
      if (answer.ok) show(root, await answer.json());
    } catch {
      // The banner reports that the node does not answer.
    }
    next = performance.now() + REFRESH_MILLIS;
  };
}
