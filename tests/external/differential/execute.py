"""Runs a case on one server or cluster, and records the replies, the keyspace events and the final contents."""

import asyncio
import time
from collections import defaultdict
from contextlib import nullcontext

from cases import CLIENTS, DATABASES, PAYLOAD, Case, Command, Script, Step, words_of
from client import Connection, Words, words
from events import EXPIRY_PATIENCE, Subscriber
from metrics import RouteMeter
from normalize import normalize
from support.resp import Reply, as_reply

# The commands and their replies, by their place in the case.
Transcript = dict[str, tuple[Words, Reply]]

# The seconds after which a case fails.
PATIENCE = 120
SET_EVENTS = words("CONFIG SET notify-keyspace-events")
# Gives all keys one expiry, and returns it. The delay lets the transaction end first. A missing key is created.
EXPIRE = b"""
for _, key in ipairs(KEYS) do
    redis.call('SET', key, 1, 'NX')
    redis.call('PEXPIRE', key, 30)
end
return redis.call('PEXPIRETIME', KEYS[#KEYS])
"""
READS = {
    b"string": ["GET key"],
    b"hash": ["HGETALL key"],
    b"list": ["LRANGE key 0 -1"],
    b"set": ["SMEMBERS key"],
    b"zset": ["ZRANGE key 0 -1 WITHSCORES"],
    b"stream": ["XRANGE key - +", "XINFO GROUPS key", "XPENDING key g1"],
}


async def expire_soon(keys: Words, client: Connection) -> float:
    """Returns the Unix time from which the keys are gone. Redis keeps them during the millisecond of their expiry."""
    if not keys:
        return 0
    return (int((await client.require((b"EVAL", EXPIRE, b"%d" % len(keys), *keys))).value) + 1) / 1000


class Execution:
    def __init__(self, case: Case, ports: list[int], meter: RouteMeter | None, expiry_patience: float) -> None:
        self.case, self.ports = case, ports
        self.meter = meter
        self.expiry_patience = expiry_patience
        self.transcript: Transcript = {}
        self.connections: list[Connection] = []
        self.queued: dict[int, list[Command]] = defaultdict(list)
        self.payload = b"none"

    async def connect(self, node: int, protocol: int = 2) -> Connection:
        connection = await Connection.open(self.ports[node % len(self.ports)], as_reply)
        self.connections.append(connection)
        await connection.require(words(f"HELLO {protocol}"))
        return connection

    def record(self, place: str, command: Command, reply: Reply) -> None:
        if isinstance(command, Script):
            self.record_nested(place, command.words(), [call for _, call in command.calls], reply)
        else:
            self.transcript[place] = command, normalize(command, reply)

    def record_nested(self, place: str, outer: Words, inner: list[Command], reply: Reply) -> None:
        if not reply.is_aggregate or len(reply.value) != len(inner):
            self.transcript[place] = outer, reply
            return
        self.transcript[place] = outer, Reply(reply.kind, len(inner))
        for number, (command, item) in enumerate(zip(inner, reply.value), 1):
            self.record(f"{place}.{number}", command, item)

    async def step(self, place: str, step: Step, client: Connection) -> None:
        if step.is_pipelined:
            client.send(map(words_of, step.commands))
        for number, command in enumerate(step.commands, 1):
            sent = words_of(command)
            if not step.is_pipelined:
                client.send([tuple(self.payload if word == PAYLOAD else word for word in sent)])
            reply = await client.read()
            if sent[0] == b"EXEC":
                self.record_nested(f"{place}, reply {number}", sent, self.queued.pop(step.client, []), reply)
            else:
                self.record(f"{place}, reply {number}", command, reply)
            if reply == Reply("+", b"QUEUED"):
                self.queued[step.client].append(command)
            elif sent[0] == b"DISCARD":
                self.queued[step.client].clear()
            elif sent[0] == b"DUMP" and reply.kind == "$" and reply.value:
                self.payload = reply.value

    async def events(self, place: str, step: Step, subscriber: Subscriber) -> None:
        of_commands, expired = await subscriber.collect(step.client, step.expired)
        self.transcript[f"{place}, events"] = words("PSUBSCRIBE __key*"), of_commands
        self.transcript[f"{place}, expired events"] = words("PSUBSCRIBE __key*"), expired

    async def scan(self, connection: Connection) -> None:
        cursor, keys = None, set()
        while cursor != b"0":
            (_, cursor), (_, found) = (await connection.require((b"SCAN", cursor or b"0", b"COUNT", b"1000"))).value
            keys.update(found)
        self.record("final keys of database 0, by a complete SCAN", words("KEYS *"), Reply("*", list(keys)))

    async def contents(self, connection: Connection, database: int) -> None:
        async def read(template: str, key: bytes = b"", *more: bytes) -> Reply:
            command = (*(key if word == b"key" else word for word in words(template)), *more)
            reply = await connection.call(command)
            self.record(f"final contents of database {database}, {template} {key!r}", command, reply)
            return reply

        await connection.require(words(f"SELECT {database}"))
        for _, key in sorted((await read("KEYS *")).value):
            kind = (await read("TYPE key", key)).value
            await read("PEXPIRETIME key", key)
            is_hll = kind == b"string" and (await connection.call((b"GETRANGE", key, b"0", b"3"))).value == b"HYLL"
            for template in ["PFCOUNT key"] if is_hll else READS.get(kind, []):
                reply = await read(template, key)
                if kind == b"hash" and self.case.needs_redis8 and reply.is_aggregate:
                    fields = sorted(field.value for field in reply.value[::2])
                    await read(f"HPEXPIRETIME key FIELDS {len(fields)}", key, *fields)

    async def play(self) -> None:
        admin, subscriber = await self.connect(0), await self.connect(1)
        await admin.require(words("FLUSHALL"))
        if self.case.events:
            await admin.require((*SET_EVENTS, self.case.events.encode()))
        if any(words_of(command)[0] == b"EVALSHA" for step in self.case.steps for command in step.commands):
            await admin.require(words("SCRIPT FLUSH"))
        await subscriber.require(words("SUBSCRIBE news"))
        await subscriber.require(words("PSUBSCRIBE __key*"))
        clients = [await self.connect(node, self.case.protocol) for node in range(CLIENTS)]
        listener = Subscriber(subscriber, [await self.connect(node) for node in range(CLIENTS)], self.expiry_patience)
        for number, step in enumerate(self.case.steps, 1):
            expiry = await expire_soon(step.expired, clients[step.client])
            async with self.meter.measure(step) if self.meter else nullcontext():
                # The servers share this clock. The commands should reach the keys before a sweep does.
                while (remaining := expiry - time.time()) > 0:
                    await asyncio.sleep(remaining)
                await self.step(f"step {number}", step, clients[step.client])
            if self.case.events:
                await self.events(f"step {number}", step, listener)
        # A closed connection could still count as a subscriber in the next case.
        subscriber.send([words("RESET")])
        while await subscriber.read() != Reply("+", b"RESET"):
            pass
        if self.case.events:
            await admin.require((*SET_EVENTS, b""))
        await self.scan(admin)
        for database in DATABASES:
            await self.contents(admin, database)


async def execute(
    case: Case, ports: list[int], meter: RouteMeter | None = None, expiry_patience: float = EXPIRY_PATIENCE
) -> Transcript:
    execution = Execution(case, ports, meter, expiry_patience)
    try:
        await asyncio.wait_for(execution.play(), PATIENCE)
    except (OSError, EOFError, RuntimeError) as error:
        last = next(reversed(execution.transcript), "the start")
        raise RuntimeError(f"the server at ports {ports} failed after {last}: {error!r}") from error
    finally:
        for connection in execution.connections:
            connection.close()
    return execution.transcript
