// @ts-check
// The key browser: a page of keys beside a page of the selected key's value.

import { pendingWork } from "./entity.js";
import { find } from "./find.js";
import { Pager } from "./pager.js";
import { bytesOf, el, hexOf, say, shown, typed } from "./text.js";
import { positionName, typeName, valuePage } from "./value.js";

/** @import { ListingPage, ValuePage } from "./views.d.ts" */

const NAME_CHARS_MAX = 200;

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
