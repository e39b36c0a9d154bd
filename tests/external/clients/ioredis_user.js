// ioredis as a user with rights, who is made here: PASSWORD PORT…
"use strict";
const assert = require("node:assert/strict");
const Redis = require("ioredis");

const [password, port] = [process.argv[2], Number(process.argv[3])];

async function main() {
  const admin = new Redis(port, { password });
  await admin.mset("io:1", "1", "other", "2");
  await admin.acl("SETUSER", "io", "on", ">secret", "%R~io:*", "+@read", "+info", "+eval_ro", "+multi", "+exec");

  const user = new Redis(port, { username: "io", password: "secret" });
  assert.equal(await user.get("io:1"), "1");
  await assert.rejects(user.get("other"), /NOPERM No permissions to access a key/);
  await assert.rejects(user.set("io:1", "2"), /NOPERM .* 'set' command/);
  await assert.rejects(user.eval_ro("return redis.call('get', 'other')", 0), /ACL failure in script/);
  await assert.rejects(user.multi().get("io:1").get("other").exec(), /EXECABORT/);
  user.disconnect();
  await admin.quit();
  console.log("ok - ioredis as a user who may only read some keys");
}

main().catch((error) => {
  console.log(`not ok - ioredis user: ${String(error.message).replaceAll("\n", " ")}`);
  process.exitCode = 1;
});
