"""Commands as bytes, and a connection that keeps the type of each reply."""

from support.resp import AsyncConnection, Reply

Words = tuple[bytes, ...]


def words(text: str) -> Words:
    return tuple(text.encode().split())


class Connection(AsyncConnection):
    """Must be opened with the decoder `as_reply`."""

    async def require(self, command: Words) -> Reply:
        """Calls a command that must succeed."""
        reply = await self.call(command)
        if reply.kind == "-":
            raise RuntimeError(f"{command} failed: {reply.value}")
        return reply
