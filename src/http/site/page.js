// The page: hears the ring from its node and tells every part.

import { showActors, showSingletons } from "./actors.js";
import { keyBrowser } from "./browser.js";
import { Chart } from "./charts.js";
import { entities } from "./entities.js";
import { keyFinder } from "./keys.js";
import { Nodes } from "./nodes.js";
import { requests } from "./requests.js";
import { Ring } from "./ring.js";
import { el, micros, number, say, standing } from "./text.js";
import { showVerdict } from "./verdict.js";
import { workflows } from "./workflows.js";

// Silence of the stream, normally four words a second, after which the page says that it is old.
const SILENCE_MILLIS = 1000;
// A browser gives a stream up for good after an answer that is none; then it is opened anew.
const REOPEN_MILLIS = 1000;

const $ = (id) => document.getElementById(id);
const ring = new Ring($("ring"));
const nodes = new Nodes($("nodes"), $("warnings"));
const charts = [
  ["throughput", "operations_per_second", number, 10],
  ["latency", "p99_micros", micros, 1000],
  ["replica-writes", "replica_writes_per_second", number, 10],
  ["peer-messages", "peer_messages_per_second", number, 10],
].map(([id, ...rest]) => new Chart($(id), $(`${id}-now`), ...rest));
const updateEntities = entities($("entities"));
const updateWorkflows = workflows($("workflows"));
keyFinder($("find"), $("found"), ring);
let stream = null;

let user = null;
let view = null;
let heard = performance.now();
let paused = false;
// Whether the charts lack a stretch of time: at the start, after a pause and after a lost connection.
let needsHistory = true;
const states = new Map();

const load = (node) => (node.error ? null : node.status?.load);

async function fetchHistory() {
  needsHistory = false;
  try {
    const asked = performance.now();
    const history = await (await fetch("/view/history")).json();
    charts.forEach((chart) => chart.fill(asked, history));
  } catch {
    // The charts go on without the past, and the banner reports a silent node.
  }
}

function showChange(change) {
  $("change").hidden = !change;
  if (!change) return;
  const { title, is_paused, copies, copies_left } = change;
  say($("change"), `${title}${is_paused ? " (paused)" : ""}: ${number(copies - copies_left)} of ${number(copies)} copies made`);
}

function show() {
  ring.update(view);
  showChange(view.change);
  nodes.update(view.nodes, view.me, view.verdict?.zone_warning);
  if (view.verdict) showVerdict($("verdict"), view.verdict);
  showActors($("actors"), view.nodes);
  showSingletons($("singletons"), view.nodes);
  if (user.all_keys) updateEntities(view.nodes);
  updateWorkflows(view.nodes);
  const now = performance.now();
  charts.forEach((chart) => chart.add(now, view.nodes, view.nodes.map(load)));
  announce();
}

/** Tells changes of state to those who hear the page. */
function announce() {
  const changes = view.nodes
    .filter((node) => states.has(node.id) && states.get(node.id) !== node.state)
    .map((node) => `node ${node.id}: ${node.state}`);
  view.nodes.forEach((node) => states.set(node.id, node.state));
  if (view.verdict && states.has("cluster") && states.get("cluster") !== view.verdict.health) changes.push(`cluster: ${view.verdict.health}`);
  if (view.verdict) states.set("cluster", view.verdict.health);
  if (changes.length) $("said").textContent = changes.join(", ");
}

function told(event) {
  const fresh = JSON.parse(event.data);
  if (paused || performance.now() - heard > SILENCE_MILLIS * 3) needsHistory = true;
  heard = performance.now();
  if (paused) return;
  if (needsHistory) fetchHistory();
  view = fresh;
  $("broken").hidden = true;
  say($("link"), `live, as node ${view.me} sees it`);
  document.title = `SimpleDynamo ${view.me}`;
  show();
}

/** The own node is silent: what is shown of all is old. */
function silent() {
  if (paused || document.hidden || performance.now() - heard < SILENCE_MILLIS || !$("broken").hidden) return;
  say($("link"), "no connection");
  const others = (view?.nodes ?? []).filter((node) => node.id !== view.me);
  $("broken").replaceChildren(
    view ? `Node ${view.me}, which serves this page, does not answer; the data shown is stale. ` : "This node does not answer. ",
    ...(others.length ? ["Try another node: "] : []),
    ...others.flatMap((node) => [el("a", { href: `//${node.http}/` }, String(node.id)), " "]),
  );
  $("broken").hidden = false;
  if (!view) return;
  view.verdict = { health: "unknown", line: `unknown: node ${view.me} does not answer this page. Next: open the page of another node` };
  for (const node of view.nodes) {
    node.state = node.id === view.me ? "no answer" : "unknown";
    node.since = 0;
    node.error = "no current data";
  }
  show();
}

/** A hidden tab closes its stream, because a browser opens only six connections to a server. */
function listen() {
  stream?.close();
  if (document.hidden) return;
  const source = stream = new EventSource("/view/ring");
  source.addEventListener("ring", told);
  source.addEventListener("error", () => {
    if (source.readyState === EventSource.CLOSED) setTimeout(listen, REOPEN_MILLIS);
  });
}

$("pause").addEventListener("click", () => {
  paused = !paused;
  ring.paused = paused;
  $("pause").setAttribute("aria-pressed", String(paused));
  say($("pause"), paused ? "Resume" : "Pause");
  if (paused) say($("link"), "paused");
});

function showReplicas(hex, db) {
  const { elements } = $("find");
  [elements.key.value, elements.form.value, elements.db.value] = [hex, "hex", db];
  $("find").requestSubmit();
  elements.key.focus();
  $("finder").scrollIntoView();
}

/** Starts the parts that the user may see. */
async function start() {
  try {
    user = await (await fetch("/view/user")).json();
  } catch {
    return setTimeout(start, REOPEN_MILLIS);
  }
  say($("user-name"), user.name);
  $("user").hidden = user.name === "default" && user.all_keys;
  $("login").hidden = user.name !== "default";
  $("finder").hidden = $("asked").hidden = !user.all_keys;
  $("cluster").hidden = $("verdict").hidden = $("pause").hidden = !user.statistics;
  keyBrowser($("browser"), user.all_keys ? showReplicas : null);
  if (user.all_keys) requests($("asked"), () => paused);
  if (!user.statistics) return say($("link"), "the cluster’s status needs the permission +info");
  heard = performance.now();
  listen();
  document.addEventListener("visibilitychange", () => {
    heard = performance.now();
    needsHistory = true;
    listen();
  });
  setInterval(silent, SILENCE_MILLIS / 4);
}

start();
