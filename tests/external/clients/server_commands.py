"""What operators and tools do with a server, through redis-py: PORT…"""

import sys
import threading
import time

import redis
from checks import check, done, equal, refused

PORTS = [int(port) for port in sys.argv[1:]]
PATIENCE = 120  # Seconds; a key that has expired is deleted some 10 s later.


def client(at=0, **options):
    return redis.Redis(port=PORTS[at], decode_responses=True, **options)


r = client()


def until(condition):
    """Looks again until it is true."""
    end = time.monotonic() + PATIENCE
    while not (seen := condition()):
        assert time.monotonic() < end, "it did not come true in time"
    return seen


@check
def monitor_shows_the_commands_of_others():
    with client().monitor() as monitor:
        r.set("watched", "a b")
        shown = monitor.next_command()
        while "watched" not in shown["command"]:
            shown = monitor.next_command()
    equal(shown["command"], "SET watched a b")
    equal(shown["client_type"], "tcp")


@check
def slowlog_names_slow_commands():
    before = r.config_get("slowlog-log-slower-than")
    r.config_set("slowlog-log-slower-than", 0)
    r.slowlog_reset()
    r.set("slow", "1")
    entry = next(entry for entry in r.slowlog_get(128) if entry["command"] == b"SET slow 1")
    assert entry["duration"] > 0
    r.config_set("slowlog-log-slower-than", before["slowlog-log-slower-than"])
    r.slowlog_reset()
    assert r.info("commandstats")["cmdstat_set"]["calls"] > 0


@check
def client_kill_ends_a_connection():
    other = client(single_connection_client=True)
    killed = other.client_id()
    equal(r.client_kill_filter(_id=killed), 1)
    # The library connects again by itself.
    assert other.client_id() != killed
    refused(lambda: r.client_kill("127.0.0.1:1"), "No such client")


@check
def client_pause_holds_writes_back():
    r.set("paused", "before")
    r.client_pause(100_000, all=False)
    writer = threading.Thread(target=lambda: client().set("paused", "after"))
    writer.start()
    until(lambda: r.info("clients")["blocked_clients"] == 1)
    equal(r.get("paused"), "before")
    r.client_unpause()
    writer.join()
    equal(r.get("paused"), "after")


@check
def client_unblock_ends_a_wait():
    waiting = client(single_connection_client=True)
    number = waiting.client_id()
    seen = []
    waiter = threading.Thread(target=lambda: seen.append(waiting.blpop(["nothing"], 0)))
    waiter.start()
    until(lambda: r.client_unblock(number))
    waiter.join()
    equal(seen, [None])


@check
def notifications_come_from_every_node_once():
    for at in range(len(PORTS)):
        client(at).config_set("notify-keyspace-events", "AE")
    heard = client().pubsub()
    heard.psubscribe("__keyevent@0__:*")
    until(lambda: (heard.get_message(timeout=1) or {}).get("type") == "psubscribe")

    def events(count):
        messages = [until(lambda: heard.get_message(timeout=1)) for _ in range(count)]
        return [(message["channel"].split(":")[1], message["data"]) for message in messages]

    for at in range(len(PORTS)):
        client(at).rpush(f"told{at}", "x")
        equal(events(1), [("rpush", f"told{at}")])
        client(at).lpop(f"told{at}")
        equal(events(2), [("lpop", f"told{at}"), ("del", f"told{at}")])
    keys = [f"ends{number}" for number in range(10)]
    for key in keys:
        r.set(key, "x", px=1000)
    got = events(3 * len(keys))
    equal(sorted(key for event, key in got if event == "expired"), sorted(keys))
    for at in range(len(PORTS)):
        client(at).config_set("notify-keyspace-events", "")


done()
