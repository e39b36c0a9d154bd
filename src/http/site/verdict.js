// @ts-check
// The cluster's verdict, as the node has worded it.

import { el, say } from "./text.js";

/**
 * @param {HTMLElement} root
 * @param {{health: string, line: string}} verdict
 */
export function showVerdict(root, { health, line }) {
  const [word, rest] = root.children;
  root.dataset.health = health;
  say(word, health);
  // The nodes are rewritten one by one, so that a selected command stays selected.
  const parts = line.slice(health.length).split("`");
  while (rest.childElementCount > parts.length) rest.lastChild?.remove();
  parts.forEach((part, at) => {
    if (!rest.children[at]) rest.append(el(at % 2 ? "code" : "span"));
    say(rest.children[at], part);
  });
}
