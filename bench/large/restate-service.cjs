// @ts-check
// Restate's equivalents of the entities in bench/actors/messages/entities.rs.
//
//   node restate-service.cjs PORT
const dgram = require("node:dgram");
const http2 = require("node:http2");
const restate = require("@restatedev/restate-sdk");

/** @typedef {{id: number, port: number}} Operation */

const LOOPBACK = "127.0.0.1";
const JOBS_PER_ORDER = 3;
const notifications = dgram.createSocket("udp4").bind(0, LOOPBACK);

/** @param {Operation} operation */
function notifyCaller({ id, port }) {
  notifications.send(String(id), port, LOOPBACK);
}

/**
 * @param {restate.ObjectSharedContext | restate.WorkflowSharedContext} context
 * @returns {Promise<number>}
 */
async function readSum(context) {
  return (await context.get("sum")) ?? 0;
}

/**
 * @param {restate.ObjectContext} context
 * @param {Operation} operation
 */
async function add(context, operation) {
  const sum = (await readSum(context)) + operation.id;
  context.set("sum", sum);
  return sum;
}

/**
 * @param {restate.ObjectContext} context
 * @param {Operation} operation
 * @returns {Promise<void>}
 */
async function forward(context, operation) {
  await add(context, operation);
  const next = context.key.replace(/\d+$/, (position) => String(Number(position) - 1));
  if (context.key.endsWith("-0")) notifyCaller(operation);
  else context.objectSendClient(counter, next).forward(operation);
}

/**
 * @param {restate.ObjectContext} context
 * @param {Operation} operation
 * @returns {Promise<void>}
 */
async function ask(context, operation) {
  await context.objectClient(counter, "asked").add(operation);
  await add(context, operation);
  notifyCaller(operation);
}

/**
 * @param {restate.WorkflowContext} context
 * @param {Operation} operation
 */
async function run(context, operation) {
  let sum = 0;
  for (let job = 0; job < JOBS_PER_ORDER; job++) sum += await context.run(() => operation.id);
  context.set("sum", sum);
  notifyCaller(operation);
}

const { object, workflow } = restate.handlers;
const counter = restate.object({ name: "Counter", handlers: { add, forward, ask, get: object.shared(readSum) } });
const order = restate.workflow({ name: "Order", handlers: { run, get: workflow.shared(readSum) } });

// `restate.serve` cannot be limited to loopback. The default of 10 MB per session is too little for many streams.
const endpoint = restate.createEndpointHandler({ services: [counter, order] });
http2.createServer({ maxSessionMemory: 256 }, endpoint).listen(Number(process.argv[2]), LOOPBACK);
