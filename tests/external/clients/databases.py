"""Programs whose address ends in /1 beside others at /0, as redis://host/1 makes them: PROTOCOL PORT…"""

import sys
import threading

import redis
from checks import check, done, equal, refused

PROTOCOL = int(sys.argv[1])
PORTS = [int(port) for port in sys.argv[2:]]
PREFIX = f"db{PROTOCOL}:"


def client(database, at=0):
    address = f"redis://127.0.0.1:{PORTS[at]}/{database}"
    return redis.Redis.from_url(address, protocol=PROTOCOL, decode_responses=True)


def key(name):
    return PREFIX + name


zero, one, other = client(0), client(1), client(1, at=1)


@check
def databases_hold_keys_of_their_own():
    zero.set(key("a"), "zero")
    equal(one.get(key("a")), None)
    one.set(key("a"), "one")
    equal([other.get(key("a")), zero.get(key("a"))], ["one", "zero"])
    equal(sorted(one.scan_iter(PREFIX + "*")), [key("a")])
    equal(int(one.client_info()["db"]), 1)


@check
def databases_pass_a_session_through_a_pipeline():
    with one.pipeline(transaction=True) as pipe:
        pipe.hset(key("session"), mapping={"user": "ada", "visits": 1})
        pipe.hincrby(key("session"), "visits", 1)
        pipe.expire(key("session"), 600)
        equal(pipe.execute(), [2, 2, True])
    equal(other.hgetall(key("session")), {"user": "ada", "visits": "2"})
    equal(zero.exists(key("session")), 0)


@check
def databases_have_their_own_locks():
    with one.lock(key("lock"), timeout=30):
        equal(other.lock(key("lock"), timeout=30).acquire(blocking=False), False)
        free = zero.lock(key("lock"), timeout=30)
        equal(free.acquire(blocking=False), True)
        free.release()


@check
def databases_hand_jobs_to_their_own_workers():
    jobs = []
    worker = threading.Thread(target=lambda: jobs.append(other.blpop([key("jobs")], timeout=20)))
    worker.start()
    zero.rpush(key("jobs"), "for nobody")
    one.rpush(key("jobs"), "mail")
    worker.join()
    equal([tuple(job) for job in jobs], [(key("jobs"), "mail")])
    equal(zero.lrange(key("jobs"), 0, -1), ["for nobody"])


@check
def databases_exchange_keys():
    one.set(key("moved"), "1")
    equal(one.move(key("moved"), 2), True)
    equal(client(2).get(key("moved")), "1")
    equal(zero.copy(key("a"), key("copy"), destination_db=1), True)
    equal(other.get(key("copy")), "zero")


@check
def databases_are_counted_and_emptied_by_themselves():
    nine = client(9)
    nine.mset({key("x"): 1, key("y"): 2})
    equal(nine.dbsize(), 2)
    equal(zero.info("keyspace")["db9"]["keys"], 2)
    equal(nine.flushdb(), True)
    equal(nine.dbsize(), 0)
    equal(one.get(key("a")), "one")


@check
def databases_end_at_15():
    equal(client(15).ping(), True)
    refused(client(16).ping, "DB index is out of range")


done()
