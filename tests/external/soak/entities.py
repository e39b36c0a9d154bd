"""Workloads that check that entities handle each message once: with idempotency keys, and from other entities."""

import asyncio
import itertools
import json
import random
import time
from collections import Counter
from typing import Any

from nodes import Cluster
from support.launcher import PATIENCE
from support.resp import ErrorReply
from trial import require

# The errors after which a command is repeated.
TRANSIENT = ("UNKNOWN", "NOQUORUM", "BUSY", "LOADING", "TRYAGAIN")
# The seconds between two tries of a command, and between two reads of a log that is incomplete.
RETRY_PAUSE = 0.25
# The numbers that a sender reports in one round, and the seconds between two rounds.
STEPS = 4
ROUND_PAUSE = 2
RECEIVER = "receiver"
# As in examples/server.rs.
LOG_PAGE_ROWS = 500

# The error replies after which `reply` has repeated a command.
error_replies = Counter[str]()


async def reply(cluster: Cluster, command: str) -> Any:
    """Repeats an idempotent command at random nodes, until one answers it."""
    end = time.monotonic() + PATIENCE
    while True:
        node = random.choice(sorted(cluster.serving))
        try:
            return await asyncio.wait_for(cluster.call(command, node), PATIENCE)
        except (OSError, ErrorReply) as error:
            is_transient = not isinstance(error, ErrorReply) or str(error).startswith(TRANSIENT)
            require(is_transient and time.monotonic() < end, f"node {node} has failed {command}: {error!r}")
            if isinstance(error, ErrorReply):
                error_replies[str(error)] += 1
        await asyncio.sleep(RETRY_PAUSE)


async def call(cluster: Cluster, name: str, message: str) -> Any:
    return json.loads(await reply(cluster, f"DYNAMO CALL counter/{name} {message}"))


async def log(cluster: Cluster, name: str) -> list[tuple[str, int]]:
    """Ends at the first page that is not full, because a log may grow as fast as it is read."""
    rows: list[tuple[str, int]] = []
    while True:
        page = await call(cluster, name, f"Log {len(rows)}")
        rows += map(tuple, page)
        if len(page) < LOG_PAGE_ROWS:
            return rows


class KeyedCounter:
    """A counter whose increment to N has the idempotency key `key-N`."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster = cluster
        self.name = name
        self.count = 0
        # The keys of each call of `add`.
        self.phases: list[range] = []

    async def increment(self, number: int) -> None:
        count = await call(self.cluster, self.name, f"Add 1 ID key-{number}")
        require(count == number, f"counter/{self.name} has replied {count} to key-{number}")

    async def add(self, keys: int) -> None:
        """Uses new idempotency keys."""
        phase = range(self.count + 1, self.count + keys + 1)
        for number in phase:
            await self.increment(number)
        self.count += keys
        self.phases.append(phase)

    async def repeat(self, sample: int | None = None) -> None:
        """Repeats all idempotency keys, or about `sample` evenly spaced ones of each phase."""
        for phase in self.phases:
            stride = max(1, len(phase) // sample) if sample else 1
            for number in phase[::-stride]:
                await self.increment(number)
        count = await call(self.cluster, self.name, "Add 0")
        require(count == self.count, f"counter/{self.name} is {count} after repetitions of {self.count} keys")


class Senders:
    """Counters that report their numbers to one receiver: odd ones by `cx.send`, and even ones by `cx.ask`."""

    def __init__(self, cluster: Cluster, senders: int) -> None:
        self.cluster = cluster
        self.names = [f"sender-{index}" for index in range(senders)]
        # The last number that all senders have acknowledged.
        self.count = 0
        self.sending = asyncio.Lock()
        self.is_stopping = False
        self.task = asyncio.create_task(self.run())

    async def run(self) -> None:
        """A closed loop, so that a slow cluster builds no backlog."""
        while not self.is_stopping:
            await self.send()
            await self.until_received()
            await asyncio.sleep(ROUND_PAUSE)

    async def send(self) -> None:
        """Has all senders count at once. Their reports may still wait afterwards."""
        if self.task.done():
            self.task.result()
        async with self.sending:
            last = self.count + STEPS
            message = f"Count '{json.dumps({'steps': STEPS, 'to': RECEIVER})}' ID up-to-{last}"
            counts = await asyncio.gather(*(call(self.cluster, name, message) for name in self.names))
            require(set(counts) == {last}, f"the senders have counted to {counts} instead of {last}")
            self.count = last

    async def until_logged(self, name: str, rows: int) -> None:
        end = time.monotonic() + PATIENCE
        while not await call(self.cluster, name, f"Log {rows - 1}"):
            require(not await reply(self.cluster, "HLEN @entities/dead-letters"), "dead letters have appeared")
            require(time.monotonic() < end, f"counter/{name} has handled fewer than {rows} messages")
            await asyncio.sleep(RETRY_PAUSE)

    async def until_received(self) -> None:
        await self.until_logged(RECEIVER, self.count * len(self.names))

    async def until_answered(self) -> None:
        asks = self.count // 2
        for name in self.names:
            await self.until_logged(name, asks)

    async def finish(self) -> None:
        """Checks that each report and each answer has taken effect once, and in its sender's order."""
        self.is_stopping = True
        await self.task
        await self.until_answered()
        received = await log(self.cluster, RECEIVER)
        for name in self.names:
            positions = [position for position, (sender, _) in enumerate(received) if sender == name]
            numbers = [received[position][1] for position in positions]
            for number, expected in itertools.zip_longest(numbers, range(1, self.count + 1)):
                require(number == expected, f"the receiver has got {number} in place of {expected} from {name}")
            answers = [(RECEIVER, position) for position in positions[1::2]]
            for answer, expected in itertools.zip_longest(await log(self.cluster, name), answers):
                require(answer == expected, f"{name} has got the answer {answer} in place of {expected}")
        require(not await reply(self.cluster, "HLEN @entities/dead-letters"), "dead letters have appeared")
        print(f"{len(received)} messages of {len(self.names)} senders have taken effect once and in order", flush=True)
