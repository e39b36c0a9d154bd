"""A binary-safe client for RESP2 and RESP3 that keeps the type of each reply."""

import asyncio
from collections.abc import Iterable
from typing import Any, NamedTuple, Self

from nodes import HOST

Words = tuple[bytes, ...]


class Reply(NamedTuple):
    # The type's character in RESP.
    kind: str
    # Bytes, a list of replies, or None for the nulls of RESP2. A map is a flat list.
    value: Any

    @property
    def is_aggregate(self) -> bool:
        return isinstance(self.value, list)


def words(text: str) -> Words:
    return tuple(text.encode().split())


class Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    @classmethod
    async def open(cls, port: int) -> Self:
        return cls(*await asyncio.open_connection(HOST, port, limit=1 << 23))

    def send(self, commands: Iterable[Words]) -> None:
        parts = []
        for command in commands:
            parts.append(b"*%d\r\n" % len(command))
            parts += [b"$%d\r\n%b\r\n" % (len(word), word) for word in command]
        self.writer.write(b"".join(parts))

    async def read(self) -> Reply:
        line = await self.reader.readuntil(b"\r\n")
        kind, text = chr(line[0]), line[1:-2]
        if kind in "$*" and text == b"-1":
            return Reply(kind, None)
        if kind in "$=!":
            return Reply(kind, (await self.reader.readexactly(int(text) + 2))[:-2])
        if kind in "*~>%":
            return Reply(kind, [await self.read() for _ in range(int(text) * (2 if kind == "%" else 1))])
        return Reply(kind, text)

    async def call(self, command: Words) -> Reply:
        self.send([command])
        return await self.read()

    async def require(self, command: Words) -> Reply:
        """Calls a command that must succeed."""
        reply = await self.call(command)
        if reply.kind == "-":
            raise RuntimeError(f"{command} failed: {reply.value}")
        return reply
