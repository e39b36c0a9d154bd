// @ts-check
// The key browser: a page of keys beside a page of the selected key's value.

import { pendingWork } from "./entity.js";
import { find } from "./find.js";
import { bytesOf, el, hexOf, say, shown, typed } from "./text.js";
import { positionName, typeName, valuePage } from "./value.js";

/** @import { ListingPage, ValuePage } from "./views.d.ts" */

const NAME_CHARS_MAX = 200;

/**
 * Fetches one page at a time into `root`, and remembers the cursors of the earlier pages.
 * @template {{next: string | null}} Page
 */
class Pager {
  /** @type {Record<string, string>} */
  query = {};
  /** @type {string[]} */
  cursors = [];
  /** @type {string | null} */
  next = null;
  /** @type {AbortController | null} */
  request = null;

  /**
   * @param {HTMLElement} root Has the elements `.page`, `.previous` and `.next`.
   * @param {string} path
   * @param {(page: Page, cursors: string[]) => HTMLElement[]} draw
   */
  constructor(root, path, draw) {
    this.root = root;
    this.path = path;
    this.draw = draw;
    find(root, ".previous", HTMLButtonElement).addEventListener("click", () => this.load(this.cursors.slice(0, -1)));
    find(root, ".next", HTMLButtonElement).addEventListener("click", () => this.next !== null && this.load([...this.cursors, this.next]));
  }

  /** @param {Record<string, string>} query */
  open(query) {
    this.query = query;
    this.load([]);
  }

  /** @param {string[]} cursors */
  async load(cursors) {
    this.request?.abort();
    const request = (this.request = new AbortController());
    const query = new URLSearchParams({ ...this.query, ...(cursors.length ? { cursor: cursors.at(-1) } : {}) });
    this.root.setAttribute("aria-busy", "true");
    try {
      const answer = await fetch(`${this.path}?${query}`, { signal: request.signal });
      if (!answer.ok) throw new Error((await answer.text()).trim() || answer.statusText);
      /** @type {Page} */
      const page = await answer.json();
      this.show(cursors, page.next, this.draw(page, cursors));
    } catch (error) {
      if (!request.signal.aborted) this.fail(error, cursors);
    }
  }

  /**
   * @param {unknown} error
   * @param {string[]} cursors
   */
  fail(error, cursors = []) {
    this.request?.abort();
    this.show(cursors, null, [el("p", { class: "bad", role: "alert" }, `Cannot read: ${error instanceof Error ? error.message : error}`)]);
  }

  /**
   * @param {string[]} cursors
   * @param {string | null} next
   * @param {HTMLElement[]} contents
   */
  show(cursors, next, contents) {
    Object.assign(this, { cursors, next, request: null });
    find(this.root, ".page", HTMLElement).replaceChildren(...contents);
    find(this.root, ".previous", HTMLButtonElement).disabled = cursors.length === 0;
    find(this.root, ".next", HTMLButtonElement).disabled = next === null;
    this.root.removeAttribute("aria-busy");
  }
}

/** @param {string} hex */
function name(hex) {
  const characters = [...shown(bytesOf(hex))];
  return characters.length > NAME_CHARS_MAX ? `${characters.slice(0, NAME_CHARS_MAX).join("")}…` : characters.join("");
}

/**
 * In a pattern, a backslash also quotes `*`, `?`, `[`, `]` and itself, and stays for the node.
 * @param {string} text
 */
const pattern = (text) => typed(text.replace(/\\([\\*?[\]])/g, (_, quoted) => `\\\\${quoted === "\\" ? "\\\\" : quoted}`));

/**
 * @param {HTMLElement} root
 * @param {((hex: string, db: string) => void) | null} showReplicas Null if the user may not see them.
 */
export function keyBrowser(root, showReplicas) {
  /** @param {string} id */
  const part = (id) => find(root, `#${id}`, HTMLElement);
  /** @param {string} id */
  const entered = (id) => find(root, `#${id}`, HTMLInputElement).value;
  const form = part("browse"), jump = find(root, "#jump", HTMLFormElement);

  /** @type {Pager<ValuePage>} */
  const value = new Pager(part("value"), "/view/value", (page, cursors) => {
    const position = positionName(page.type);
    jump.hidden = !position || (page.next === null && cursors.length === 0);
    say(jump.querySelector("label"), `Go to ${position}`);
    return [...valuePage(page), ...(page.type === "entity" && cursors.length === 0 ? [pendingWork(value.query)] : [])];
  });

  /**
   * @param {string} key
   * @param {string} db
   */
  function select(key, db) {
    for (const button of part("listing").querySelectorAll("[data-key]")) button.setAttribute("aria-current", String(button.getAttribute("data-key") === key));
    part("value").hidden = false;
    say(part("value-key"), name(key));
    value.show([], null, []);
    jump.hidden = true;
    jump.reset();
    value.open({ db, key });
    find(part("value"), "h3", HTMLElement).focus();
  }

  /** @type {Pager<ListingPage>} */
  const listing = new Pager(part("listing"), "/view/keys", ({ keys, next }) => {
    if (keys.length === 0) return [el("p", {}, next === null ? "No more keys that you may read match." : "No match so far. Next continues the search.")];
    const { db } = listing.query;
    const rows = keys.map(({ hex, type }) => {
      const button = el("button", { type: "button", class: "plain bytes", "data-key": hex }, name(hex));
      button.addEventListener("click", () => select(hex, db));
      return el("tr", {}, el("td", {}, button), el("td", { class: "short" }, typeName(type ?? "–")));
    });
    const head = el("tr", {}, el("th", { scope: "col" }, "Key"), el("th", { scope: "col" }, "Type"));
    return [el("div", { class: "scroll list" }, el("table", { class: "columns" }, el("thead", {}, head), el("tbody", {}, ...rows)))];
  });

  /** @param {boolean} isExact */
  function browse(isExact) {
    const text = entered("pattern"), db = entered("browse-db");
    try {
      if (isExact && text !== "") return select(hexOf(typed(text)), db);
      part("value").hidden = true;
      listing.open({ db, pattern: hexOf(pattern(text)) });
    } catch (error) {
      listing.fail(error);
    }
  }

  form.addEventListener("submit", (event) => {
    event.preventDefault();
    browse(event.submitter?.id === "open-key");
  });
  jump.addEventListener("submit", (event) => {
    event.preventDefault();
    value.load([...value.cursors, entered("position").trim()]);
  });
  part("replicas").hidden = !showReplicas;
  part("replicas").addEventListener("click", () => showReplicas?.(value.query.key, value.query.db));
  // A listing reads each key's type, which would displace the recent requests that an operator came to see.
  if (!showReplicas) browse(false);
}
