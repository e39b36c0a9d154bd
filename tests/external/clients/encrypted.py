"""Clients of an encrypted ring: encrypted.py DYNAMO RING_FOLDER AUTHORITY PORT..."""

import json
import ssl
import subprocess
import sys
import urllib.request

import redis

dynamo, ring, authority, *ports = sys.argv[1:]


def check(name, holds):
    print(f"{'ok' if holds else 'not ok'} - {name}")


def command(*arguments):
    place = ["--config", f"{ring}/cluster.toml", "--data-dir", f"{ring}/data"]
    return subprocess.run([dynamo, *arguments, *place], capture_output=True, text=True)


clients = [redis.Redis(port=int(port), ssl=True, ssl_ca_certs=authority) for port in ports]
clients[0].set("greeting", "hello")
check("redis-py reads at every node what it wrote at one", all(it.get("greeting") == b"hello" for it in clients))
large = b"v" * 900_000
clients[1].set("large", large)
check("a large value comes back whole", clients[2].get("large") == large)
pipeline = clients[3].pipeline(transaction=False)
for n in range(5_000):
    pipeline.incr("count")
check("a pipeline is answered in order", pipeline.execute() == list(range(1, 5_001)))
try:
    redis.Redis(port=int(ports[0]), socket_timeout=5).ping()
    check("who does not encrypt is not served", False)
except redis.RedisError:
    check("who does not encrypt is not served", True)

status = json.loads(command("status", "--json").stdout)
nodes = status["nodes"] if isinstance(status, dict) else status
check("dynamo status reaches all nodes", len(nodes) == len(ports) and "serving" in json.dumps(nodes))
check("dynamo get reads", command("get", "greeting").stdout.strip() == "hello")
http = next(line.split('"')[1] for line in open(f"{ring}/cluster.toml") if line.startswith("http"))
context = ssl.create_default_context(cafile=authority)
with urllib.request.urlopen(f"https://{http}/ready", context=context, timeout=5) as answer:
    check("the page is encrypted, too", answer.status == 200)
