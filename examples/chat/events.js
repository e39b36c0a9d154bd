// @ts-check
// A shared worker, which has one event stream for all tabs. A browser opens only six connections to
// a server, so a stream for each tab would leave none for requests.
/* global self, EventSource */

/** The room of each tab.
 * @type {Map<MessagePort, string>} */
const tabs = new Map();
/** @type {EventSource | undefined} */
let events;
/** The node that a tab has asked for last. */
let server = { node: 0, url: "" };

/** Replaces the stream. The new one starts with the newest lines of each room. */
function connect() {
  events?.close();
  if (tabs.size === 0) return;
  const { node, url } = server;
  const rooms = [...new Set(tabs.values())].map(encodeURIComponent).join(",");
  events = new EventSource(`${url}/rooms/${rooms}/events`);
  events.onmessage = ({ data }) => {
    const update = { ...JSON.parse(data), node };
    tabs.forEach((room, tab) => room === update.room && tab.postMessage(update));
  };
  events.onerror = () => {
    events?.close();
    tabs.forEach((room, tab) => tab.postMessage({ type: "Closed", room, node }));
  };
}

// A tab sends its room and a node, or null when it closes.
self.addEventListener("connect", (event) => {
  const [tab] = /** @type {MessageEvent} */ (event).ports;
  tab.onmessage = ({ data }) => {
    if (data) {
      tabs.set(tab, data.room);
      server = data;
    } else {
      tabs.delete(tab);
    }
    connect();
  };
});
