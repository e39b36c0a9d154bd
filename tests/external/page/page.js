// What a person sees on the page, asserted in a real browser. Called by `run`:
//
//   node page.js RING SCREENSHOTS CLIENT PEER HTTP CLIENT PEER HTTP …
//
// Times are judged here on purpose: that a killed node is shown within a second is what the page promises.
// They are measured inside the browser, from the moment the process is gone or answers again.

const { execFileSync } = require("child_process");
const fs = require("fs");
const path = require("path");
const puppeteer = require("puppeteer-core");

const [ring, shots, ...ports] = process.argv.slice(2);
const dynamo = (...args) => execFileSync(process.env.DYNAMO, args, { cwd: ring, encoding: "utf8" });
const redis = (...args) => execFileSync("redis-cli", ["-p", ports[0], ...args], { encoding: "utf8" }).trimEnd();
const IDS = [5554, 5556, 5558, 5560, 5562];
const http = (index) => `http://127.0.0.1:${ports[3 * index + 2]}/`;
const HOSTILE = '<img src=x onerror="document.title=\'owned\'">';
const sleep = (millis) => new Promise((done) => setTimeout(done, millis));

let passed = 0, failed = 0;
const complaints = [];
// Complaints of the browser about a node that is gone are expected while one is.
let expected = false;

function is(what, ok, detail = "") {
  ok ? passed++ : failed++;
  console.log(`${ok ? "ok" : "not ok"} - ${what}${ok && !detail ? "" : ` ${detail}`}`);
}

async function check(what, test) {
  try {
    const detail = await test();
    is(what, true, detail ?? "");
  } catch (error) {
    is(what, false, `: ${error.message}`);
  }
}

function assert(ok, why) {
  if (!ok) throw new Error(why);
}

const state = (page, id) => page.$eval(`#nodes tr[data-node="${id}"]`, (row) => row.dataset.state);
const becomes = (page, id, wanted, timeout) =>
  page.waitForFunction((id, wanted) => wanted.includes(document.querySelector(`#nodes tr[data-node="${id}"]`)?.dataset.state),
    { timeout, polling: 20 }, id, wanted);

const verdict = (page, start) =>
  page.waitForFunction((start) => document.querySelector("#verdict").textContent.startsWith(start), { timeout: 30_000 }, start);

async function shot(page, name, whole = true) {
  await page.screenshot({ path: path.join(shots, `${name}.png`), fullPage: whole });
}

async function find(page, key, form = "text") {
  await page.$eval("#key", (input) => (input.value = ""));
  await page.select("#form", form);
  await page.type("#key", key);
  await page.keyboard.press("Enter");
  await page.waitForFunction((key) => document.querySelector("#found")?.textContent.includes(key), {}, form === "text" ? key : "SHA-1");
}

async function open(browser, index, options = {}) {
  const page = await browser.newPage();
  await page.setViewport({ width: options.width ?? 1280, height: 900 });
  await page.emulateMediaFeatures([
    { name: "prefers-color-scheme", value: options.scheme ?? "light" },
    { name: "prefers-reduced-motion", value: options.motion ?? "no-preference" },
  ]);
  const complain = (text) => { if (!expected) complaints.push(text); };
  page.on("console", (message) => ["error", "warn"].includes(message.type()) && complain(`${message.type()}: ${message.text()}`));
  page.on("pageerror", (error) => complain(`exception: ${error.message}`));
  // A hidden tab closes its stream.
  const isClosed = (request) => request.url().endsWith("/view/ring") && request.failure()?.errorText === "net::ERR_ABORTED";
  page.on("requestfailed", (request) => isClosed(request) || complain(`failed: ${request.url()} ${request.failure()?.errorText}`));
  // A page that was closed has nothing more to say.
  await page.goto(http(index), { waitUntil: "domcontentloaded" });
  await page.waitForFunction(() => document.querySelectorAll('#nodes tr[data-state="serving"]').length === 5, { timeout: 10_000 });
  return page;
}

async function close(page) {
  expected = true;
  await page.close();
  expected = false;
}

/** Elements wider than the page, and whether the page scrolls sideways. */
const tooWide = (page) => page.evaluate(() => {
  const width = document.documentElement.clientWidth;
  const inside = (node) => node.closest(".scroll, .skip, .unseen, thead, svg");
  const wide = [...document.body.querySelectorAll("*")].filter((node) => !inside(node) && node.getBoundingClientRect().right > width + 1);
  return { scrolls: document.documentElement.scrollWidth > width, wide: wide.map((node) => node.tagName + "." + node.className) };
});

/** The smallest contrast of text to its ground, of what is seen. */
const contrast = (page) => page.evaluate(() => {
  const parse = (colour) => colour.match(/[\d.]+/g).map(Number);
  const light = ([r, g, b]) => [r, g, b].map((c) => c / 255).map((c) => (c <= 0.03928 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4))
    .reduce((sum, c, i) => sum + c * [0.2126, 0.7152, 0.0722][i], 0);
  const ground = (node) => {
    for (; node; node = node.parentElement) {
      const colour = parse(getComputedStyle(node).backgroundColor);
      if (colour.length === 3 || colour[3] > 0) return colour;
    }
    return [255, 255, 255];
  };
  let least = [99, ""];
  for (const node of document.querySelectorAll("h1,h2,h3,p,td,th,a,button,label,figcaption,caption,code,dt,dd,small,summary,.now span")) {
    if (!node.textContent.trim() || node.closest("[hidden], .unseen, .skip")) continue;
    const [a, b] = [light(parse(getComputedStyle(node).color)), light(ground(node))].sort((x, y) => y - x);
    const ratio = (a + 0.05) / (b + 0.05);
    if (ratio < least[0]) least = [ratio, `${node.tagName} "${node.textContent.trim().slice(0, 30)}"`];
  }
  return least;
});

async function looks(browser) {
  const page = await open(browser, 0);
  await check("all nodes are shown, in ring order", async () => {
    const rows = await page.$$eval("#nodes tr[data-node]", (rows) => rows.map((row) => Number(row.dataset.node)));
    assert(rows.join() === "5562,5556,5554,5558,5560", rows.join());
    const names = await page.$$eval("#ring .name", (names) => names.map((name) => name.textContent));
    assert(IDS.every((id) => names.includes(String(id))), names.join());
  });
  await check("the page opens with the verdict", async () => {
    await verdict(page, "healthy: one failure would stop nothing. 5 of 5 nodes voting");
    assert(await page.$eval("#verdict", (line) => line.getBoundingClientRect().top < document.querySelector("main").getBoundingClientRect().top), "it is not first");
  });
  await check("messages move", () => page.waitForSelector("#ring .dot", { timeout: 5000 }).then(() => ""));
  await check("charts draw lines", () =>
    page.waitForFunction(() => [...document.querySelectorAll("#throughput .line, #latency .line")].filter((line) => line.getAttribute("d").length > 40).length >= 2, { timeout: 20_000 }).then(() => ""));
  await check("the load is a number", async () => {
    const text = await page.$eval("#throughput-now", (now) => now.textContent);
    assert(/5554: [\d,.]+/.test(text) && !/5554: 0(\D|$)/.test(text), text);
  });
  return page;
}

async function keys(page) {
  await check("the key finder shows three versions side by side", async () => {
    redis("set", "greeting", "hello");
    await find(page, "greeting");
    const cards = await page.$$eval("#found .card", (cards) => cards.map((card) => [card.dataset.node, card.querySelector("pre")?.textContent]));
    assert(JSON.stringify(cards) === '[["5558","hello"],["5560","hello"],["5562","hello"]]', JSON.stringify(cards));
    assert((await page.$eval("#found", (found) => found.textContent)).includes("All of its nodes hold the same version"), "no agreement");
    await page.waitForSelector("#ring .key-mark");
  });
  await check("a paged collection shows its type, elements and size", async () => {
    redis("eval", "for i = 1, 2048 do redis.call('rpush', KEYS[1], ('x'):rep(1000)) end", "1", "queue");
    await find(page, "queue");
    const cards = await page.$$eval("#found .card", (cards) => cards.map((card) => card.textContent));
    assert(cards.some((text) => text.includes("2.0 MiB, in pagesTypelistElements2,048")), JSON.stringify(cards));
    assert((await page.$("#found pre")) === null, "the root is shown as the value");
  });
  await check("a hostile key and value are text", async () => {
    redis("set", HOSTILE, `${HOSTILE}</pre><script>document.title='owned'</script>`);
    await find(page, HOSTILE);
    const value = await page.$eval("#found .card pre", (pre) => pre.textContent);
    assert(value.startsWith(HOSTILE) && value.includes("<script>"), value);
    assert((await page.$("#found img, #found script")) === null, "it became an element");
  });
  await check("bytes that are no text are escaped", async () => {
    execFileSync("redis-cli", ["-p", ports[0], "-x", "set", "bytes"], { input: Buffer.from([0, 0xff, 0x1b, 0x5b, 0x41]) });
    await find(page, "bytes");
    const value = await page.$eval("#found .card pre", (pre) => pre.textContent);
    assert(value === "\\x00\\xff\\x1b[A", value);
  });
  await check("hex and escapes name the same key", async () => {
    await find(page, "6279746573", "hex");
    assert((await page.$$eval("#found .card pre", (all) => all.length)) === 3, "no values");
    await find(page, "bytes");
  });
  await check("a wrong key is explained", async () => {
    await page.$eval("#key", (input) => (input.value = "a\\q"));
    await page.click("#find button");
    await page.waitForFunction(() => document.querySelector("#found .bad")?.textContent.includes("backslash"));
  });
}

const texts = (page, selector) => page.$$eval(selector, (nodes) => nodes.map((node) => node.textContent));

/** Clicks a control of the key browser, and waits until its pages have loaded. */
async function press(page, selector) {
  await page.click(selector);
  await page.waitForFunction(() => !document.querySelector("#browser [aria-busy]"));
}

async function browse(page, text, button = "#list-keys", db = 0) {
  await page.$eval("#browse", (form, text, db) => ([form.elements.pattern.value, form.elements.db.value] = [text, db]), text, db);
  await press(page, button);
}

async function keyBrowser(page) {
  await check("keys are listed in pages", async () => {
    redis("-n", "2", "mset", ...Array.from({ length: 70 }, (_, n) => [`user:${n}`, "v"]).flat());
    await browse(page, "user:*", "#list-keys", 2);
    const first = await texts(page, "#listing [data-key]");
    await press(page, "#listing .next");
    const second = await texts(page, "#listing [data-key]");
    assert(first.length === 50 && new Set([...first, ...second]).size === 70, `${first.length} and ${second.length}`);
    assert(await page.$eval("#listing .next", (next) => next.disabled), "there is a third page");
    await press(page, "#listing .previous");
    assert((await texts(page, "#listing [data-key]")).join() === first.join(), "the first page has changed");
  });
  for (const [type, add, cells] of [
    ["list", ["rpush", HOSTILE], ["0", HOSTILE]],
    ["set", ["sadd", HOSTILE], [HOSTILE]],
    ["hash", ["hset", HOSTILE, HOSTILE], [HOSTILE, HOSTILE]],
    ["sorted set", ["zadd", "1.5", HOSTILE], ["0", HOSTILE, "1.5"]],
    ["stream", ["xadd", "7-1", HOSTILE, HOSTILE], ["7-1", HOSTILE + HOSTILE]],
  ]) {
    await check(`a ${type} is shown, as text`, async () => {
      redis(add[0], `${type}${HOSTILE}`, ...add.slice(1));
      await browse(page, `${type}<*`);
      assert((await texts(page, "#listing td")).join() === `${type}${HOSTILE},${type}`, "it is not listed");
      await press(page, "#listing [data-key]");
      const found = await texts(page, "#value td");
      assert(found.join() === cells.join(), found.join());
      assert((await page.$("#browser img")) === null, "it became an element");
    });
  }
  await check("a binary string is shown with its expiry and its replicas", async () => {
    redis("expire", "bytes", "7300");
    await browse(page, "\\x62ytes", "#open-key");
    const found = (await texts(page, "#value dd, #value pre")).join("|");
    assert(/^string\|5 B\|in 2 h \d min\|\\x00\\xff\\x1b\[A$/.test(found), found);
    await page.$eval("#found", (found) => found.replaceChildren());
    await page.click("#replicas");
    await page.waitForSelector("#found .card");
  });
  await check("a long list opens at any index", async () => {
    await browse(page, "queue", "#open-key");
    await page.type("#position", "2040");
    await press(page, "#jump button");
    const indexes = await texts(page, "#value td:first-child");
    assert(indexes[0] === "2040" && indexes.length === 8, indexes.join());
  });
  await browse(page, "*[^0-9]");
  await browse(page, `stream${HOSTILE}`, "#open-key");
}

async function rights(browser) {
  redis("acl", "setuser", "app", "on", ">pw", "~greet*", "+@read");
  const context = await browser.createBrowserContext();
  const page = await context.newPage();
  await page.authenticate({ username: "app", password: "pw" });
  await page.goto(`${http(0)}login`);
  await check("a restricted user gets only its own keys", async () => {
    await page.waitForSelector("#listing [data-key]");
    const sections = await page.$$eval("section:not([hidden])", (all) => all.map((section) => section.id));
    assert(sections.join() === "browser", sections.join());
    assert((await texts(page, "#listing [data-key], #user-name")).join() === "app,greeting", "other keys are listed");
    await press(page, "#listing [data-key]");
    assert((await texts(page, "#value pre")).join() === "hello", "no value");
    await browse(page, "bytes", "#open-key");
    assert((await texts(page, "#value .page")).join().startsWith("Cannot read: NOPERM"), "no refusal");
  });
  await shot(page, "restricted");
  await context.close();
}

async function history(browser) {
  const page = await open(browser, 2);
  await check("the charts open with their history, and show every replica's work", async () => {
    const opened = Date.now();
    const points = () => page.$$eval(".charts svg", (charts) => charts.map((chart) => [...chart.querySelectorAll(".line")].map((line) => line.getAttribute("d").split(/[ML]/).length - 1)));
    await page.waitForFunction(() => document.querySelector("#throughput .line")?.getAttribute("d").split(/[ML]/).length > 10);
    const counts = (await points())[0], live = (Date.now() - opened) / 1000 + 4;
    assert(counts.length === 5 && counts.every((count) => count > live), `${counts} points, ${live} of them live`);
    await page.waitForFunction(() => [...document.querySelectorAll("#replica-writes-now span, #peer-messages-now span")].every((entry) => /: [\d,.]*[1-9]/.test(entry.textContent)));
  });
  for (const scheme of ["light", "dark"]) {
    await check(`${scheme}: nodes and message types have different colors`, async () => {
      await page.emulateMediaFeatures([{ name: "prefers-color-scheme", value: scheme }]);
      const colors = await page.$$eval("#throughput-now .swatch, #ring-caption .key", (all) => all.map((mark) => getComputedStyle(mark, "::before").backgroundColor.match(/\d+/g).map(Number)));
      const distances = colors.flatMap((one, at) => colors.slice(at + 1).map((other) => Math.hypot(...one.map((part, i) => part - other[i]))));
      assert(colors.length === 10 && Math.min(...distances) > 50, `${colors.length} colors, ${Math.min(...distances)} apart`);
    });
  }
  await close(page);
}

async function story(page) {
  // The list holds the newest requests: those of the load would push ours out in no time.
  process.kill(Number(process.env.LOAD_PID), "SIGSTOP");
  await check("the request list holds what was asked, hostile key as text", async () => {
    redis("set", HOSTILE, "again");
    await page.mouse.move(0, 0);
    await page.waitForFunction((key) => [...document.querySelectorAll("#requests code")].some((code) => code.textContent.includes(key)), { timeout: 10_000 }, "<img src=x");
    assert((await page.$("#requests img")) === null, "it became an element");
  });
  await check("a request opens as a sequence diagram", async () => {
    await page.evaluate(() => [...document.querySelectorAll("#requests tr")].find((row) => row.textContent.includes("<img")).querySelector("button").focus());
    await page.keyboard.press("Enter");
    await page.waitForSelector("#story svg.sequence", { timeout: 5000 });
    const words = await page.$$eval("#story li", (all) => all.map((each) => each.textContent).join("\n"));
    assert(/Accept /.test(words) && /Accepted /.test(words) && /chosen/.test(words), words);
    assert((await page.$("#story img")) === null, "it became an element");
  });
  await check("the steps of a transaction are listed apart", async () => {
    redis("mset", "step:a", "1", "step:b", "2");
    await page.select("#order", "steps");
    await page.waitForFunction(() => document.querySelector("#requests").textContent.includes("step:a"), { timeout: 10_000 });
    const listed = () => page.$$eval("#requests [data-request]", (rows) => rows.map((row) => row.dataset.request));
    const steps = await listed();
    await page.select("#order", "newest");
    await page.waitForFunction(() => document.querySelector("#requests").textContent.includes("MSET"), { timeout: 10_000 });
    assert(steps.length > 0 && !(await listed()).some((id) => steps.includes(id)), "a step is listed as a request");
  });
  process.kill(Number(process.env.LOAD_PID), "SIGCONT");
}

async function motion(browser) {
  const page = await open(browser, 1, { motion: "reduce" });
  await check("with reduced motion nothing moves", async () => {
    await page.waitForSelector("#ring .chord", { timeout: 5000 });
    assert((await page.$("#ring .dot")) === null, "a dot moves");
  });
  await close(page);
}

async function sizes(browser) {
  for (const scheme of ["light", "dark"]) {
    const page = await open(browser, 0, { width: 400, scheme });
    await find(page, "greeting");
    await browse(page, `stream${HOSTILE}`, "#open-key");
    await check(`400 px, ${scheme}: nothing is wider than the page`, async () => {
      const { scrolls, wide } = await tooWide(page);
      assert(!scrolls && wide.length === 0, `${scrolls} ${wide.join(" ")}`);
    });
    await check(`${scheme}: text stands out from its ground, 4.5 to 1 at least`, async () => {
      const [least, where] = await contrast(page);
      assert(least >= 4.5, `${least.toFixed(2)} at ${where}`);
      return `(least ${least.toFixed(1)})`;
    });
    await sleep(1500);
    await shot(page, `narrow-${scheme}`);
    await close(page);
  }
}

async function keyboard(browser) {
  const page = await open(browser, 0);
  await check("everything can be reached by keyboard, with a name", async () => {
    const seen = [];
    for (let i = 0; i < 160; i++) {
      await page.keyboard.press("Tab");
      const at = await page.evaluate(() => {
        const node = document.activeElement;
        return [node.id || node.tagName, (node.labels?.[0]?.textContent || node.getAttribute("aria-label") || node.textContent).trim(), getComputedStyle(node).outlineStyle];
      });
      if (at[0] === "BODY") break;
      assert(at[1] !== "", `${at[0]} has no name`);
      assert(at[2] !== "none", `${at[0]} does not show that it has the focus`);
      seen.push(at[0]);
    }
    for (const wanted of ["pause", "pattern", "key", "form", "order"]) assert(seen.includes(wanted), `${wanted} is not in ${seen.join(" ")}`);
  });
  await check("the page can be paused", async () => {
    await page.focus("#pause");
    await page.keyboard.press("Space");
    assert((await page.$eval("#pause", (button) => button.getAttribute("aria-pressed"))) === "true", "not pressed");
    await page.keyboard.press("Space");
  });
  await close(page);
}

async function faults(page) {
  const pid = Number(fs.readFileSync(path.join(ring, "data/5558/pid"), "utf8").split(/\s/)[0]);
  process.kill(pid, "SIGKILL");
  const killed = Date.now();
  await check("a killed node is shown as down within 1 s", async () => {
    await becomes(page, 5558, ["down"], 3000);
    const took = Date.now() - killed;
    assert(took <= 1000, `${took} ms`);
    return `(${took} ms)`;
  });
  await check("those who hear the page are told", () =>
    page.waitForFunction(() => document.querySelector("#said").textContent.includes("node 5558: down")).then(() => ""));
  await check("the verdict is that of `dynamo status`", async () => {
    const [finding] = dynamo("status").split(". ");
    assert(finding.startsWith("degraded: node 5558 is down; one more failure"), finding);
    await verdict(page, finding);
    const steps = (await texts(page, "#verdict code")).join();
    assert(steps === "dynamo start 5558", `the next step is "${steps}"`);
  });
  redis("set", "greeting", "while 5558 is down");
  await check("the others suspect it", () =>
    page.waitForFunction(() => document.querySelector('#nodes tr[data-node="5558"] td[data-title="Suspected by"]').textContent !== "–", { timeout: 5000 }).then(() => ""));
  await check("the key finder says which node is not known", async () => {
    await find(page, "greeting");
    await page.waitForFunction(() => document.querySelector('#found .card[data-node="5558"] .bad'));
  });
  await sleep(1200);
  await shot(page, "down");
  dynamo("start", "5558");
  const back = Date.now();
  await check("its recovery is shown within 2 s", async () => {
    await becomes(page, 5558, ["serving"], 5000);
    const took = Date.now() - back;
    assert(took <= 2000, `${took} ms`);
    return `(${took} ms after it answered)`;
  });
  dynamo("pause", "5560");
  const paused = Date.now();
  await check("a paused node is shown as silent within 1 s", async () => {
    await becomes(page, 5560, ["no answer"], 3000);
    const took = Date.now() - paused;
    assert(took <= 1000, `${took} ms`);
    return `(${took} ms)`;
  });
  dynamo("resume", "5560");
  await check("and goes on within 2 s", () => becomes(page, 5560, ["serving"], 2000).then(() => ""));
}

async function tabs(browser) {
  const pages = [];
  await check("twenty tabs load, and the first is live again when it is shown", async () => {
    while (pages.length < 20) pages.push(await open(browser, 1));
    await pages[0].bringToFront();
    await pages[0].$eval("#link", (link) => (link.textContent = ""));
    await pages[0].waitForFunction(() => document.querySelector("#link").textContent.startsWith("live"), { timeout: 5000 });
  });
  for (const page of pages) await close(page);
}

async function own(browser) {
  const page = await open(browser, 4);
  expected = true;
  dynamo("kill", "5562");
  await check("the page says when its own node is gone", async () => {
    await page.waitForFunction(() => !document.querySelector("#broken").hidden, { timeout: 3000 });
    const links = await page.$$eval("#broken a", (links) => links.map((link) => link.textContent));
    assert(links.length === 4, links.join());
    await verdict(page, "unknown: ");
  });
  await shot(page, "own-node-gone");
  dynamo("start", "5562");
  await check("and goes on by itself when it is back", async () => {
    await becomes(page, 5562, ["serving"], 5000);
    assert(await page.$eval("#broken", (broken) => broken.hidden), "the banner stays");
  });
  await page.close();
  expected = false;
}

async function moves(browser) {
  const page = await open(browser, 0);
  dynamo("ring", "rate", "64KiB", "--yes");
  dynamo("ring", "rebalance", "--yes");
  await check("a change of the ring is named, and its moves are drawn", async () => {
    await page.waitForSelector("path.move.planned", { timeout: 10_000 });
    await page.waitForSelector("path.move.copying, path.move.joint", { timeout: 10_000 });
    const [text] = await texts(page, "#change");
    assert(/^rebalancing: \d+ of \d+ copies made$/.test(text), text);
  });
  await shot(page, "moves");
  dynamo("ring", "rate", "1GiB", "--yes");
  await check("the moves disappear when the change has ended", () =>
    page.waitForFunction(() => document.querySelector("#change").hidden && !document.querySelector("path.move"), { timeout: 60_000 }).then(() => ""));
  await close(page);
}

/** A dead letter in its stored encoding, with numbers below 128 and short texts. */
function deadLetter(to, reason) {
  const text = (value) => [Buffer.byteLength(value), ...Buffer.from(value)];
  return Buffer.from([2, ...text("order/7"), ...text(to), ...text("Reserve"), ...text(""), ...text(reason), 4, 1, 2, 0, 0, 1, ...text(HOSTILE)]);
}

async function entities(browser) {
  const page = await open(browser, 0);
  const texts = (selector) => page.$$eval(selector, (nodes) => nodes.map((node) => node.textContent));
  await check("a cluster without entities has no section on them", async () => {
    assert(await page.$eval("#entities", (section) => section.hidden), "it is shown");
  });
  execFileSync("redis-cli", ["-p", ports[0], "-x", "hset", "@entities/dead-letters", "0000000000000002"], { input: deadLetter(`stock/${HOSTILE}`, `${HOSTILE}\x1b[2J`) });
  redis("hset", "@entities/quarantine", "stock/Count", JSON.stringify({ entity: "stock/cup", reason: HOSTILE, node: 5558, at: Date.now() }));
  await check("dead letters and the quarantine are listed, as text", async () => {
    await page.waitForFunction(() => document.querySelectorAll("#dead-letters tbody tr, #quarantine tbody tr").length === 2, { timeout: 10_000 });
    const [letter, quarantine] = [await texts("#dead-letters td"), await texts("#quarantine td")];
    assert(letter.includes("send Reserve") && letter.includes(`stock/${HOSTILE}`) && letter.includes(`${HOSTILE}\\x1b[2J`), letter.join());
    assert(letter.some((cell) => cell.startsWith('b"<')), `no payload in ${letter.join()}`);
    assert(quarantine.includes("stock/cup") && quarantine.includes(HOSTILE), quarantine.join());
    assert((await texts("#entities img")).length === 0, "markup was interpreted");
  });
  // These nodes have no entity types, so the response gets some on its way to the page.
  await page.evaluate(() => {
    const real = window.fetch;
    const types = { stock: { messages: ["Count", "Reserve"], nodes: [5554, 5556], handled_per_second: 1234, refused_per_second: 0.5, waiting: 7 } };
    window.fetch = async (path, options) => (path === "/view/entities" ? Response.json({ ...(await (await real(path)).json()), types, missing: { 5558: ["stock"] } }) : real(path, options));
  });
  await check("types, rates, waiting messages and missing types are listed", async () => {
    await page.waitForSelector("#entity-types tbody tr", { timeout: 10_000 });
    const cells = (await texts("#entity-types td")).join("|");
    assert(cells === "Count, Reserve|5554 5556|1,234|0.5|7", cells);
    assert((await texts("#entity-warnings li"))[0].includes("5558 lacks"), "no warning");
  });
  // So do the responses about one entity.
  await page.evaluate((hostile) => {
    const real = window.fetch;
    const payload = { text: `${JSON.stringify(hostile)}\u202e`, is_json: false, bytes: 50 };
    const failed = { message: hostile, payload, tries: 2, last_error: hostile };
    const responses = {
      "/view/value": { type: "entity", ttl_millis: -1, length: 2, text: { offset: 0, hex: "7b7d", is_json: true }, rows: [], next: null },
      "/view/entity": {
        paused: false,
        timers: { count: 70, items: [{ ...failed, name: hostile, due: 0, period_millis: 5000 }] },
        outgoing: { count: 1, items: [{ ...failed, kind: "ask", to: hostile, due: null }] },
        subscriptions: { count: 0, items: [] },
        jobs: { count: 1, items: [{ ...failed, name: "charge", key: hostile, due: 0 }] },
        warnings: [hostile],
      },
    };
    window.fetch = async (path, options) => (path.split("?")[0] in responses ? Response.json(responses[path.split("?")[0]]) : real(path, options));
  }, HOSTILE);
  await check("an entity's pending work is listed with tries and errors, as text", async () => {
    await browse(page, "order/7", "#open-key");
    await page.waitForSelector("#value .pending-work td", { timeout: 10_000 });
    const cells = await texts("#value .pending-work td");
    const timer = [HOSTILE, HOSTILE, `${JSON.stringify(HOSTILE)}\\xe2\\x80\\xae`, "1970-01-01 00:00:00, every 5 s", "2", HOSTILE];
    assert(cells.slice(0, 6).join("|") === timer.join("|"), cells.join("|"));
    assert(cells.includes("charge"), "no job");
    assert((await texts("#value .pending-work caption"))[0] === "Timers: 70, of which 1 are shown", "no count");
    assert((await texts("#value .pending-work img")).length === 0, "markup was interpreted");
  });
  await shot(page, "entities");
  await page.setViewport({ width: 400, height: 900 });
  await check("the entities fit a narrow screen", async () => {
    assert(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), "the page scrolls sideways");
  });
  redis("del", "@entities/dead-letters", "@entities/quarantine");
  await check("the section disappears with the last dead letter", () =>
    page.waitForFunction(() => document.querySelector("#entities").hidden, { timeout: 10_000 }).then(() => ""));
  await page.close();
}

async function workflows(browser) {
  const page = await open(browser, 0);
  await check("a cluster without workflows has no section on them", async () => {
    assert(await page.$eval("#workflows", (section) => section.hidden), "it is shown");
  });
  // These nodes have no workflows, so the page gets one on the way.
  await page.evaluate((hostile) => {
    const [parse, real] = [JSON.parse, window.fetch];
    JSON.parse = (text) => {
      const value = parse(text);
      for (const { status, id } of value?.nodes ?? []) if (status) status.entities.workflows = { checkout: { stuck: id === 5556 ? 2 : 0, failed: 0 } };
      return value;
    };
    const summary = { status: "stuck", began: 1000, ended: null, error: hostile };
    const step = { name: hostile, kind: "ask", target: hostile, deadline: null, is_dropped: false, result: null, error: null };
    const steps = [{ ...step, began: 1000, ended: 1000, result: hostile }, { ...step, began: 2000, ended: 4000, error: hostile }, { ...step, began: 6000, ended: null }];
    const responses = {
      "/view/runs?workflow=636865636b6f7574&status=stuck": { runs: [{ ...summary, run: `checkout/${hostile}` }], next: null },
      "/view/run": { ...summary, version: 1, now: 11000, input: hostile, output: null, is_cancel_requested: false, waiting_signals: [], step_count: 3, steps, next: null },
    };
    window.fetch = async (path, options) => {
      const response = responses[path] ?? responses[path.split("?")[0]];
      return response ? Response.json(response) : real(path, options);
    };
  }, HOSTILE);
  await check("runs are counted, and listed by status", async () => {
    await page.waitForSelector("#workflow option", { timeout: 10_000 });
    assert((await texts(page, "#workflow-counts td")).join() === "2,0", "wrong counts");
    await page.select("#run-status", "stuck");
    await page.click("#list-runs button");
    await page.waitForSelector("#runs td", { timeout: 10_000 });
    const cells = (await texts(page, "#runs td")).join("|");
    assert(cells === `checkout/${HOSTILE}|stuck|1970-01-01 00:00:01|–|${HOSTILE}`, cells);
  });
  await check("a run's steps are drawn to scale, with their texts as text", async () => {
    await page.click("#runs td button");
    await page.waitForSelector("#run rect", { timeout: 10_000 });
    const bars = await page.$$eval("#run rect", (all) => all.map((bar) => ["class", "x", "width"].map((name) => bar.getAttribute(name)).join(" ")));
    assert(bars.join() === "done 0 1,failed 10 20,open 50 50", bars.join());
    assert((await texts(page, "#run dd")).includes(HOSTILE) && (await page.$("#workflows img")) === null, "markup was interpreted");
  });
  await shot(page, "workflows");
  await page.setViewport({ width: 400, height: 900 });
  await check("the runs fit a narrow screen", async () => {
    assert(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), "the page scrolls sideways");
  });
  await close(page);
}

(async () => {
  const browser = await puppeteer.launch({
    executablePath: process.env.CHROMIUM,
    headless: true,
    // Chromium's own sandbox needs rights that containers do not give; everything it loads is ours.
    args: ["--no-sandbox", "--disable-dev-shm-usage"],
  });
  try {
    const page = await looks(browser);
    await keys(page);
    await keyBrowser(page);
    await rights(browser);
    await story(page);
    await sleep(2000);
    await shot(page, "wide-light");
    await page.emulateMediaFeatures([{ name: "prefers-color-scheme", value: "dark" }]);
    await shot(page, "wide-dark");
    await page.emulateMediaFeatures([{ name: "prefers-color-scheme", value: "light" }]);
    await motion(browser);
    await sizes(browser);
    await keyboard(browser);
    await history(browser);
    await entities(browser);
    await workflows(browser);
    await faults(page);
    await close(page);
    await tabs(browser);
    await own(browser);
    await moves(browser);
    is("nothing was complained about on the console", complaints.length === 0, complaints.slice(0, 5).join(" | "));
  } catch (error) {
    is("the run itself", false, `: ${error.stack}`);
  } finally {
    await browser.close();
  }
  console.log(`${passed} passed, ${failed} failed`);
  process.exitCode = failed ? 1 : 0;
})();
