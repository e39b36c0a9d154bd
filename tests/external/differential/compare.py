"""Finds the first difference between Redis and the server under test."""

import asyncio
from typing import NamedTuple

from allowed import is_allowed
from cases import Case
from client import Words
from execute import Transcript, execute
from normalize import SCANS
from servers import NEWEST
from support.resp import Reply

# Shrinking repeats a failure many times, so it waits fewer seconds for a lost `expired` event.
SHRINKING_PATIENCE = 2


class Difference(NamedTuple):
    place: str
    command: Words
    # The reply of each version of Redis.
    expected: dict[str, Reply]
    actual: Reply


async def expectations(case: Case, references: dict[str, int]) -> dict[str, Transcript]:
    versions = [NEWEST] if case.needs_redis8 else list(references)
    return dict(zip(versions, await asyncio.gather(*(execute(case, [references[version]]) for version in versions))))


def is_partial_scan(redis: Reply, actual: Reply) -> bool:
    """COUNT is only a hint in Redis too. The final contents include a complete scan."""
    if not (redis.is_aggregate and actual.is_aggregate):
        return False
    cursor, items = actual.value
    return cursor.value != b"0" and all(item in redis.value[1].value for item in items.value)


def agrees(name: bytes, redis: Reply, actual: Reply) -> bool:
    return redis == actual or (name in SCANS and is_partial_scan(redis, actual)) or is_allowed(name, redis, actual)


def first_difference(transcripts: dict[str, Transcript], actual: Transcript) -> Difference | None:
    """Each reply must be that of one version. A missing place shows in an earlier reply, such as that of KEYS."""
    for place, (command, reply) in actual.items():
        expected = {version: transcript[place][1] for version, transcript in transcripts.items() if place in transcript}
        if not any(agrees(command[0], redis, reply) for redis in expected.values()):
            return Difference(place, command, expected, reply)
    return None


async def compare(case: Case, references: dict[str, int], ports: list[int]) -> Difference | None:
    actual = execute(case, ports, expiry_patience=SHRINKING_PATIENCE)
    return first_difference(*await asyncio.gather(expectations(case, references), actual))
