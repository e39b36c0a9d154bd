"""A workload that always has waiting messages, timers and jobs.

The commit that handles a relay's leg also stores its next one. A relay that has begun before a restart and advances
after it has thus waited in the store at every moment in between, however fast the cluster is.
"""

import asyncio
import contextlib
import json
import time
from collections.abc import AsyncIterator

from entities import RETRY_PAUSE, call, log
from nodes import Cluster
from support.launcher import PATIENCE
from trial import require

# The relays by their carrier. Those in outboxes never pause, so they are fewer.
RELAYS = {"Outbox": 2, "Timer": 8, "Job": 8}


class Relay:
    def __init__(self, cluster: Cluster, name: str, carrier: str) -> None:
        self.cluster = cluster
        self.carrier = carrier
        self.counters = [f"{name}-a", f"{name}-b"] if carrier == "Outbox" else [name]

    async def begin(self) -> None:
        message = json.dumps({"partner": self.counters[-1], "leg": 0, "carrier": self.carrier})
        await call(self.cluster, self.counters[0], f"Relay '{message}' ID begin")
        await self.until_advanced()

    async def until_advanced(self) -> None:
        name = self.counters[0]
        rows = len(await log(self.cluster, name))
        end = time.monotonic() + PATIENCE
        while not await call(self.cluster, name, f"Log {rows}"):
            require(time.monotonic() < end, f"the relay of counter/{name} is lost after {rows} rows")
            await asyncio.sleep(RETRY_PAUSE)

    async def finish(self) -> int:
        """Checks that each leg has taken effect once, and returns their number."""
        await self.until_advanced()
        await call(self.cluster, self.counters[0], "Add 1 ID finish")
        total = 0
        for first, name in enumerate(self.counters):
            legs = [leg for _, leg in await log(self.cluster, name)]
            for row, leg in enumerate(legs):
                expected = first + row * len(self.counters)
                require(leg == expected, f"counter/{name} has got leg {leg} in place of {expected}")
            total += len(legs)
        return total


@contextlib.asynccontextmanager
async def relaying(cluster: Cluster, name: str) -> AsyncIterator[None]:
    """Keeps relays of each carrier waiting throughout the block."""
    relays = [
        Relay(cluster, f"{name}-{carrier}-{index}", carrier)
        for carrier, count in RELAYS.items()
        for index in range(count)
    ]
    await asyncio.gather(*(relay.begin() for relay in relays))
    yield
    legs = await asyncio.gather(*(relay.finish() for relay in relays))
    print(f"{len(relays)} messages, timers and jobs have waited, and {sum(legs)} have taken effect once", flush=True)
