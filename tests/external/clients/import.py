"""What `dynamo import` makes of a Redis: every key of two databases, of all types and in all ways in which Redis keeps
them, from the running server and from its file. Then the ring is backed up, restored, and read by a Redis:
DYNAMO RING_DIR PORT…"""

import random
import subprocess
import sys
import tempfile
import time

import redis
from checks import check, done, equal
from support.launcher import free_port

DYNAMO, RING_DIR = sys.argv[1:3]
PORTS = [int(port) for port in sys.argv[3:]]
# Other programs at the same ring leave these alone.
DATABASES = (6, 7)
KEYS = 2_000  # in each of them
BATCH = 500
PATIENCE = 30  # seconds

chance = random.Random(7)


def server(home, file="dump.rdb"):
    """A Redis of its own, with what the file holds."""
    port = free_port()
    options = ["--bind", "127.0.0.1", "--port", str(port), "--dir", home, "--save", ""]
    options += ["--dbfilename", file]
    log = open(f"{home}/log", "wb")
    return port, subprocess.Popen(["redis-server", *options], stdout=log, stderr=log)


def text(length):
    """Random bytes, or a text that Redis compresses."""
    return chance.randbytes(length) if chance.random() < 0.5 else (b"again " * length)[:length]


def some(small, large):
    """How many elements: seldom so many that Redis keeps them in another way."""
    return chance.randint(large, 2 * large) if chance.random() < 0.02 else chance.randint(1, small)


def string(pipe, key):
    number = chance.randint(-(2 ** chance.randint(1, 63)), 2 ** chance.randint(1, 62))
    pipe.set(key, chance.choice([number, text(chance.randint(0, 60)), text(some(100, 20_000))]))


def numbers(pipe, key):
    bits = chance.choice([8, 16, 32, 63])
    pipe.sadd(key, *(chance.randint(-(2**bits), 2**bits - 1) for _ in range(some(20, 600))))


def members(pipe, key):
    pipe.sadd(key, *(text(20) + b"%d" % at for at in range(some(20, 600))))


def sequence(pipe, key):
    pipe.rpush(key, *(chance.choice([at, text(30)]) for at in range(some(20, 2_000))))
    if chance.random() < 0.02:
        pipe.rpush(key, text(10_000))


def fields(pipe, key):
    pipe.hset(key, mapping={text(9) + b"%d" % at: text(20) for at in range(some(20, 600))})


def ranking(pipe, key):
    scores = [chance.randint(-9, 9), chance.random() * 1e9, float("inf"), -1e-300]
    pipe.zadd(key, {b"%d" % at + text(9): chance.choice(scores) for at in range(some(20, 200))})


def stream(pipe, key):
    for at in range(1, some(20, 300) + 1):
        pipe.xadd(key, {"at": at, text(5): text(9)} if at % 3 else {"at": at}, f"{at}-{at % 2}")
    pipe.xgroup_create(key, "readers", "0")
    pipe.xgroup_create(key, "late", "$")
    pipe.xreadgroup("readers", "ada", {key: ">"}, count=3)
    pipe.xack(key, "readers", "1-1")
    pipe.xdel(key, "2-0")


def elements(client, key):
    """All that a stream holds but times."""
    told = client.xinfo_stream(key, full=True)
    groups = []
    for group in told["groups"]:
        pending = client.xpending_range(key, group["name"], "-", "+", 99)
        for row in pending:
            del row["time_since_delivered"]
        groups.append((group["name"], group["last-delivered-id"], pending))
    return client.xrange(key), told["last-generated-id"], told["entries-added"], groups


# How each type is made, and read whole.
TYPES = {
    "string": (string, lambda pipe, key: pipe.get(key)),
    "numbers": (numbers, lambda pipe, key: pipe.smembers(key)),
    "members": (members, lambda pipe, key: pipe.smembers(key)),
    "sequence": (sequence, lambda pipe, key: pipe.lrange(key, 0, -1)),
    "fields": (fields, lambda pipe, key: pipe.hgetall(key)),
    "ranking": (ranking, lambda pipe, key: pipe.zrange(key, 0, -1, withscores=True)),
    "stream": (stream, lambda pipe, key: pipe.xlen(key)),
}
NAMES = [f"{chance.choice(list(TYPES))}:{at}:".encode() + bytes([at % 256]) for at in range(KEYS)]


def kind(key):
    return key.split(b":")[0].decode()


def fill(client):
    soon = int(time.time()) + 100_000
    for start in range(0, KEYS, BATCH):
        pipe = client.pipeline(transaction=False)
        for key in NAMES[start : start + BATCH]:
            TYPES[kind(key)][0](pipe, key)
            if chance.random() < 0.3:
                pipe.pexpireat(key, soon * 1_000 + chance.randint(0, 10**9))
        pipe.execute()


def compare(source, ring):
    """Every key of a database, its type, its content and when it expires."""
    equal(ring.dbsize(), source.dbsize())
    for start in range(0, KEYS, BATCH):
        keys = NAMES[start : start + BATCH]
        told = []
        for client in (source, ring):
            pipe = client.pipeline(transaction=False)
            for key in keys:
                pipe.type(key)
                pipe.execute_command("PEXPIRETIME", key)
                TYPES[kind(key)][1](pipe, key)
            told.append(pipe.execute())
        for at, (one, other) in enumerate(zip(*told)):
            assert one == other, f"{keys[at // 3]!r}: expected {one!r:.200}, got {other!r:.200}"
    for key in NAMES:
        if kind(key) == "stream" and source.exists(key):
            equal(elements(ring, key), elements(source, key))


def run(*arguments, code=0):
    """What `dynamo` prints."""
    command = [DYNAMO, *arguments, "--config", f"{RING_DIR}/cluster.toml"]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert ended.returncode == code, ended.stdout + ended.stderr
    return ended.stdout + ended.stderr


def answers(client, process, home):
    """Waits for a Redis."""
    until = time.monotonic() + PATIENCE
    while True:
        try:
            return client.ping()
        except redis.ConnectionError:
            assert process.poll() is None and time.monotonic() < until, open(f"{home}/log").read()
            time.sleep(0.05)


def clients(port):
    return [redis.Redis(port=port, db=database) for database in DATABASES]


with tempfile.TemporaryDirectory() as home:
    port, process = server(home)
    try:
        sources, rings = clients(port), clients(PORTS[1])
        answers(sources[0], process, home)
        for source in sources:
            fill(source)

        @check
        def import_from_a_running_server():
            told = run("import", f"127.0.0.1:{port}")
            assert f"{2 * KEYS} keys copied in " in told, told
            for source, ring in zip(sources, rings):
                compare(source, ring)

        @check
        def import_leaves_what_is_there():
            rings[0].set(NAMES[0], "mine")
            rings[0].delete(NAMES[1])
            told = run("import", f"127.0.0.1:{port}")
            assert f" {2 * KEYS - 1} skipped (already in the cluster), 0 failed" in told, told
            equal(rings[0].get(NAMES[0]), b"mine")

        @check
        def import_from_a_file_replaces():
            for source in sources:
                source.flushdb()
                fill(source)
            sources[0].save()
            told = run("import", f"{home}/dump.rdb", "--replace")
            assert f"{2 * KEYS} keys copied in " in told, told
            for source, ring in zip(sources, rings):
                compare(source, ring)

        @check
        def import_with_a_user_and_tls():
            made = [DYNAMO, "init", "--tls", "--config", f"{home}/made.toml"]
            subprocess.run(made, check=True, capture_output=True)
            authority, cert, key = (
                f"{home}/tls/{name}" for name in ["authority.pem", "node.pem", "node.key"]
            )
            secure = free_port()
            settings = ["tls-ca-cert-file", authority, "tls-cert-file", cert, "tls-key-file", key]
            sources[0].execute_command("CONFIG", "SET", *settings, "tls-port", secure)
            rights = "on >word ~* +info +select +scan +dump +pttl +pexpiretime"
            sources[0].execute_command("ACL", "SETUSER", "reader", *rights.split())
            rings[0].delete(NAMES[0])
            command = ["import", f"127.0.0.1:{secure}", "--tls", "--cacert", authority]
            command += ["--cert", cert, "--key", key, "--user", "reader", "--password"]
            assert "WRONGPASS" in run(*command, "wrong", code=1)
            assert "certificate" in run(*command, "word", "--sni", "other.example", code=1)
            told = run(*command, "word")
            assert f" {2 * KEYS - 1} skipped (already in the cluster), 0 failed" in told, told

        file = f"{home}/ring.rdb"

        @check
        def a_backup_is_restored():
            told = run("backup", file)
            assert f" keys in {file}, " in told, told
            assert f"{file} is intact: " in run("verify", file)
            assert "add --replace to overwrite" in run("restore", file, code=1)
            for ring in rings:
                ring.flushdb()
            assert ", 0 skipped (already in the cluster), 0 failed" in run("restore", file, "--replace")
            for source, ring in zip(sources, rings):
                compare(source, ring)

        @check
        def a_damaged_backup_is_refused():
            with open(file, "rb") as whole:
                bad = bytearray(whole.read())
            bad[len(bad) // 2] ^= 1
            with open(f"{home}/bad.rdb", "wb") as out:
                out.write(bad)
            for command in ["verify", "restore"]:
                told = run(command, f"{home}/bad.rdb", code=1)
                assert " is damaged (bytes " in told, told

        @check
        def a_redis_reads_the_backup():
            # Debian's reads no streams of Redis 7.2.
            streams = [key for key in NAMES if kind(key) == "stream"]
            for client in sources + rings:
                client.delete(*streams)
            run("backup", file)
            port, reader = server(home, "ring.rdb")
            try:
                copies = clients(port)
                answers(copies[0], reader, home)
                for source, copy in zip(sources, copies):
                    compare(source, copy)
            finally:
                reader.terminate()
                reader.wait()

        for ring in rings:
            ring.flushdb()
    finally:
        process.terminate()
        process.wait()

done()
