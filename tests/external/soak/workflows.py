"""A workload of workflow runs, with checks of their outputs, of their messages' effects and of their expiry."""

import asyncio
import itertools
import json
import random
import time
from collections import defaultdict
from typing import Any

from entities import RETRY_PAUSE, call, reply
from nodes import PATIENCE, Cluster
from trial import Failure, require

DEPOTS = 16
# As in examples/server/shipment.rs.
PACKING_SECONDS = 1
RETENTION_SECONDS = 120
# The time that the timer of an expiry may lose to faults.
EXPIRY_SECONDS = 30


class Depot:
    """The effects that the ended runs of one depot have promised."""

    def __init__(self) -> None:
        self.numbers: list[int] = []
        self.grams = 0


class Shipments:
    """Runs of `shipment`, started in an open loop."""

    def __init__(self, cluster: Cluster, rate: float) -> None:
        self.cluster = cluster
        self.depots: dict[str, Depot] = defaultdict(Depot)
        # The time at which each run was seen to have ended.
        self.ended: dict[str, float] = {}
        self.open: set[asyncio.Task[None]] = set()
        self.starter = asyncio.create_task(self.offer(rate))

    async def offer(self, rate: float) -> None:
        began = time.monotonic()
        for serial in itertools.count():
            await asyncio.sleep(began + serial / rate - time.monotonic())
            self.open.add(asyncio.create_task(self.ship(str(serial), f"depot-{serial % DEPOTS}")))

    async def send(self, key: str, message: str, body: object) -> Any:
        return json.loads(await reply(self.cluster, f"DYNAMO CALL shipment/{key} {message} '{json.dumps(body)}'"))

    async def output(self, key: str) -> Any:
        end = time.monotonic() + PATIENCE
        while (run := await self.send(key, "DescribeRun", {"count": 10}))["status"] == "running":
            require(time.monotonic() < end, f"shipment/{key} has not ended: {run}")
            await asyncio.sleep(RETRY_PAUSE)
        require(run["status"] == "completed", f"shipment/{key} has not completed: {run}")
        return json.loads(run["output"])

    async def ship(self, key: str, depot: str) -> None:
        # The weights are so diverse that a lost and a doubled one do not cancel out.
        grams = random.randrange(1, 1 << 40)
        await self.send(key, "Start", depot)
        # About half of the signals arrive before their step.
        await asyncio.sleep(random.uniform(0, 2 * PACKING_SECONDS))
        # The run ignores a repeated signal. An idempotency key would keep the run's key for an hour.
        await self.send(key, "Signal", {"name": "weighed", "json": str(grams)})
        await asyncio.sleep(PACKING_SECONDS)
        number, invoice = await self.output(key)
        require(invoice == f"parcel {number} of shipment {key}: {grams} g", f"shipment/{key} has returned {invoice}")
        self.depots[depot].numbers.append(number)
        self.depots[depot].grams += grams
        self.ended[key] = time.monotonic()

    def audit(self) -> None:
        """Raises the failure of any run so far."""
        for task in [task for task in self.open if task.done()]:
            self.open.remove(task)
            task.result()

    async def wrong_effects(self, name: str) -> list[str]:
        depot = self.depots[name]
        runs = len(depot.numbers)
        parcels = await call(self.cluster, f"{name}/parcels", "Add 0")
        grams = await call(self.cluster, f"{name}/grams", "Add 0")
        checks = {
            f"replies: {name} has skipped or repeated a number": sorted(depot.numbers) == list(range(1, runs + 1)),
            f"asks: {name} has {parcels} parcels after {runs} runs": parcels == runs,
            f"sends: {name} has {grams} g instead of {depot.grams}": grams == depot.grams,
        }
        return [failure for failure, holds in checks.items() if not holds]

    async def check_effects(self) -> None:
        # A run may end before its send is delivered.
        end = time.monotonic() + PATIENCE
        for name in self.depots:
            while failures := await self.wrong_effects(name):
                require(time.monotonic() < end, "\n  ".join(failures))
                await asyncio.sleep(RETRY_PAUSE)
        require(not await reply(self.cluster, "HLEN @entities/dead-letters"), "dead letters have appeared")

    async def check_expiry(self) -> int:
        """Returns the number of runs whose retention has ended."""
        latest = time.monotonic() - RETENTION_SECONDS - EXPIRY_SECONDS
        expired = [f"shipment/{key}" for key, ended in self.ended.items() if ended < latest]
        for first in range(0, len(expired), 100):
            keys = " ".join(expired[first : first + 100])
            require(not await reply(self.cluster, f"EXISTS {keys}"), f"a run has outlived its retention: {keys}")
        return len(expired)

    async def control(self) -> None:
        """The negative control: doubles an ask, loses a send, and loses an acknowledged run."""
        await call(self.cluster, "control/parcels", "Add 1 ID extra")
        await self.ship("control", "control")
        while not await call(self.cluster, "control/grams", "Add 0"):
            await asyncio.sleep(RETRY_PAUSE)
        await reply(self.cluster, "DEL counter/control/grams shipment/control")
        failures = await self.wrong_effects("control")
        try:
            await self.output("control")
        except Failure as failure:
            failures.append(str(failure))
        require(len(failures) == 4, f"the checks of workflows have missed a part of their control: {failures}")

    async def finish(self) -> None:
        self.starter.cancel()
        await asyncio.gather(*self.open)
        require(self.ended, "no workflow has run")
        await self.check_effects()
        expired = await self.check_expiry()
        print(f"{len(self.ended)} runs have the right outputs and effects, and the first {expired} have expired")
        await asyncio.wait_for(self.control(), PATIENCE)
        print("the checks of workflows have found all changes of their negative control", flush=True)
