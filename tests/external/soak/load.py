"""The driver of load.cjs, and the statistics of its reports."""

import asyncio
import contextlib
import json
import os
import subprocess
import time
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from jobs import PACKAGES
from nodes import Cluster
from support.launcher import PATIENCE, ROOT, until
from trial import NODES, Failure, require, require_running, until_in_sync

WARM_UP_SECONDS = 10
CAPACITY_SECONDS = 30
# The time for which the clients of a lost node may fail. At a paused node they only wait.
FAILOVER_SECONDS = 1
# The share of the requests that may go unserved apart from failovers.
UNSERVED_MAX = 0.01


@dataclass
class Report:
    """The requests since the previous report."""

    seconds: float
    offered: int
    served: int
    failed: int
    shed: int
    latencies: dict[str, int]
    errors: dict[str, int]
    # The errors that nodes have replied, as opposed to those of connections.
    error_replies: dict[str, int]
    backlog: int
    # The jobs that have run since the start of the trial.
    jobs: int

    def __str__(self) -> str:
        counts = f"{self.served} of {self.offered} served, {self.failed} failed, {self.shed} shed"
        times = f"p50 {percentile([self], 50):g} ms, p99 {percentile([self], 99):g} ms"
        return f"{counts}, backlog {self.backlog}, {times}"


def percentile(reports: list[Report], percent: int) -> float:
    counts = sum((Counter(report.latencies) for report in reports), Counter[str]())
    remaining = counts.total() * percent / 100
    for milliseconds in sorted(counts, key=float):
        remaining -= counts[milliseconds]
        if remaining <= 0:
            return float(milliseconds)
    return float("nan")


class Load:
    def __init__(self, cluster: Cluster, process: asyncio.subprocess.Process) -> None:
        self.cluster = cluster
        self.process = process
        self.reported_at = time.monotonic()
        self.rate = 0.0

    async def ask(self, action: str, argument: float = 0) -> Any:
        """Fails at the first violation, while the nodes' flow records still cover it."""
        assert self.process.stdin and self.process.stdout
        self.process.stdin.write(json.dumps([action, argument]).encode() + b"\n")
        try:
            line = await asyncio.wait_for(self.process.stdout.readline(), PATIENCE)
        except TimeoutError:
            raise Failure(f"the load generator has not finished `{action}` in {PATIENCE} s") from None
        require(line, "the load generator has exited: see load.log")
        answer = json.loads(line)
        require(not answer["violations"], "\n  ".join(answer["violations"]))
        require_running(self.cluster)
        return answer["result"]

    async def report(self) -> Report:
        await self.ask("audit")
        fields = await self.ask("report")
        report = Report(seconds=time.monotonic() - self.reported_at, **fields)
        self.reported_at += report.seconds
        return report

    async def stop(self) -> None:
        await self.ask("stop")
        await until(lambda: self.ask("isDrained"), "every acknowledged job has completed")

    async def capacity(self) -> float:
        await self.ask("saturate")
        await asyncio.sleep(WARM_UP_SECONDS)
        await self.report()
        await asyncio.sleep(CAPACITY_SECONDS)
        report = await self.report()
        await self.stop()
        print(f"capacity: {report.served / report.seconds:.0f} requests/s; {report}", flush=True)
        require(report.failed < report.served * UNSERVED_MAX, f"requests fail without any fault: {report.errors}")
        return report.served / report.seconds

    async def fill(self, with_tables: bool) -> None:
        await self.ask("fill")
        if with_tables:
            await self.ask("useTables")

    async def start(self, rate: float | None, with_tables: bool) -> None:
        await self.fill(with_tables)
        self.rate = rate or await self.capacity() / 2
        print(f"offering {self.rate:.0f} requests/s", flush=True)
        await self.resume()

    async def resume(self) -> None:
        await self.report()
        await self.ask("offer", self.rate)

    async def fail_back(self, node: int) -> None:
        await self.ask("failBack", self.cluster.ports[node]["client"])

    def shortfall(self, title: str, reports: list[Report], faults: int, seconds: float = 0) -> list[str]:
        """Derives the due requests from the clock, so that a stalled load generator cannot pass."""
        due = self.rate * (seconds or sum(report.seconds for report in reports))
        needed = due * (1 - UNSERVED_MAX) - faults * FAILOVER_SECONDS * self.rate / NODES
        served = sum(report.served for report in reports)
        return [] if served >= needed else [f"{title}: {served} of {due:.0f} requests served, but {needed:.0f} needed"]

    async def has_run_entity_jobs(self) -> bool:
        return not await self.ask("undelivered")

    async def verify(self) -> None:
        """Reads every key and table back."""
        await self.stop()
        await until_in_sync(self.cluster)
        await self.ask("verify")
        await until(self.has_run_entity_jobs, "every job of an entity has run")

    async def finish(self) -> None:
        """Verifies the data, and then runs the negative control."""
        await self.verify()
        jobs = (await self.report()).jobs
        require(jobs, "no job has run")
        print(f"no acknowledged write is lost or doubled, and all {jobs} jobs have completed")
        control = await self.ask("control")
        for expected in control["expected"]:
            is_found = any(violation.startswith(expected) for violation in control["found"])
            require(is_found, f"the checks have missed the control's {expected}")
        print(f"the checks have found all {len(control['expected'])} changes of the negative control", flush=True)


@contextlib.asynccontextmanager
async def connected(cluster: Cluster, with_entities: bool) -> AsyncIterator[Load]:
    tools = ROOT / "target/tools/soak"
    npm = await asyncio.create_subprocess_exec("npm", "install", "--silent", "--no-audit", "--prefix", tools, *PACKAGES)
    require(await npm.wait() == 0, "npm cannot install BullMQ")
    print(f"the load has web requests, jobs and {'' if with_entities else 'NO '}entity calls", flush=True)
    with (cluster.folder / "load.log").open("wb") as log:
        process = await asyncio.create_subprocess_exec(
            "node",
            Path(__file__).with_suffix(".cjs"),
            "entities" if with_entities else "plain",
            *(str(ports["client"]) for ports in cluster.ports.values()),
            env=os.environ | {"NODE_PATH": str(tools / "node_modules")},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            limit=1 << 24,
        )
    try:
        yield Load(cluster, process)
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
