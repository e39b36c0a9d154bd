"""A workload of workflow runs, with checks of their outputs, of their messages' effects and of their expiry."""

import asyncio
import itertools
import json
import random
import time
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

from entities import RETRY_PAUSE, call, reply
from nodes import Cluster
from support.launcher import PATIENCE
from trial import Failure, require

DEPOTS = 16
# As in examples/server/shipment.rs.
PACKING_SECONDS = 1
RETENTION_SECONDS = 120
# The time that the timer of an expiry may lose to faults.
EXPIRY_SECONDS = 30


@dataclass
class Parcel:
    key: str
    depot: str
    # The weights are so diverse that a lost and a doubled one do not cancel out.
    grams: int = field(default_factory=lambda: random.randrange(1, 1 << 40))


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
        # The runs that `exchange_held` has started, and not signalled.
        self.held: list[Parcel] = []
        self.starter = asyncio.create_task(self.offer(rate))

    async def offer(self, rate: float) -> None:
        began = time.monotonic()
        for serial in itertools.count():
            await asyncio.sleep(began + serial / rate - time.monotonic())
            self.open.add(asyncio.create_task(self.ship(Parcel(str(serial), f"depot-{serial % DEPOTS}"))))

    async def send(self, key: str, message: str, body: object) -> Any:
        return json.loads(await reply(self.cluster, f"DYNAMO CALL shipment/{key} {message} '{json.dumps(body)}'"))

    async def output(self, key: str) -> Any:
        end = time.monotonic() + PATIENCE
        while (run := await self.send(key, "DescribeRun", {"count": 10}))["status"] == "running":
            require(time.monotonic() < end, f"shipment/{key} has not ended: {run}")
            await asyncio.sleep(RETRY_PAUSE)
        require(run["status"] == "completed", f"shipment/{key} has not completed: {run}")
        return json.loads(run["output"])

    async def start(self, parcel: Parcel) -> None:
        await self.send(parcel.key, "Start", parcel.depot)

    async def weigh(self, parcel: Parcel) -> None:
        # The run ignores a repeated signal. An idempotency key would keep the run's key for an hour.
        await self.send(parcel.key, "Signal", {"name": "weighed", "json": str(parcel.grams)})

    async def collect(self, parcel: Parcel) -> None:
        await asyncio.sleep(PACKING_SECONDS)
        number, invoice = await self.output(parcel.key)
        expected = f"parcel {number} of shipment {parcel.key}: {parcel.grams} g"
        require(invoice == expected, f"shipment/{parcel.key} has returned {invoice}")
        self.depots[parcel.depot].numbers.append(number)
        self.depots[parcel.depot].grams += parcel.grams
        self.ended[parcel.key] = time.monotonic()

    async def ship(self, parcel: Parcel) -> None:
        await self.start(parcel)
        # About half of the signals arrive before their step.
        await asyncio.sleep(random.uniform(0, 2 * PACKING_SECONDS))
        await self.weigh(parcel)
        await self.collect(parcel)

    async def exchange_held(self, name: str, runs: int) -> None:
        """Signals the held runs, and starts others that stay open until the next call. Both then have a job to run."""
        released = self.held
        self.held = [Parcel(f"{name}-{index}", f"depot-{index % DEPOTS}") for index in range(runs)]
        await asyncio.gather(*map(self.start, self.held), *map(self.weigh, released))
        self.open |= {asyncio.create_task(self.collect(parcel)) for parcel in released}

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
        await self.ship(Parcel("control", "control"))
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
        await self.exchange_held("last", runs=0)
        await asyncio.gather(*self.open)
        require(self.ended, "no workflow has run")
        await self.check_effects()
        expired = await self.check_expiry()
        print(f"{len(self.ended)} runs have the right outputs and effects, and the first {expired} have expired")
        await asyncio.wait_for(self.control(), PATIENCE)
        print("the checks of workflows have found all changes of their negative control", flush=True)
