// @ts-check
// Paging through a route that takes a cursor.

import { find } from "./find.js";
import { el } from "./text.js";

/**
 * Fetches one page at a time into `root`, and remembers the cursors of the earlier pages.
 * @template {{next: string | null}} Page
 */
export class Pager {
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
