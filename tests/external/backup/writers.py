"""Clients that write while a ring is backed up, and that know afterwards what a backup may hold.

Keys have numbers. Client c of n writes the keys whose number leaves c when divided by n, so the values of a key follow one
another. A value is made of its key's number and of its version, and can be checked by itself. Version 0 was written before
the clients began.
"""

import array
import random
import selectors
import time

from support.resp import Connection, as_bytes

VALUE_BYTES = 100
FILLER = random.Random(1).randbytes(4096).hex().encode()


def name(number):
    return b"key:%d" % number


def value(number, version):
    head = b"%d.%d." % (number, version)
    at = (number * 31 + version * 7919) & 4095
    return head + FILLER[at : at + VALUE_BYTES - len(head)]


class Writer:
    """One connection with one write on its way. It overwrites a key and creates one in turn."""

    def __init__(self, port, place, clients, keys):
        self.connection = Connection(port, as_bytes)
        self.place, self.clients, self.keys = place, clients, keys
        self.dice = random.Random(place)
        # Of each write: the key, when it was sent, when it was acknowledged. Its version is its place here, from 1 on.
        self.numbers, self.sent, self.acked = array.array("q"), array.array("d"), array.array("d")

    def begin(self):
        turn = len(self.numbers)
        if turn % 2:
            number = (self.keys // self.clients + 1 + turn // 2) * self.clients + self.place
        else:
            number = self.dice.randrange(self.keys // self.clients) * self.clients + self.place
        self.numbers.append(number)
        self.sent.append(time.monotonic())
        self.send()

    def send(self):
        number = self.numbers[-1]
        self.connection.send([["SET", name(number), value(number, len(self.numbers))]])

    def hear(self):
        """An answer has come. Whether the write is acknowledged; else it was sent once more."""
        reply = self.connection.read()
        if reply == b"OK":
            self.acked.append(time.monotonic())
            return True
        if not str(reply).startswith(("UNKNOWN", "NOQUORUM", "BUSY")):
            raise ConnectionError(f"a write was answered {reply!r}")
        self.send()
        return False

    def follow(self):
        """Finds the next write of the same key for each write, and the first one of each key."""
        self.next, self.first = array.array("q", bytes(8 * len(self.numbers))), {}
        for turn in range(len(self.numbers) - 1, -1, -1):
            number = self.numbers[turn]
            self.next[turn] = self.first.get(number, -1)
            self.first[number] = turn

    def may_hold(self, number, found, begun, ended):
        """Whether a key had this value, or none, at some time between `begun` and `ended`."""
        if found is None:
            first = self.first.get(number)
            return number >= self.keys and (first is None or self.acked[first] >= begun)
        version = int(found.split(b".", 2)[1])
        if version > len(self.numbers) or found != value(number, version):
            return False
        if version == 0:
            follower = self.first.get(number, -1)
            return number < self.keys and (follower < 0 or self.acked[follower] >= begun)
        turn = version - 1
        follower = self.next[turn]
        replaced = follower >= 0 and self.acked[follower] < begun
        return self.numbers[turn] == number and self.sent[turn] <= ended and not replaced


class Writers:
    """All of them on one thread, each with the next write as soon as the last one is acknowledged."""

    def __init__(self, ports, clients, keys):
        self.all = [Writer(ports[at % len(ports)], at, clients, keys) for at in range(clients)]
        self.stopped = False

    def run(self):
        waiting = selectors.DefaultSelector()
        for writer in self.all:
            waiting.register(writer.connection.socket, selectors.EVENT_READ, writer)
            writer.begin()
        left = len(self.all)
        while left:
            for ready, _ in waiting.select():
                if not ready.data.hear():
                    continue
                if self.stopped:
                    waiting.unregister(ready.fileobj)
                    left -= 1
                else:
                    ready.data.begin()

    def written(self):
        return sum(len(writer.acked) for writer in self.all)

    def follow(self):
        for writer in self.all:
            writer.follow()

    def may_hold(self, number, found, begun, ended):
        return self.all[number % len(self.all)].may_hold(number, found, begun, ended)

    def last_number(self):
        return max(max(writer.numbers) for writer in self.all)
