// @ts-check
// One entity's pending work, with tries and last errors. It stands below the entity's state in the key browser.

import { code, reason, text, time } from "./entities.js";
import { el, json, number, span } from "./text.js";

/** @import { EntityReport, Listed, Payload, Tries } from "./views.d.ts" */

/** @param {Payload} payload */
const payload = (payload) => el("code", { class: "bytes" }, json(payload.text));

/**
 * @template {Tries} Item
 * @param {string} title
 * @param {Listed<Item>} list
 * @param {string[]} titles
 * @param {(item: Item) => (Node | string)[]} cells
 */
function list(title, { count, items }, titles, cells) {
  if (count === 0) return el("p", { class: "hint" }, `${title}: none`);
  /** @param {Item} item */
  const row = (item) => el("tr", {}, ...cells(item).map((cell) => el("td", {}, cell)),
    el("td", { class: "short" }, number(item.tries)),
    el("td", { class: item.last_error ? "bad" : undefined }, item.last_error ? reason(item.last_error) : "–"));
  return el("div", { class: "scroll list", tabindex: "0", role: "region", "aria-label": title },
    el("table", { class: "columns" },
      el("caption", {}, `${title}: ${number(count)}${items.length < count ? `, of which ${items.length} are shown` : ""}`),
      el("thead", {}, el("tr", {}, ...[...titles, "Tries", "Last error"].map((name) => el("th", { scope: "col" }, name)))),
      el("tbody", {}, ...items.map(row))));
}

/** @param {EntityReport} report */
const lists = ({ paused, timers, outgoing, subscriptions, jobs, warnings }) => [
  ...(paused ? [el("p", {}, "A restore has paused this entity.")] : []),
  list("Timers", timers, ["Message", "Name", "Payload", "Due (UTC)"], (timer) => [
    text(timer.message), text(timer.name ?? "–"), payload(timer.payload),
    `${time(timer.due)}${timer.period_millis ? `, every ${span(timer.period_millis)}` : ""}`]),
  list("Outgoing messages", outgoing, ["Message", "To", "Payload", "Due (UTC)"], (message) => [
    text(`${message.kind} ${message.message}`), code(message.to), payload(message.payload), message.due ? time(message.due) : "now"]),
  list("Subscriptions", subscriptions, ["Topic", "Message", "Position"], (subscription) => [
    code(subscription.topic), text(subscription.message), number(subscription.position)]),
  list("Open jobs", jobs, ["Job", "Key", "Input", "Due (UTC)"], (job) => [
    text(job.name), code(job.key), job.payload ? payload(job.payload) : "–", job.node ? `running at node ${job.node}` : job.due === null ? "–" : time(job.due)]),
  ...warnings.map((warning) => el("p", { class: "hint" }, text(warning))),
];

/**
 * @param {Record<string, string>} query The key in hex, and optionally its database.
 * @returns {HTMLElement} An element that gets its contents later.
 */
export function pendingWork(query) {
  const root = el("div", { class: "pending-work" });
  (async () => {
    try {
      const answer = await fetch(`/view/entity?${new URLSearchParams(query)}`);
      if (!answer.ok) throw new Error((await answer.text()).trim() || answer.statusText);
      /** @type {EntityReport | null} */
      const report = await answer.json();
      if (report) root.replaceChildren(...lists(report));
    } catch (error) {
      root.replaceChildren(el("p", { class: "bad" }, `Cannot read the pending work: ${error instanceof Error ? error.message : error}`));
    }
  })();
  return root;
}
