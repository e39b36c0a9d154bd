"""A migration under load, in which the importer and its node are each killed once."""

import asyncio
import random
import time
from pathlib import Path

from fixture import call
from support.launcher import ROOT

TOOLS = ROOT / "target/tools/migration"
PAUSE_MAX = 5
COUNTERS = [f"counter:{number}" for number in range(100)]


class Writers:
    """Writes in rounds of four commands, two of which are not idempotent."""

    def __init__(self, keys, rate):
        self.keys, self.rate = keys, rate
        self.random = random.Random(1)
        self.rounds = 0
        self.is_running = True

    async def write(self, port, rounds):
        lines = []
        for number in range(self.rounds, self.rounds + rounds):
            lines += [f"INCR {self.random.choice(COUNTERS)}", f"RPUSH log {number}"]
            lines += [f"SET key:{self.random.randrange(self.keys)} {number} KEEPTTL"]
            lines += [f"SET lock:{self.random.randrange(1000)} {number} PX 5000"]
        await call(port, *(line.encode().split() for line in lines))
        self.rounds += rounds

    async def run(self, port):
        """Returns the achieved rate."""
        begun = time.monotonic()
        while self.is_running:
            await self.write(port, 10)
            await asyncio.sleep(begun + 4 * self.rounds / self.rate - time.monotonic())
        return 4 * self.rounds / (time.monotonic() - begun)


async def trial(it, keys, rate, is_busy):
    packages = ["ioredis@6.2.0", "bullmq@6.9.14"]
    options = ["--prefix", TOOLS, "--no-audit", "--ignore-scripts", "--prefer-offline"]
    await (await it.spawn("npm", "install", *options, *packages)).ends(0)
    expire = f"for n = 0, {keys - 1}, 10 do redis.call('expire', 'key:' .. n, 86400) end"
    await it.source(f"DEBUG POPULATE {keys} key 100", f'EVAL "{expire}" 0')
    modules = str(TOOLS / "node_modules")
    queue = await it.spawn("node", Path(__file__).with_name("queue.js"), rate / 40, NODE_PATH=modules)
    queue.enter(it.source_port)
    await queue.expect("working")
    writers = Writers(keys, rate)
    begun = time.monotonic()
    writing = asyncio.create_task(writers.run(it.source_port))

    async def expect(importer, text):
        await importer.expect(text, 180 + keys / 1000)
        print(f"  {time.monotonic() - begun:6.1f} s  {text}", flush=True)

    importer = await it.importer("--follow")
    await expect(importer, "keys copied in")
    await expect(importer, "caught up")
    await importer.kill()
    importer = await it.importer("--follow")
    await expect(importer, "resuming at offset")
    await expect(importer, "caught up")
    it.cluster.processes[1].kill()
    await expect(importer, "trying another node")
    await it.replicate("SET applied-without-a-node 1")
    it.cluster.launch(1)
    await asyncio.to_thread(it.cluster.wait_until_ready, 1)
    last = await it.importer("--follow", "--finish")
    await importer.ends(1, "another importer has taken over")
    await expect(last, "press Enter")

    stopped = time.monotonic()
    writers.is_running = False
    queue.enter("stop")
    achieved = await writing
    await queue.expect("stopped")
    last.enter()
    await expect(last, "start the writers")
    queue.enter(it.port)
    await writers.write(it.port, 1)
    await queue.expect("working")
    pause = time.monotonic() - stopped

    while not last.reading.done():
        await writers.write(it.port, 10)
        await asyncio.sleep(40 / rate)
    await expect(last, "no difference")
    await last.ends(0)
    queue.enter("check")
    await queue.ends(0, "jobs ran once")
    assert sum(int(count or 0) for count in await it.target("MGET " + " ".join(COUNTERS))) == writers.rounds
    assert list(map(int, await it.target("LRANGE log 0 -1"))) == list(range(writers.rounds))
    print(f"  {achieved:.0f} writes/s, a pause of {pause:.2f} s, {queue.output.splitlines()[-1]}")
    assert is_busy or achieved >= 0.98 * rate
    assert is_busy or pause < PAUSE_MAX
