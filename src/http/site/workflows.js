// @ts-check
// The runs of a workflow by status, and one run's steps on a time line. Without workflows, the section stays hidden and fetches nothing.

import { code, fill, reason, text, time } from "./entities.js";
import { pendingWork } from "./entity.js";
import { find } from "./find.js";
import { Pager } from "./pager.js";
import { el, hexOf, json, number, say, span, svg } from "./text.js";

/** @import { NodeView, RunsPage, Step, StepsPage } from "./views.d.ts" */

/** The width of a time line in its own units. Even an instant gets a bar of one unit. */
const UNITS = 100;
const OUTPUT_CHARS_MAX = 1000;

/** @param {string} value */
const hex = (value) => hexOf(new TextEncoder().encode(value));
/** @param {number} millis */
const duration = (millis) => (millis < 2000 ? `${Math.max(millis, 0)} ms` : span(millis));
/** @param {string} value */
const data = (value) => el("code", { class: "bytes" }, json(value.length > OUTPUT_CHARS_MAX ? `${value.slice(0, OUTPUT_CHARS_MAX)}…` : value));

/**
 * @param {string} label
 * @param {string[]} titles
 * @param {HTMLElement[]} rows
 */
const table = (label, titles, rows) => el("div", { class: "scroll list", tabindex: "0", role: "region", "aria-label": label },
  el("table", { class: "columns" }, el("thead", {}, el("tr", {}, ...titles.map((title) => el("th", { scope: "col" }, title)))), el("tbody", {}, ...rows)));

/**
 * @param {Step} step
 * @returns {[string, Node | string]} The class of its bar, and its outcome in words.
 */
function outcome({ kind, ended, deadline, is_dropped, is_unsent, result, error, tries, last_error }) {
  if (ended !== null && error === null) return ["done", result === null || result === "null" ? "done" : data(result)];
  if (is_dropped) return ["dropped", "dropped"];
  if (error !== null) return ["failed", reason(`${error}${tries ? `; tries: ${tries}` : ""}${last_error ? `, last error: ${last_error}` : ""}`)];
  if (is_unsent) return ["open", "not sent yet"];
  return ["open", deadline === null ? "open" : `open, ${kind === "sleep" ? "until" : "time-out at"} ${time(deadline)} UTC`];
}

/**
 * @param {StepsPage} run
 * @param {number} began
 */
function timeLine(run, began) {
  const end = run.ended ?? run.now;
  const length = Math.max(1, end - began, ...run.steps.map((step) => (step.ended ?? end) - began));
  /** @param {number} at */
  const place = (at) => (UNITS * Math.max(at - began, 0)) / length;
  /** @param {Step} step */
  const row = (step) => {
    const [state, words] = outcome(step), until = step.ended ?? end;
    const x = Math.min(place(step.began), UNITS - 1);
    const bar = svg("svg", { class: "time-line", viewBox: `0 0 ${UNITS} 1`, preserveAspectRatio: "none", "aria-hidden": "true" },
      svg("rect", { class: state, x, width: Math.max(place(until) - x, 1), height: 1 }));
    return el("tr", {}, el("td", {}, text(step.name)),
      el("td", {}, step.kind, " ", ["job", "sleep"].includes(step.kind) ? "" : code(step.target)),
      el("td", { class: "short" }, duration(step.began - began)), el("td", { class: "short" }, duration(until - step.began)),
      el("td", { class: "bar" }, bar), el("td", { class: state === "failed" ? "bad" : undefined }, words));
  };
  return table("Steps", ["Step", "Kind", "At", "Took", `0 to ${duration(length)}`, "Outcome"], run.steps.map(row));
}

/**
 * @param {StepsPage} run
 * @param {string} key In hex.
 */
function runPage(run, key) {
  const isOpen = run.began !== null && run.ended === null;
  /** @type {[string, Node | string | null][]} */
  const facts = [
    ["Status", `${run.status}${isOpen && run.is_cancel_requested ? ", cancelling" : ""}`],
    ["Began", run.began === null ? null : `${time(run.began)} UTC, version ${run.version}`],
    ["Input", run.input && data(run.input)],
    ["Progress", run.progress && data(run.progress)],
    ["Output", run.output && data(run.output)],
    [run.status === "stuck" ? "Cause" : "Error", run.error && reason(run.error)],
    ["To go on from the failed step", run.can_retry ? code("dynamo workflows retry WORKFLOW/KEY") : null],
    ["Signals that wait for a step", text(run.waiting_signals.join(", "))],
    ["Steps", number(run.step_count)],
  ];
  return [
    el("dl", { class: "facts" }, ...facts.flatMap(([name, value]) => (value ? [el("dt", {}, name), el("dd", {}, value)] : []))),
    ...(run.began !== null && run.steps.length ? [timeLine(run, run.began)] : []),
    ...(isOpen ? [pendingWork({ key })] : []),
  ];
}

/** @param {NodeView[]} nodes */
function counts(nodes) {
  /** @type {Map<string, {stuck: number, failed: number}>} */
  const all = new Map();
  for (const [name, { stuck, failed }] of nodes.flatMap((node) => Object.entries(node.status?.entities?.workflows ?? {}))) {
    const other = all.get(name) ?? { stuck, failed };
    all.set(name, { stuck: Math.max(stuck, other.stuck), failed: Math.max(failed, other.failed) });
  }
  return [...all].sort(([a], [b]) => a.localeCompare(b));
}

/**
 * @param {HTMLElement} root
 * @returns {(nodes: NodeView[]) => void} A function to call with each new status of the nodes.
 */
export function workflows(root) {
  /** @param {string} id */
  const part = (id) => find(root, `#${id}`, HTMLElement);
  const workflow = find(root, "#workflow", HTMLSelectElement), status = find(root, "#run-status", HTMLSelectElement);

  /** @type {Pager<StepsPage>} */
  const steps = new Pager(part("run"), "/view/run", (run) => runPage(run, steps.query.key));

  /** @param {string} run */
  function select(run) {
    part("run").hidden = false;
    say(part("run-key"), text(run));
    steps.show([], null, []);
    steps.open({ key: hex(run) });
    find(part("run"), "h3", HTMLElement).focus();
  }

  /** @type {Pager<RunsPage>} */
  const listing = new Pager(part("runs"), "/view/runs", ({ runs, next }) => {
    if (runs.length === 0) return [el("p", {}, next === null ? "No more runs that you may read match." : "No match so far. Next continues the search.")];
    return [table("Runs", ["Run", "Status", "Began (UTC)", "Took", "Error"], runs.map(({ run, status, began, ended, error }) => {
      const button = el("button", { type: "button", class: "plain bytes" }, text(run));
      button.addEventListener("click", () => select(run));
      const brief = [status, began === null ? "–" : time(began), began === null || ended === null ? "–" : duration(ended - began)];
      return el("tr", {}, el("td", {}, button), ...brief.map((cell) => el("td", { class: "short" }, cell)), el("td", {}, reason(error ?? "")));
    }))];
  });

  part("list-runs").addEventListener("submit", (event) => {
    event.preventDefault();
    const key = find(root, "#run-name", HTMLInputElement).value;
    if (key !== "") select(`${workflow.value}/${key}`);
    else listing.open({ workflow: hex(workflow.value), ...(status.value ? { status: status.value } : {}) });
  });
  part("refresh-run").addEventListener("click", () => steps.load(steps.cursors));

  return (nodes) => {
    const all = counts(nodes);
    root.hidden = all.length === 0;
    fill(part("workflow-counts"), all.map(([name, { stuck, failed }]) => [code(name), number(stuck), number(failed)]));
    const offered = new Set([...workflow.options].map((option) => option.value));
    workflow.append(...all.filter(([name]) => !offered.has(name)).map(([name]) => el("option", { value: name }, text(name))));
  };
}
