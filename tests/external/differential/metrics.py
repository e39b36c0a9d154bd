"""Reads from the nodes' metrics which routes the commands of a step have taken."""

import asyncio
import re
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from cases import Case, Step
from routes import CONTINUATIONS
from support.launcher import http_get

METRIC = "dynamo_route_commands_total"


async def commands_by_route(port: int) -> Counter[str]:
    text = await asyncio.to_thread(http_get, port, "/metrics")
    samples = re.findall(rf'^{METRIC}{{route="(\w+)"}} (\d+)$', text, re.MULTILINE)
    return Counter({route: int(count) for route, count in samples})


class RouteMeter:
    def __init__(self, http_ports: list[int]) -> None:
        self.http_ports = http_ports
        # The routes of each execution of a step.
        self.routes: dict[Step, list[set[str]]] = {}

    @asynccontextmanager
    async def measure(self, step: Step) -> AsyncIterator[None]:
        port = self.http_ports[step.client]
        before = await commands_by_route(port)
        yield
        self.routes.setdefault(step, []).append(set(await commands_by_route(port) - before))

    def detours(self, case: Case, route: str) -> list[str]:
        """Describes each step that has had no execution with all its commands on this route."""
        expected = {route} | CONTINUATIONS.get(route, set())
        return [
            f"step {number} last took: {', '.join(sorted(self.routes[step][-1])) or 'no route'}"
            for number, step in enumerate(case.steps, 1)
            if expected not in self.routes[step]
        ]
