"""Clients with strings, transactions, queues and entities, and the checks of what they saw."""

import asyncio
import contextlib
import json
import random
import subprocess
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Any

from nodes import Cluster
from support.resp import ErrorReply, checked

KEYS = 200
ACCOUNTS = 4
QUEUES = 16
# The longest pause between two operations of a client, in seconds. Clients and nodes share the host.
THINK = 0.08
UNKNOWN = object()


@dataclass
class Sample:
    began: float
    seconds: float
    kind: str
    node: int
    error: str | None


class Client:
    def __init__(self, number: int, workload: "Workload") -> None:
        self.number, self.workload, self.cluster = number, workload, workload.cluster
        self.random = random.Random(number)
        self.node, self.connection = 0, None
        self.began = 0.0
        self.serial = 0

    async def run(self, step: Callable[["Client"], Awaitable[None]]) -> None:
        while not self.workload.is_stopping:
            await asyncio.sleep(self.random.uniform(0, THINK))
            if self.node not in self.cluster.serving or self.random.random() < 0.02:
                self.disconnect()
            if not self.connection and self.cluster.serving:
                self.node = self.random.choice(sorted(self.cluster.serving))
                with contextlib.suppress(OSError):
                    self.connection = await self.cluster.connect(self.node)
            if self.connection:
                self.serial += 1
                await step(self)
        self.disconnect()

    def disconnect(self) -> None:
        if self.connection:
            self.connection.close()
        self.connection = None

    async def send(self, *commands: str) -> Any:
        """Returns the last reply, or `UNKNOWN` after an error."""
        if not self.connection:
            return UNKNOWN
        self.began, reply, error = time.monotonic(), UNKNOWN, None
        try:
            reply = checked(await self.connection.pipeline(commands))[-1]
        except (OSError, ErrorReply) as failure:
            self.disconnect()
            if not isinstance(failure, ErrorReply) and self.node not in self.cluster.serving:
                return UNKNOWN
            error = f"node {self.node}: {failure!r}"
        seconds, kind = time.monotonic() - self.began, commands[0].split()[0]
        self.workload.samples.append(Sample(self.began, seconds, kind, self.node, error))
        return reply

    def record(self, key: str, command: object, reply: Any) -> None:
        value = {"Int": reply} if isinstance(reply, int) else {None: "Nil", "OK": "Ok"}.get(reply, {"Bulk": reply})
        times = {"call": int(self.began * 1e6), "returned": int(time.monotonic() * 1e6)}
        outcome = "Unknown" if reply is UNKNOWN else {"Reply": value}
        operation = {"client": self.number, "key": key, "command": command, **times, "outcome": outcome}
        self.workload.history.append(json.dumps(operation))

    async def string(self) -> None:
        key, choice = self.random.randrange(KEYS), self.random.random()
        if choice < 0.3:
            self.record(f"count:{key}", {"IncrBy": 1}, await self.send(f"INCR count:{key}"))
        elif choice < 0.6:
            value = f"{self.number}.{self.serial}"
            command = {"Set": {"value": value, "condition": "Always", "expiry": "Clear", "get": False}}
            self.record(f"text:{key}", command, await self.send(f"SET text:{key} {value}"))
        elif choice < 0.65:
            self.record(f"text:{key}", "Del", await self.send(f"DEL text:{key}"))
        else:
            self.record(f"text:{key}", "Get", await self.send(f"GET text:{key}"))

    async def transaction(self) -> None:
        """Moves a unit between two accounts of a bank, or checks that the bank's accounts add up to 0."""
        bank = self.random.randrange(KEYS // ACCOUNTS)
        accounts = [f"account:{bank}:{number}" for number in range(ACCOUNTS)]
        if self.random.random() < 0.3:
            balances = await self.send("MULTI", *(f"GET {account}" for account in accounts), "EXEC")
            if balances is not UNKNOWN and sum(int(balance or 0) for balance in balances) != 0:
                self.workload.violations.append(f"bank {bank} has the balances {balances}")
            return
        changes = list(zip(self.random.sample(accounts, 2), (-1, 1), strict=True))
        replies = await self.send("MULTI", *(f"INCRBY {account} {by}" for account, by in changes), "EXEC")
        for at, (account, by) in enumerate(changes):
            self.record(account, {"IncrBy": by}, UNKNOWN if replies is UNKNOWN else replies[at])

    async def queue(self) -> None:
        """Pushes a job and pops one, so that the pop never finds the queue empty."""
        queue, job = f"queue:{self.random.randrange(QUEUES)}", f"{self.number}.{self.serial}"
        if await self.send(f"RPUSH {queue} {job}") is UNKNOWN:
            return
        self.workload.pushed[job] = (queue, self.began, time.monotonic())
        popped = await self.send(f"BLPOP {queue} 1")
        if popped is UNKNOWN:
            self.workload.unknown_pops += 1
        elif popped:
            self.workload.popped.append((popped[1], self.began, time.monotonic()))

    async def entity(self) -> None:
        key = f"counter/{self.random.randrange(KEYS)}"
        reply = await self.send(f"DYNAMO CALL {key} Add 1")
        self.record(key, {"IncrBy": 1}, reply if reply is UNKNOWN else int(reply))


class Workload:
    def __init__(self, cluster: Cluster, clients: int, kinds: list[str]) -> None:
        self.cluster, self.is_stopping = cluster, False
        self.samples: list[Sample] = []
        self.history: list[str] = []
        self.violations: list[str] = []
        self.pushed: dict[str, tuple[str, float, float]] = {}
        self.popped: list[tuple[str, float, float]] = []
        self.unknown_pops = 0
        steps = (getattr(Client, kinds[number % len(kinds)]) for number in range(clients))
        self.tasks = [asyncio.create_task(Client(number, self).run(step)) for number, step in enumerate(steps)]

    def since(self, began: float) -> list[Sample]:
        return [sample for sample in self.samples if sample.began >= began]

    async def finish(self) -> list[str]:
        """Stops the clients, and returns all violations of safety."""
        self.is_stopping = True
        await asyncio.gather(*self.tasks)
        for queue in range(QUEUES):
            now = time.monotonic()
            self.popped += [(job, now, now) for job in await self.cluster.call(f"LRANGE queue:{queue} 0 -1")]
        history = "\n".join(self.history).encode()
        command = [self.cluster.program, "check", "-"]
        check = await asyncio.to_thread(subprocess.run, command, input=history, capture_output=True, check=False)
        print(check.stdout.decode()[:3000], check.stderr.decode(), sep="", end="")
        print(f"{len(self.pushed)} jobs were pushed, and {self.unknown_pops} pops had no reply")
        history_faults = ["the history is not linearizable"] if check.returncode else []
        return [*history_faults, *self.violations, *self.queue_violations()]

    def queue_violations(self) -> Iterator[str]:
        counts = Counter(job for job, _, _ in self.popped)
        yield from (f"job {job} was popped {count} times" for job, count in counts.items() if count > 1)
        lost = self.pushed.keys() - counts.keys()
        if len(lost) > self.unknown_pops:
            yield f"{len(lost)} jobs are lost, and only {self.unknown_pops} pops had no reply"
        # A job must not have been pushed before one whose pop ended before its own began.
        ends = [(returned, True, job) for job, _, returned in self.popped if job in self.pushed]
        starts = [(called, False, job) for job, called, _ in self.popped if job in self.pushed]
        newest: dict[str, float] = {}
        for _, has_ended, job in sorted(ends + starts):
            queue, called, returned = self.pushed[job]
            if has_ended:
                newest[queue] = max(newest.get(queue, 0), called)
            elif returned < newest.get(queue, 0):
                yield f"job {job} was overtaken in {queue}"


def p99(samples: list[Sample]) -> float:
    return sorted(sample.seconds for sample in samples)[len(samples) * 99 // 100]
