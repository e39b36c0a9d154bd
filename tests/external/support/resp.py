"""A minimal client for RESP2 and RESP3, blocking and for asyncio. It never repeats a command."""

import asyncio
import socket
from collections.abc import Callable, Generator, Iterable, Sequence
from ssl import SSLContext
from typing import Any, NamedTuple, Self

HOST = "127.0.0.1"
LINE_BYTES_MAX = 1 << 23

# A string is sent as an inline command, which the server splits.
Command = str | Sequence[object]


class ErrorReply(RuntimeError):
    pass


class Reply(NamedTuple):
    # The type's character in RESP.
    kind: str
    # Bytes, a list of replies, or None for the nulls of RESP2. A map is a flat list.
    value: Any

    @property
    def is_aggregate(self) -> bool:
        return isinstance(self.value, list)


# A connection converts each reply with one of the next three functions.
Decoder = Callable[[Reply], Any]


def as_reply(reply: Reply) -> Reply:
    return reply


def as_bytes(reply: Reply) -> Any:
    if reply.is_aggregate:
        return [as_bytes(element) for element in reply.value]
    if reply.kind == "-":
        return ErrorReply(reply.value.decode(errors="replace"))
    return int(reply.value) if reply.kind == ":" else reply.value


def as_text(reply: Reply) -> Any:
    if reply.is_aggregate:
        return [as_text(element) for element in reply.value]
    value = as_bytes(reply)
    return value.decode(errors="replace") if isinstance(value, bytes) else value


def encode(command: Command) -> bytes:
    if isinstance(command, str):
        return f"{command}\r\n".encode()
    words = [word if isinstance(word, bytes) else str(word).encode() for word in command]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)


def parse() -> Generator[int | None, bytes, Reply]:
    """Parses one reply without I/O. Yields the number of bytes that it needs, or None for a line."""
    line = yield None
    if not line.endswith(b"\r\n"):
        raise ConnectionError("the server has closed the connection")
    kind = chr(line[0])
    text = line[1:-2]
    if kind in "$*" and text == b"-1":
        return Reply(kind, None)
    if kind in "$=!":
        data = yield int(text) + 2
        if len(data) < int(text) + 2:
            raise ConnectionError("the server has closed the connection within a reply")
        return Reply(kind, data[:-2])
    if kind in "*~>%":
        elements = []
        for _ in range(int(text) * (2 if kind == "%" else 1)):
            elements.append((yield from parse()))
        return Reply(kind, elements)
    return Reply(kind, text)


def checked(replies: list[Any]) -> list[Any]:
    """Raises the first error among the replies."""
    for reply in replies:
        if isinstance(reply, ErrorReply):
            raise reply
    return replies


class Connection:
    """`call` raises an error reply. `read` and `pipeline` return it."""

    def __init__(self, port: int, decode: Decoder = as_text, timeout: float | None = None) -> None:
        self.socket = socket.create_connection((HOST, port), timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.reader = self.socket.makefile("rb", 1 << 16)
        self.decode = decode

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self.reader.close()
        self.socket.close()

    def send(self, commands: Iterable[Command]) -> None:
        self.socket.sendall(b"".join(map(encode, commands)))

    def read(self) -> Any:
        parser = parse()
        size = next(parser)
        try:
            while True:
                size = parser.send(self.reader.read(size) if size else self.reader.readline())
        except StopIteration as end:
            return self.decode(end.value)

    def pipeline(self, commands: Sequence[Command]) -> list[Any]:
        self.send(commands)
        return [self.read() for _ in commands]

    def call(self, command: Command) -> Any:
        return checked(self.pipeline([command]))[0]


class AsyncConnection:
    """The same methods as `Connection`."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, decode: Decoder) -> None:
        self.reader = reader
        self.writer = writer
        self.decode = decode

    @classmethod
    async def open(cls, port: int, decode: Decoder = as_text, tls: SSLContext | None = None) -> Self:
        return cls(*await asyncio.open_connection(HOST, port, limit=LINE_BYTES_MAX, ssl=tls), decode)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self.writer.close()

    def send(self, commands: Iterable[Command]) -> None:
        self.writer.write(b"".join(map(encode, commands)))

    async def read(self) -> Any:
        parser = parse()
        size = next(parser)
        while True:
            try:
                data = await (self.reader.readexactly(size) if size else self.reader.readline())
            except asyncio.IncompleteReadError as error:
                data = error.partial
            try:
                size = parser.send(data)
            except StopIteration as end:
                return self.decode(end.value)

    async def pipeline(self, commands: Sequence[Command]) -> list[Any]:
        self.send(commands)
        return [await self.read() for _ in commands]

    async def call(self, command: Command) -> Any:
        return checked(await self.pipeline([command]))[0]
