// @ts-check
// The page shows a range of a room's rows without a gap. Live lines extend it at the end, and the
// history at the start. Users' text reaches the document only as `textContent`.
/* global document, location, window */

/** @typedef {[key: number, line: {name: string, text: string, time: number, joins: boolean}]} Row */

const SILENCE_MS = 6_000; // three heartbeats
const RETRY_MS = 300;
const GIVE_UP_MS = 600_000; // well within the hour for which a room keeps an idempotency key
const ROOMS_POLL_MS = 3_000;

const $ = (/** @type {string} */ id) => /** @type {HTMLInputElement} */ (document.getElementById(id));
const nodes = Object.entries(JSON.parse($("ports").textContent));
const url = (/** @type {number} */ index) => `http://127.0.0.1:${nodes[index % nodes.length][1]}`;
const events = new window.SharedWorker("events.js").port;
const report = (/** @type {unknown} */ text) => void ($("notice").textContent = String(text));

let node = Math.max(0, nodes.findIndex(([, port]) => String(port) === location.port));
let room = "";
let listed = "";
let shown = { first: 1, last: 0, isLoading: false };
let timer = /** @type {ReturnType<typeof setTimeout> | undefined} */ (undefined);
let sending = /** @type {Promise<unknown>} */ (Promise.resolve());

/** @type {(tag: string, textContent: string, properties?: object) => HTMLElement} */
const element = (tag, textContent, properties) => Object.assign(document.createElement(tag), { textContent }, properties);

/** Tries the nodes in turn. All tries of a POST have one idempotency key, so it takes effect once.
 * @type {(path: string, body?: unknown, deadline?: number) => Promise<Response>} */
async function request(path, body, deadline = Date.now() + GIVE_UP_MS) {
  const headers = { "Content-Type": "application/json", "Idempotency-Key": crypto.randomUUID() };
  const options = body === undefined ? {} : { method: "POST", headers, body: JSON.stringify(body) };
  for (let tries = 0; Date.now() < deadline; tries++) {
    const signal = AbortSignal.timeout(SILENCE_MS);
    const response = await fetch(url(node + tries) + path, { ...options, signal }).catch(() => null);
    if (response?.ok && body && tries > nodes.length) report("");
    if (response?.ok) return response;
    const why = (await response?.text().catch(() => "")) || "no node answers";
    if (response && response.status < 500) throw new Error(why);
    if (body && tries >= nodes.length) report(`Still sending: ${why}`);
    await new Promise((resume) => setTimeout(resume, RETRY_MS));
  }
  throw new Error("no node has confirmed the request");
}

function render(/** @type {Row} */ [key, { name, text, time, joins }]) {
  const article = element("article", "", { id: `line-${key}` });
  const hue = [...name].reduce((sum, letter) => (sum * 31 + letter.charCodeAt(0)) % 360, 0);
  const clock = new Date(time).toLocaleString([], { dateStyle: "medium", timeStyle: "short" });
  article.style.setProperty("--hue", String(hue));
  if (joins) article.append(element("small", `${name} has joined`));
  article.append(element("b", name), element("time", clock), element("p", text));
  return article;
}

/** Empties the view, whose next line then has the key `first`. */
function restart(/** @type {number} */ first) {
  shown = { first, last: first - 1, isLoading: false };
  $("lines").replaceChildren();
  $("older").hidden = first === 1;
}

/** Appends the rows that are new. They come newest first. */
function receive(/** @type {{type: "Newest" | "Live", rows: Row[]}} */ { type, rows }) {
  const oldest = rows.at(-1)?.[0] ?? 1;
  const hasGap = oldest > shown.last + 1;
  if (type === "Live" && hasGap) return connect();
  // After a long absence, or a restore, the view starts again. Scrolling back loads the rest.
  if (type === "Newest" && (hasGap || (rows[0]?.[0] ?? 0) < shown.last)) restart(oldest);
  const view = $("history");
  const isAtEnd = view.scrollHeight - view.scrollTop - view.clientHeight < 40;
  const fresh = rows.filter(([key]) => key > shown.last).reverse();
  $("lines").append(...fresh.map(render));
  shown.last += fresh.length;
  if (isAtEnd && fresh.length > 0) view.scrollTop = view.scrollHeight;
}

async function loadOlder() {
  const range = shown;
  if (range.first === 1 || range.isLoading) return;
  range.isLoading = true;
  const loading = request(`/rooms/${room}/lines?before=${range.first}`).then((it) => it.json());
  /** @type {Row[]} */
  const rows = (await loading.catch(report)) ?? [];
  range.isLoading = false;
  if (range !== shown) return;
  const view = $("history");
  const fromEnd = view.scrollHeight - view.scrollTop;
  $("lines").prepend(...rows.reverse().map(render));
  range.first -= rows.length;
  $("older").hidden = range.first === 1;
  view.scrollTop = view.scrollHeight - fromEnd;
}

/** Replaces the pending step.
 * @type {(step: () => void, delay: number) => void} */
function schedule(step, delay) {
  clearTimeout(timer);
  timer = setTimeout(step, delay);
}

/** Has the worker follow the room at the current node. */
function connect() {
  events.postMessage({ room, node, url: url(node) });
  schedule(moveOn, SILENCE_MS);
}

/** Moves to the next node, because the stream has ended or the room is silent. */
function moveOn() {
  Object.assign($("status"), { textContent: "reconnecting", className: "" });
  node = (node + 1) % nodes.length;
  schedule(connect, RETRY_MS);
}

events.onmessage = (/** @type {MessageEvent} */ { data }) => {
  if (data.room !== room) return;
  // Another tab may have moved the stream.
  node = data.node;
  if (data.type === "Closed") return moveOn();
  Object.assign($("status"), { textContent: `node ${nodes[node][0]}`, className: "live" });
  schedule(moveOn, SILENCE_MS);
  receive(data);
};

async function listRooms() {
  const listing = request("/rooms", undefined, Date.now() + ROOMS_POLL_MS).then((it) => it.json());
  const names = await listing.catch(() => null);
  // Replacing equal links would take the keyboard's focus from them.
  if (!names || listed === `${room} ${names}`) return;
  listed = `${room} ${names}`;
  const link = (/** @type {string} */ name) => element("a", `# ${name}`, { href: `#${name}`, ariaCurrent: name === room });
  $("rooms").replaceChildren(...[...new Set(["lounge", ...names])].map(link));
}

function enterRoom() {
  const [wanted] = new URLSearchParams(location.hash.slice(1)).keys();
  room = /^[\p{Alphabetic}\p{N}-]{1,40}$/u.test(wanted ?? "") ? wanted : "lounge";
  document.title = $("room").textContent = `# ${room}`;
  restart(1);
  connect();
  listRooms();
}

$("say").onsubmit = (event) => {
  event.preventDefault();
  const path = `/rooms/${room}/lines`;
  const say = { name: $("name").value, text: $("text").value };
  sessionStorage.name = say.name;
  $("text").value = "";
  $("history").scrollTop = $("history").scrollHeight;
  report("");
  // One line is in flight at a time, so an author's lines keep their order.
  sending = sending.then(() => request(path, say)).catch((error) => {
    $("text").value ||= say.text;
    report(error);
  });
};
$("create").onsubmit = (event) => {
  event.preventDefault();
  const name = $("new-room").value.trim();
  request("/rooms", name).then(() => {
    location.hash = name;
    $("new-room").value = "";
    report("");
  }, report);
};
$("history").onscroll = () => $("history").scrollTop < 100 && loadOlder();
$("older").onclick = loadOlder;
$("name").value = sessionStorage.name ?? "";
window.onhashchange = enterRoom;
window.onpagehide = () => events.postMessage(null);
window.onpageshow = ({ persisted }) => persisted && connect();
setInterval(listRooms, ROOMS_POLL_MS);
enterRoom();
export {};
