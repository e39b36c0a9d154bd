"""A subscriber to keyspace events, which divides them among the steps of a case."""

import asyncio
from contextlib import suppress
from typing import NamedTuple

from client import Connection, Words
from support.resp import Reply

# A message on this channel follows the earlier events of its node.
BARRIER = b"__key_barrier"
# The seconds after which an `expired` event counts as lost. No message can show that a node will never publish it.
EXPIRY_PATIENCE = 20


class Event(NamedTuple):
    channel: bytes
    message: bytes

    @property
    def expired_key(self) -> bytes | None:
        return self.message if self.channel.startswith(b"__keyevent@") and self.channel.endswith(b":expired") else None

    @property
    def is_expiry(self) -> bool:
        return self.expired_key is not None or (self.channel.startswith(b"__keyspace@") and self.message == b"expired")


def as_reply(events: list[Event]) -> Reply:
    return Reply("*", [Reply("$", b" ".join(event)) for event in events])


class Subscriber:
    def __init__(self, connection: Connection, publishers: list[Connection], patience: float) -> None:
        """`publishers` has a connection to each node."""
        self.connection = connection
        self.publishers = publishers
        self.patience = patience

    async def read(self) -> Event:
        *_, channel, message = (await self.connection.read()).value
        return Event(channel.value, message.value)

    async def until_expired(self, keys: Words) -> list[Event]:
        events = []
        missing = set(keys)
        with suppress(TimeoutError):
            async with asyncio.timeout(self.patience):
                while missing:
                    events.append(await self.read())
                    missing.discard(events[-1].expired_key)
        if missing:
            # The case has failed, so its later steps need not wait.
            self.patience = 0
        return events

    async def until_barrier(self, publisher: Connection) -> list[Event]:
        await publisher.require((b"PUBLISH", BARRIER, b""))
        events = []
        while (event := await self.read()).channel != BARRIER:
            events.append(event)
        return events

    async def collect(self, node: int, expired: Words) -> tuple[Reply, Reply]:
        """Returns the events of a step's commands in their order, and its `expired` events as a sorted multiset."""
        events = await self.until_expired(expired)
        # The client's node publishes the events of commands, but any node could repeat an `expired` event.
        for publisher in self.publishers if expired else [self.publishers[node]]:
            events += await self.until_barrier(publisher)
        of_commands = [event for event in events if not event.is_expiry]
        return as_reply(of_commands), as_reply(sorted(event for event in events if event.is_expiry))
