// The browser test of the messenger, which `run` calls: node messenger.cjs DIRECTORY [SCREENSHOT]
// The steps build on each other, so the first failure ends the test.
/* global window */

const assert = require("node:assert/strict");
const { execFile, spawn } = require("node:child_process");
const { once } = require("node:events");
const fs = require("node:fs");
const http = require("node:http");
const net = require("node:net");
const { setTimeout: pause } = require("node:timers/promises");
const { promisify } = require("node:util");
const puppeteer = require("puppeteer-core");

const [cwd, screenshot] = process.argv.slice(2);
const IDS = [5554, 5556, 5558, 5560, 5562];
const PORT_OFFSET = 3000;
const PATIENCE_MS = 60_000;
const MARKUP = `<img src=x onerror="document.title='run'"><b>bold</b> &amp;`;
const nodes = new Map();
const exceptions = [];

const chat = (...words) => promisify(execFile)(process.env.CHAT, words.map(String), { cwd });
const url = (id) => `http://127.0.0.1:${nodes.get(id).http + PORT_OFFSET}`;
const numbered = (prefix, count) => Array.from({ length: count }, (_, index) => `${prefix} ${index + 1}`);

/** Repeats a check until it passes, and returns its result. */
async function eventually(check) {
  for (const deadline = Date.now() + PATIENCE_MS; ; await pause(50)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

async function step(name, run) {
  await run();
  console.log(`ok - ${name}`);
}

/** Writes a cluster.toml with free ports. All of them are held until all are known. */
async function configure() {
  const held = [];
  const hold = async (port) => {
    held.push(net.createServer().listen(port, "127.0.0.1"));
    await once(held.at(-1), "listening");
    return held.at(-1).address().port;
  };
  const holdPair = async () => (await hold((await hold(0)) + PORT_OFFSET)) - PORT_OFFSET;
  let text = "";
  for (const id of IDS) {
    nodes.set(id, { client: await hold(0), peer: await hold(0), http: await eventually(holdPair) });
    text += `[[node]]\nid = ${id}\n`;
    for (const [field, port] of Object.entries(nodes.get(id))) text += `${field} = "127.0.0.1:${port}"\n`;
  }
  fs.writeFileSync(`${cwd}/cluster.toml`, text);
  await Promise.all(held.map((server) => new Promise((closed) => server.close(closed))));
}

/** Starts a subcommand, whose output collects in `output`. */
function start(...words) {
  const child = Object.assign(spawn(process.env.CHAT, words, { cwd }), { output: "" });
  for (const stream of [child.stdout, child.stderr]) stream.on("data", (text) => (child.output += text));
  return child;
}

function post(path, body, headers = {}) {
  headers = { "Content-Type": "application/json", "Idempotency-Key": crypto.randomUUID(), ...headers };
  return fetch(url(5562) + path, { method: "POST", headers, body: JSON.stringify(body) });
}

/** Sends lines to the lounge without a page. */
async function sayAll(texts) {
  for (const text of texts) {
    const key = { "Idempotency-Key": text };
    await eventually(async () => assert.equal((await post("/rooms/lounge/lines", { name: "cat", text }, key)).status, 200));
  }
}

/** Runs in the page, and lets the test lose responses and events on their way to the page's code. */
function addFaults() {
  const faults = (window.faults = { responsesToLose: 0, isAway: false, lostEvents: 0, streams: 0 });
  const { fetch, SharedWorker } = window;
  window.fetch = async (address, options) => {
    const response = await fetch(address, options);
    if (options.method !== "POST" || !response.ok || faults.responsesToLose === 0) return response;
    faults.responsesToLose--;
    throw new TypeError("the response is lost");
  };
  window.SharedWorker = class extends SharedWorker {
    constructor(script) {
      super(script);
      this.port.addEventListener("message", (event) => {
        if (event.data.type === "Newest") faults.streams++;
        if (!faults.isAway) return;
        faults.lostEvents++;
        event.stopImmediatePropagation();
      });
    }
  };
}

/** Opens a tab, by default in a browser profile of its own. */
async function open(browser, name, address, context) {
  const page = await (context ?? (await browser.createBrowserContext())).newPage();
  page.on("pageerror", (error) => exceptions.push(error.message));
  await page.setViewport({ width: 760, height: 400 });
  await page.evaluateOnNewDocument(addFaults);
  await page.goto(address);
  await nodeOf(page);
  await page.type("#name", name);
  return page;
}

async function submit(page, field, text) {
  await page.$eval(field, (input, text) => void (input.value = text), text);
  await page.focus(field);
  await page.keyboard.press("Enter");
}

const textsOf = (page, selector) => page.$$eval(selector, (all) => all.map((it) => it.textContent));
const lines = (page) => textsOf(page, "article p");
const shows = (page, texts) => eventually(async () => assert.deepEqual(await lines(page), texts));
const faults = (page, change = {}) => page.evaluate((change) => Object.assign(window.faults, change), change);
const nodeOf = (page) => eventually(async () => Number(/^node (\d+)$/.exec(await textsOf(page, "#status"))[1]));
const leaves = (page, id) => eventually(async () => assert.notEqual(await nodeOf(page), id));

async function scrollBack(page, all) {
  await eventually(async () => {
    await page.$eval("#history", (view) => void (view.scrollTop = 0));
    assert.deepEqual(await lines(page), all);
  });
  assert(await page.$eval("#older", (button) => button.hidden));
}

async function restart(id) {
  await chat("start", id);
  await eventually(() => chat("status", "--wait", "30s"));
}

async function test(browser, address) {
  const all = numbered("old", 120);
  await sayAll(all);
  const ann = await open(browser, "ann", address);
  const bob = await open(browser, "bob", url(5556).replace("127.0.0.1", "localhost"));
  const both = [ann, bob];
  const exchange = async (page, text) => {
    await submit(page, "#text", text);
    all.push(text);
    for (const page of both) await shows(page, all);
  };

  await step("a page starts with the newest lines, and scrolling back loads the others", async () => {
    for (const page of both) {
      await shows(page, all.slice(-50));
      await scrollBack(page, all);
    }
  });

  await step("markup in a line and in a name stays text", async () => {
    await ann.$eval("#name", (input) => void (input.value = "<i>ann</i>"));
    await exchange(ann, MARKUP);
    await ann.$eval("#name", (input) => void (input.value = "ann"));
    assert.equal((await textsOf(bob, "article b")).at(-1), "<i>ann</i>");
    assert.deepEqual(await textsOf(bob, "#lines img, #lines i, #lines p *"), []);
  });

  await step("two users see each line once and in one order while the node of one is killed", async () => {
    assert.equal(await nodeOf(ann), 5554);
    const [anns, bobs] = [numbered("ann", 20), numbered("bob", 20)];
    let killing;
    for (const [index, text] of anns.entries()) {
      if (index === 5) killing = chat("kill", 5554);
      if (index === 15) await killing;
      await Promise.all([submit(ann, "#text", text), submit(bob, "#text", bobs[index])]);
    }
    await assert.rejects(fetch(url(5554)));
    await eventually(async () => assert.equal((await lines(bob)).length, all.length + 40));
    all.push(...(await lines(bob)).slice(-40));
    assert.deepEqual(all.filter((text) => text.startsWith("ann ")), anns);
    assert.deepEqual(all.filter((text) => text.startsWith("bob ")), bobs);
    await exchange(ann, "after the kill");
    await leaves(ann, 5554);
    await restart(5554);
  });

  await step("a line whose response is lost is repeated at another node, and appears once", async () => {
    await faults(ann, { responsesToLose: 2 });
    await exchange(ann, "sent three times");
    await exchange(ann, "sent once");
    assert.equal((await faults(ann)).responsesToLose, 0);
  });

  await step("twenty tabs of one browser get the lines of their rooms, also after a kill", async () => {
    const context = await browser.createBrowserContext();
    const tabs = [];
    for (let index = 0; index < 20; index++) {
      tabs.push(await open(browser, "tab", `${url(5560)}/#room-${index % 10}`, context));
    }
    const sayInEach = async (round, earlier) => {
      for (const [index, tab] of tabs.slice(10).entries()) await submit(tab, "#text", `${round} ${index}`);
      for (const [index, tab] of tabs.entries()) await shows(tab, [...earlier, round].map((it) => `${it} ${index % 10}`));
    };
    await sayInEach("before", []);
    const id = await nodeOf(tabs[0]);
    await chat("kill", id);
    await sayInEach("after", ["before"]);
    await context.close();
    await restart(id);
  });

  await step("open streams do not delay a stop, and the page moves", async () => {
    const id = await nodeOf(bob);
    const began = Date.now();
    await chat("stop", id);
    assert(Date.now() - began < 15_000, "the stop has waited for its time-out of 20 s");
    await leaves(bob, id);
    await exchange(bob, "after the stop");
    await restart(id);
  });

  await step("the page leaves a node that hangs", async () => {
    const id = await nodeOf(bob);
    await chat("pause", id);
    await exchange(bob, "during the pause");
    await leaves(bob, id);
    await chat("resume", id);
  });

  await step("a gap in the topic loses no line", async () => {
    const { streams } = await faults(ann);
    const redis = net.connect(nodes.get(5562).client, "127.0.0.1");
    redis.write("XADD @topic/lines/lounge 0-5000 message skipped\r\n");
    assert.match(String(await once(redis, "data")), /0-5000/);
    redis.destroy();
    await exchange(bob, "after the gap");
    assert((await faults(ann)).streams > streams);
  });

  for (const count of [3, 70]) {
    await step(`a page that has missed ${count} lines has no gap`, async () => {
      const missed = numbered(`one of ${count}:`, count);
      await faults(ann, { isAway: true, lostEvents: 0 });
      await sayAll(missed);
      await eventually(async () => assert((await faults(ann)).lostEvents >= count));
      await faults(ann, { isAway: false });
      await sayAll([`back after ${count}`]);
      all.push(...missed, `back after ${count}`);
      await eventually(async () => assert.equal((await lines(ann)).at(-1), all.at(-1)));
      const shown = await lines(ann);
      assert.deepEqual(shown, all.slice(-shown.length));
      await scrollBack(ann, all);
    });
  }

  await step("the terminal client shares the lounge", async () => {
    const terminal = start("as", "dan");
    terminal.stdin.write("from a terminal\n");
    try {
      await shows(bob, [...all, "from a terminal"]);
      await eventually(() => assert.match(terminal.output, /^1 cat has joined\n2 cat: old 1\n[^]*\n\d+ dan: from a terminal\n$/));
    } finally {
      terminal.stdin.end();
    }
    all.push("from a terminal");
  });

  await step("bad input and foreign pages are refused", async () => {
    await submit(ann, "#text", "x".repeat(2001));
    await eventually(async () => assert.match(String(await textsOf(ann, "#notice")), /1 to 2000 characters/));
    await submit(ann, "#new-room", "a/b");
    await eventually(async () => assert.match(String(await textsOf(ann, "#notice")), /only letters/));
    const say = (text, headers) => post("/rooms/lounge/lines", { name: "eve", text }, headers);
    assert.equal((await say("x".repeat(40_000))).status, 413);
    assert.equal((await say("no key", { "Idempotency-Key": "" })).status, 400);
    assert.equal((await say("foreign", { Origin: `http://127.0.0.1:${nodes.get(5562).http}` })).status, 403);
    for (const Host of ["other.example", "localhost.other.example:80"]) {
      const [response] = await once(http.get(`${url(5562)}/rooms/lounge/lines?before=9`, { headers: { Host } }), "response");
      assert.equal(response.resume().statusCode, 421);
    }
    await exchange(ann, "nothing came in between");
  });

  await step("a new room is listed for all, and has its own lines", async () => {
    for (const name of ["café", "release"]) {
      await submit(ann, "#new-room", name);
      await eventually(async () => assert.deepEqual(await textsOf(ann, "#room"), [`# ${name}`]));
      await shows(ann, []);
    }
    await eventually(async () => assert.deepEqual(await textsOf(bob, "nav a"), ["# lounge", "# café", "# release"]));
    await bob.click("nav a:last-child");
    all.length = 0;
    await shows(bob, all);
    const id = await nodeOf(ann);
    await exchange(ann, `My page is on node ${id}. What if it dies?`);
    await exchange(bob, `Let's see: chat kill ${id}`);
    await chat("kill", id);
    await leaves(ann, id);
    await exchange(ann, `Now on ${await nodeOf(ann)}, and no line is lost or doubled.`);
    if (screenshot) await ann.screenshot({ path: screenshot });
    await bob.click("nav a:first-child");
    await eventually(async () => assert.equal((await lines(bob)).at(-1), "nothing came in between"));
  });
  assert.deepEqual(exceptions, []);
}

async function main() {
  await configure();
  const up = start("up");
  let browser;
  try {
    await eventually(() => assert.match(up.output, /^all 5 nodes are up/m));
    // Chromium's sandbox does not start as root, as in a container.
    browser = await puppeteer.launch({ executablePath: process.env.CHROMIUM, args: ["--no-sandbox"] });
    await test(browser, /the messenger starts at (\S+)/.exec(up.output)[1]);
  } finally {
    await browser?.close();
    up.kill();
  }
}

main().catch((error) => {
  console.error("not ok -", error);
  process.exitCode = 1;
});
