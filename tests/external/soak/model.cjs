// @ts-check
// The reference model: the values that a key may have, given the outcomes of its writes.

/** @type {string[]} */
const violations = [];

/** @param {unknown} error */
const isNotApplied = (error) => error instanceof Error && /^(NOQUORUM|BUSY|LOADING|REFUSED) /.test(error.message);

/** @typedef {import("ioredis").Redis} Redis */

/** @type {WeakMap<Redis, Set<() => void>>} The callbacks of each client's unanswered writes. */
const unanswered = new WeakMap();

/**
 * By default, ioredis sends the unanswered commands of a broken connection again. The first copy of
 * each is then in doubt. Only those commands may apply twice.
 * @param {Redis} redis
 */
function trackResends(redis) {
  const callbacks = new Set();
  unanswered.set(redis, callbacks);
  return redis.on("ready", () => redis.once("close", () => callbacks.forEach((onResend) => onResend())));
}

/** @type {(redis: Redis, reply: Promise<unknown>, onResend: () => void) => Promise<unknown>} */
function withResends(redis, reply, onResend) {
  unanswered.get(redis)?.add(onResend);
  return reply.finally(() => unanswered.get(redis)?.delete(onResend));
}

/** A number with concurrent increments. */
class Counter {
  highestSeen = 0;
  /** The increments that were sent and not refused. One with an unknown outcome may apply at any time. */
  upperBound = 0;
  inFlight = 0;
  /** @type {Set<number>} The results of overlapping increments, which must differ. */
  results = new Set();

  /** @param {string} key */
  constructor(key) {
    this.key = key;
  }

  /**
   * @param {Redis} redis
   * @param {0 | 1} amount
   * @param {Promise<unknown>} reply of a command that was sent in this turn of the event loop
   */
  async add(redis, amount, reply) {
    const lowerBound = this.highestSeen + amount;
    this.upperBound += amount;
    this.inFlight++;
    try {
      const value = Number(await withResends(redis, reply, () => (this.upperBound += amount)));
      if (!(value >= lowerBound)) violations.push(`lost increment: ${this.key} is ${value} < ${lowerBound}`);
      if (value > this.upperBound) violations.push(`extra increment: ${this.key} is ${value} > ${this.upperBound}`);
      if (amount && this.results.has(value)) violations.push(`lost increment: ${this.key} became ${value} twice`);
      if (amount) this.results.add(value);
      this.highestSeen = Math.max(this.highestSeen, value);
    } catch (error) {
      if (isNotApplied(error)) this.upperBound -= amount;
      throw error;
    } finally {
      if (--this.inFlight === 0) this.results.clear();
    }
  }
}

/** A string with one operation at a time. */
class Register {
  /** @type {unknown} */
  value = null;
  /** @type {unknown[]} The writes with unknown outcomes. Each may apply once, at any time. */
  inDoubt = [];

  /** @param {string} key */
  constructor(key) {
    this.key = key;
  }

  /** @param {Promise<unknown>} reply */
  async read(reply) {
    const found = await reply;
    if (found === this.value) return;
    const index = this.inDoubt.indexOf(found);
    const [actual, expected] = [found, this.value].map((value) => String(value).slice(0, 32));
    if (index < 0) violations.push(`lost write: ${this.key} is ${actual} instead of ${expected}`);
    else this.inDoubt.splice(index, 1);
    this.value = found;
  }

  /**
   * @param {Redis} redis
   * @param {string | null} value
   * @param {Promise<unknown>} reply the previous value, so that an overwrite cannot hide a loss
   */
  async write(redis, value, reply) {
    try {
      await this.read(withResends(redis, reply, () => this.inDoubt.push(value)));
      this.value = value;
    } catch (error) {
      if (!isNotApplied(error)) this.inDoubt.push(value);
      throw error;
    }
  }
}

module.exports = { Counter, Register, isNotApplied, trackResends, violations };
