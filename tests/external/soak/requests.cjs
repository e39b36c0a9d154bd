// @ts-check
// Web requests and entity calls on a fixed set of keys. The model checks each reply.
const { randomBytes, randomInt } = require("node:crypto");
const { Counter, Register, violations } = require("./model.cjs");

/** @typedef {import("ioredis").Redis} Redis */
/** @typedef {(redis: Redis) => Promise<unknown>} Step */

const SESSIONS = 10_000;
const PAGES = 1000;
// Sessions outlive any trial. Cached pages and rate limits expire throughout.
const SESSION_SECONDS = 30 * 86_400;
const CACHE_SECONDS = 20;
// As in examples/server.rs.
const TICKETS_KEPT = 5;
const RATE_LIMIT = `local count = redis.call('INCR', KEYS[1])
if count == 1 then redis.call('EXPIRE', KEYS[1], 10) end
return count`;

const idleSessions = Array.from({ length: SESSIONS }, (_, index) => new Register(`session:${index}`));
const [views, visits, entities] = ["views:", "visits:", "counter/"].map((prefix) =>
  Array.from({ length: PAGES }, (_, index) => new Counter(prefix + index)),
);

/** Draws from a log-uniform distribution, in which the most popular page gets a tenth. */
const popularPage = () => Math.floor((PAGES + 1) ** Math.random()) - 1;

/** @type {(redis: Redis, session: Register) => Promise<void>} */
function store(redis, session) {
  const value = `${new Date().toISOString()} ${randomBytes(88).toString("hex")}`;
  return session.write(redis, value, redis.set(session.key, value, "EX", SESSION_SECONDS, "GET"));
}

/** Whether entities get the message that writes a table and starts a job. */
let usesTables = false;

/** @type {(redis: Redis, entity: Counter, amount: 0 | 1) => Promise<void>} */
function call(redis, entity, amount) {
  const message = usesTables && amount ? ["Issue"] : ["Add", amount];
  return entity.add(redis, amount, redis.call("DYNAMO", "CALL", entity.key, ...message));
}

/**
 * Checks that the table has a row for each of the latest increments. Returns whether all their jobs have run.
 * @type {(redis: Redis, entity: Counter) => Promise<boolean>}
 */
async function checkTickets(redis, entity) {
  const lowerBound = entity.highestSeen;
  /** @type {[number, boolean][]} */
  const rows = JSON.parse(String(await redis.call("DYNAMO", "CALL", entity.key, "Tickets")));
  const [latest, oldest] = [rows[0]?.[0], rows[TICKETS_KEPT - 1]?.[0]];
  if (!(latest >= lowerBound && latest - oldest === TICKETS_KEPT - 1)) {
    violations.push(`lost row: ${entity.key} has ${JSON.stringify(rows)} after ticket ${lowerBound}`);
  }
  return rows.every(([, isDelivered]) => isDelivered);
}

/** @type {(replies: Promise<[Error | null, unknown][] | null>, index: number) => Promise<unknown>} */
async function replyAt(replies, index) {
  const [error, reply] = (await replies)?.[index] ?? [new Error("a reply is missing")];
  if (error) throw error;
  return reply;
}

/** @type {(redis: Redis, view: Counter, visit: Counter) => Promise<unknown>} */
function countView(redis, view, visit) {
  const replies = redis.multi().hincrby(view.key, "total", 1).incr(visit.key).exec();
  return Promise.all([view.add(redis, 1, replyAt(replies, 0)), visit.add(redis, 1, replyAt(replies, 1))]);
}

/** @type {(redis: Redis, session: Register) => Promise<void>} */
async function serve(redis, session) {
  const page = popularPage();
  const key = `page:${page}`;
  const text = key.padEnd(200, ".");
  const replies = redis.pipeline().get(session.key).eval(RATE_LIMIT, 1, `limit:${randomInt(PAGES)}`).get(key).exec();
  await session.read(replyAt(replies, 0));
  await replyAt(replies, 1);
  const cached = await replyAt(replies, 2);
  if (cached === null) await redis.setex(key, CACHE_SECONDS, text);
  else if (cached !== text) violations.push(`wrong value: ${key} is ${cached}`);

  const visit = visits[randomInt(PAGES)];
  if (Math.random() < 0.1) await countView(redis, views[page], visit);
  else if (Math.random() < 0.2) await visit.add(redis, 1, redis.incr(visit.key));

  if (session.value === null || Math.random() < 0.2) await store(redis, session);
  else if (Math.random() < 0.02) await session.write(redis, null, redis.getdel(session.key));
  else await redis.expire(session.key, SESSION_SECONDS);
}

/** @type {Step} */
function webRequest(redis) {
  const [session] = idleSessions.splice(randomInt(idleSessions.length), 1);
  return serve(redis, session).finally(() => idleSessions.push(session));
}

/** @type {Step} */
async function entityCall(redis) {
  const entity = entities[randomInt(PAGES)];
  await call(redis, entity, 1);
  if (usesTables) await checkTickets(redis, entity);
}

/** @type {<T>(items: T[], step: (redis: Redis, item: T, index: number) => Promise<unknown>) => Step[]} */
const steps = (items, step) => items.map((item, index) => (redis) => step(redis, item, index));

/** @param {boolean} hasEntities */
const writesOfAllKeys = (hasEntities) => [
  ...steps(idleSessions, store),
  ...steps(views, (redis, view, index) => countView(redis, view, visits[index])),
  ...steps(hasEntities ? entities : [], (redis, entity) => call(redis, entity, 1)),
];

/** @param {boolean} hasEntities */
const readsOfAllKeys = (hasEntities) => [
  ...steps(idleSessions, (redis, session) => session.read(redis.get(session.key))),
  ...steps(views, (redis, view) => view.add(redis, 0, redis.hget(view.key, "total"))),
  ...steps(visits, (redis, visit) => visit.add(redis, 0, redis.get(visit.key))),
  ...steps(hasEntities ? entities : [], (redis, entity) => call(redis, entity, 0)),
];

/** Returns the steps that fill the tables. No other entity call may be in flight. */
function useTables() {
  usesTables = true;
  return Array.from({ length: TICKETS_KEPT }, () => steps(entities, (redis, entity) => call(redis, entity, 1))).flat();
}

/** @param {string[]} undelivered gets the entities with a job that has not run */
const readsOfAllTables = (undelivered) =>
  steps(usesTables ? entities : [], async (redis, entity) => {
    if (!(await checkTickets(redis, entity))) undelivered.push(entity.key);
  });

/**
 * The negative control: changes acknowledged data without the model, and then overwrites it as the
 * load does. Returns the beginnings of the expected violations.
 * @type {(redis: Redis, hasEntities: boolean) => Promise<string[]>}
 */
async function control(redis, hasEntities) {
  const session = new Register("session:control");
  const [view, visit, entity] = ["views:control", "visits:control", "counter/control"].map((key) => new Counter(key));
  async function write() {
    await store(redis, session);
    await countView(redis, view, visit);
    if (hasEntities) await call(redis, entity, 1);
  }
  await write();
  for (const { key } of [session, view, entity]) await redis.del(key);
  await redis.incr(visit.key);
  await write();
  const expected = [`lost write: ${session.key}`, `lost increment: ${view.key}`, `extra increment: ${visit.key}`];
  if (hasEntities) expected.push(`lost increment: ${entity.key}`);
  if (usesTables) {
    await checkTickets(redis, entity);
    expected.push(`lost row: ${entity.key}`);
  }
  return expected;
}

module.exports = {
  SESSIONS,
  control,
  entityCall,
  readsOfAllKeys,
  readsOfAllTables,
  useTables,
  webRequest,
  writesOfAllKeys,
};
