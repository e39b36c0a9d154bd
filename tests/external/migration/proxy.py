"""A proxy between importers and nodes, which delays transactions and falsifies their replies."""

import asyncio
import contextlib

from support.launcher import PATIENCE
from support.resp import HOST, encode

EXEC = encode(["EXEC"])


class HeldExec:
    """An EXEC that has not reached its node."""

    def __init__(self, client, reader, writer):
        self.client, self.reader, self.writer = client, reader, writer

    async def deliver(self):
        """Returns whether the transaction has committed. The importer gets no reply."""
        self.writer.write(EXEC)
        line = await self.reader.readline()
        self.writer.close()
        assert line.startswith(b"*"), line
        return line != b"*-1\r\n"

    def reply_unknown(self):
        self.client.write(b"-UNKNOWN op - the outcome is unknown\r\n")


class Proxy:
    def __init__(self):
        self.servers = []
        self.tasks = []
        self.word = None
        self.held = asyncio.Queue()

    def hold(self, word):
        """Holds the next transaction that contains the word. Awaiting the result gives its HeldExec."""
        self.word = word
        return asyncio.wait_for(self.held.get(), PATIENCE)

    async def listen(self, port, node):
        def accept(reader, writer):
            self.tasks.append(asyncio.create_task(self.serve(reader, writer, node)))

        self.servers.append(await asyncio.start_server(accept, HOST, port))

    async def serve(self, requests, client, node):
        replies, server = await asyncio.open_connection(HOST, node)

        async def forward_replies():
            with contextlib.suppress(OSError):
                while data := await replies.read(1 << 16):
                    client.write(data)

        forwarding = asyncio.create_task(forward_replies())
        transaction = bytearray()
        with contextlib.suppress(OSError):
            while data := await requests.read(1 << 16):
                transaction += data
                # An importer sends EXEC by itself.
                if data == EXEC:
                    if self.word and self.word in transaction:
                        self.word = None
                        forwarding.cancel()
                        await asyncio.wait([forwarding])
                        self.held.put_nowait(HeldExec(client, replies, server))
                        return
                    transaction.clear()
                server.write(data)
        server.close()
        client.close()

    async def close(self):
        for server in self.servers:
            server.close()
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
