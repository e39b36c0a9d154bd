"""Clients of a ring, on a machine of their own: load.py AUTHORITY PASSWORD HOST…

At each host one client writes and reads without a pause and without retries. It reads what all of them have written. A
value that is older than one that was acknowledged before is an error. Each line of standard input is an instruction,
and gets one line as its answer, `ok` or an error:

  more                   every client has done some more operations
  lose HOST              the host may fail from now on; its client ends with its first error
  add HOST               there is a host of this name or address (again)
  check                  every host has every write that was acknowledged
  reader USER PASSWORD   at every host this user may read what the clients write, and nothing else
"""

import itertools
import random
import ssl
import sys
import threading
import time

import redis

AUTHORITY, PASSWORD = sys.argv[1:3]
KEYS = 100  # of each client
MORE = 200  # operations of each client
PATIENCE = 60  # seconds


def connect(host, **user):
    return redis.Redis(
        host=host,
        port=11108,
        retry=None,
        socket_timeout=10,
        ssl=True,
        ssl_ca_certs=AUTHORITY,
        # As Python does by itself since 3.13.
        ssl_include_verify_flags=[ssl.VerifyFlags.VERIFY_X509_STRICT],
        **user,
    )


class Client:
    """Writes and reads through one host, until something fails."""

    numbers = itertools.count(1)
    changed = threading.Condition()
    written = {}  # the latest number that was acknowledged, by key

    def __init__(self, host):
        self.host, self.done, self.error, self.may_fail = host, 0, None, False
        self.connection = connect(host, password=PASSWORD)
        # Nobody else writes them, so the numbers of a key only grow.
        first = next(self.numbers)
        self.keys = [f"app:{first}:{turn}" for turn in range(KEYS)]
        self.thread = threading.Thread(target=self.work, daemon=True)
        self.thread.start()

    def work(self):
        try:
            for key in itertools.cycle(self.keys):
                number = next(self.numbers)
                self.connection.set(key, number)
                with self.changed:
                    self.written[key] = number
                    key, least = random.choice(list(self.written.items()))
                self.read(key, least)
                with self.changed:
                    self.done += 2
                    self.changed.notify_all()
        except (redis.RedisError, LookupError) as error:
            with self.changed:
                self.error = error
                self.changed.notify_all()

    def read(self, key, least):
        number = int(self.connection.get(key) or 0)
        if number < least:
            raise LookupError(f"{key} is {number}, and {least} was acknowledged")


def allowed(command, *words):
    """Whether the user of this connection may do that."""
    try:
        command(*words)
    except redis.exceptions.NoPermissionError:
        return False
    return True


def rights(host, user, password):
    """What this user may do at a host. A node reads its file of users within a second."""
    connection = connect(host, username=user, password=password)
    for _ in range(PATIENCE * 10):
        try:
            allowed(connection.ping)
            break
        except redis.AuthenticationError:
            time.sleep(0.1)
    key = next(iter(Client.written))
    return (
        allowed(connection.get, key),
        allowed(connection.get, "other"),
        allowed(connection.set, key, 0),
        allowed(connection.config_get, "*"),
    )


def instructed(clients, word, name=None, password=None):
    """Follows one instruction, and says what came of it."""
    if word == "add":
        clients[name] = Client(name)
    elif word == "lose":
        clients[name].may_fail = True
    elif word == "more":
        working = [client for client in clients.values() if not client.may_fail]
        with Client.changed:
            goals = [(client, client.done + MORE) for client in working]
            Client.changed.wait_for(
                lambda: all(client.done >= goal or client.error for client, goal in goals), PATIENCE
            )
        late = [client.host for client, goal in goals if client.done < goal and not client.error]
        if late:
            return f"no {MORE} operations in {PATIENCE} s at {late}"
    elif word == "check":
        with Client.changed:
            written = dict(Client.written)
        for client in clients.values():
            if client.may_fail:
                continue
            numbers = client.connection.mget(list(written))
            for (key, least), number in zip(written.items(), numbers, strict=True):
                if int(number or 0) < least:
                    return f"{client.host} has {number} for {key}, and {least} was acknowledged"
    elif word == "reader":
        for client in clients.values():
            may = rights(client.host, name, password)
            if may != (True, False, False, False):
                return f"{client.host}: whether {name} may get, get others, set, configure: {may}"
    failed = [client for client in clients.values() if client.error and not client.may_fail]
    return "; ".join(f"{client.host}: {client.error}" for client in failed) or "ok"


def main():
    clients = {host: Client(host) for host in sys.argv[3:]}
    for line in sys.stdin:
        print(instructed(clients, *line.split()), flush=True)


main()
