"""What applications build on Redis, while one node after another is killed and brought back: DYNAMO RING-DIR PORT…

A lock that two hold at a time would lose a count, a queue that forgets or doubles a job shows it, and money that is
transferred neither comes nor goes. Each worker stays with one node, and goes to the next one only when that node is gone.
"""

import subprocess
import sys
import threading

import redis
from checks import check, done, equal

DYNAMO, RING = sys.argv[1:3]
PORTS = [int(port) for port in sys.argv[3:]]
VICTIMS = ["5558", "5562", "5554"]
JOBS = 300
TRANSFERS = 150


def dynamo(*arguments):
    command = [DYNAMO, *arguments, "--config", f"{RING}/cluster.toml", "--data-dir", f"{RING}/data"]
    subprocess.run(command, check=True, capture_output=True, text=True)


class Worker(threading.Thread):
    """Does its work through one node, and tells what went wrong."""

    def __init__(self, number, work):
        super().__init__(daemon=True)
        self.number, self.work, self.failure = number, work, None
        self.port = number % len(PORTS)

    def node(self):
        # No retries of its own: who asks twice must know that twice is the same as once.
        return redis.Redis(port=PORTS[self.port], retry=None, socket_timeout=10, decode_responses=True)

    def run(self):
        try:
            self.work(self)
        except Exception as error:  # The check tells it.
            self.failure = error

    def surely(self, ask):
        """Asks until there is an answer. Only for what may be done twice."""
        for _ in range(1000):
            try:
                return ask(self.node())
            except redis.RedisError:
                self.port = (self.port + 1) % len(PORTS)
        raise AssertionError("no node answers")


def through_deaths(work, count=6):
    """Workers at work while nodes die and come back."""
    workers = [Worker(number, work) for number in range(count)]
    for worker in workers:
        worker.start()
    for victim in VICTIMS:
        dynamo("kill", victim)
        dynamo("start", victim)
    for worker in workers:
        worker.join(120)
        assert not worker.is_alive(), "a worker does not end"
        if worker.failure:
            raise worker.failure


@check
def a_job_is_taken_by_one_worker_and_none_is_lost():
    first = redis.Redis(port=PORTS[0], decode_responses=True)
    first.rpush("jobs", *range(JOBS))

    def work(worker):
        mine = f"jobs:taken:{worker.number}"
        while True:
            # Where the answer was lost the job lies in the worker's own list.
            job = worker.surely(lambda node: node.lindex(mine, 0) or node.lmove("jobs", mine, "LEFT", "RIGHT"))
            if job is None:
                return
            # Done and taken off the list in one step, so a repetition finds nothing to do.
            finish = "if redis.call('LREM', KEYS[1], 1, ARGV[1]) == 1 then redis.call('HINCRBY', KEYS[2], ARGV[1], 1) end"
            worker.surely(lambda node: node.eval(finish, 2, mine, "jobs:done", job))

    through_deaths(work)
    equal(first.llen("jobs"), 0)
    equal(first.hgetall("jobs:done"), {str(job): "1" for job in range(JOBS)})


@check
def a_lock_is_held_by_one_at_a_time():
    first = redis.Redis(port=PORTS[0], decode_responses=True)
    first.set("guarded", 0)
    entered = []

    def work(worker):
        for turn in range(20):
            name = f"{worker.number}-{turn}"
            # The lock of redis-py: SET NX with a name of its own, and a script that releases only that.
            while not worker.surely(lambda node: node.set("lock", name, nx=True, px=60_000) or node.get("lock") == name):
                pass
            count = int(worker.surely(lambda node: node.get("guarded")))
            worker.surely(lambda node: node.set("guarded", count + 1))
            entered.append(name)
            release = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0"
            worker.surely(lambda node: node.eval(release, 1, "lock", name))

    through_deaths(work)
    equal(int(first.get("guarded")), len(entered))


@check
def transfers_neither_make_nor_lose_money():
    first = redis.Redis(port=PORTS[0], decode_responses=True)
    accounts = [f"account:{number}" for number in range(10)]
    first.mset(dict.fromkeys(accounts, 100))
    sums = []

    def work(worker):
        for turn in range(TRANSFERS):
            if worker.number == 0:
                read = "local all = 0 for _, key in ipairs(KEYS) do all = all + redis.call('GET', key) end return all"
                sums.append(worker.surely(lambda node: node.eval(read, len(accounts), *accounts)))
                continue
            source, target = accounts[(worker.number + turn) % 10], accounts[(worker.number * 3 + turn * 7 + 1) % 10]

            def transfer(node):
                with node.pipeline(transaction=True) as pipeline:
                    pipeline.decrby(source, 5).incrby(target, 5).execute()

            worker.surely(transfer)

    through_deaths(work)
    equal(set(sums), {1000})
    equal(sum(int(balance) for balance in first.mget(accounts)), 1000)


done()
