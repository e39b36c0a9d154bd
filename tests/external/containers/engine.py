"""A minimal container engine: a bridge, names, published ports, and containers with network and PID namespaces."""

import contextlib
import itertools
import os
import select
import signal
import socket
import subprocess
import threading
import time
from pathlib import Path

import redis

DYNAMO = os.environ["DYNAMO"]
# The seconds after which a wait fails.
PATIENCE = 90


def sh(script):
    command = ["sh", "-ec", script]
    return subprocess.check_output(command, text=True, timeout=2 * PATIENCE).strip()


def until(holds):
    """Returns the first true result. A network error counts as false."""
    end = time.monotonic() + PATIENCE
    while time.monotonic() < end:
        with contextlib.suppress(OSError, redis.RedisError, redis.exceptions.RedisClusterException):
            if result := holds():
                return result
        time.sleep(0.1)
    result = holds()
    assert result, "the condition never held"
    return result


class Network:
    def __init__(self, is_ipv6=False):
        self.prefix = "fd00::" if is_ipv6 else "10.20.0."
        self.mask = "/64 nodad" if is_ipv6 else "/24"
        self.numbers = itertools.count(2)
        self.names = {}
        sh(f"""mount -t tmpfs tmpfs /run
            touch hosts
            echo 'hosts: files' >nsswitch.conf
            mount --bind nsswitch.conf /etc/nsswitch.conf
            ip link add switch address 02:00:00:00:00:01 type bridge
            ip address add {self.prefix}1{self.mask} dev switch
            ip link set switch up""")

    def attach(self, name):
        """Returns a new namespace, whose new address the name gets. Only containers resolve names."""
        number = next(self.numbers)
        space = f"net{number}"
        self.names[name] = f"{self.prefix}{number}"
        sh(f"""ip netns add {space}
            ip link add {space} type veth peer name eth0 netns {space}
            ip link set {space} master switch up
            ip -n {space} link set lo up
            ip -n {space} link set eth0 up
            ip -n {space} address add {self.names[name]}{self.mask} dev eth0
            ip netns exec {space} sh -c 'echo 1 >/proc/sys/net/ipv6/bindv6only'""")
        Path("hosts").write_text("".join(f"{address} {name}\n" for name, address in self.names.items()))
        return space


class Container:
    """Runs `dynamo ARGUMENTS`, or another program, as process 1."""

    def __init__(self, network, name, arguments, setup=":", program='"$DYNAMO"'):
        self.space = network.attach(name)
        self.address = network.names[name]
        self.log = Path(f"{name}-{self.space}.log")
        script = f"mount --bind hosts /etc/hosts; {setup}; exec {program} {arguments}"
        command = ["ip", "netns", "exec", self.space, "unshare", "--pid", "--kill-child", "--mount-proc"]
        with self.log.open("w") as log:
            self.process = subprocess.Popen([*command, "sh", "-ec", script], stdout=log, stderr=log)

    def logs(self, text):
        until(lambda: text in self.log.read_text())

    def pid(self):
        return int(sh(f"ps -o pid= --ppid {self.process.pid}"))

    def stop(self, how=signal.SIGTERM):
        os.kill(self.pid(), how)
        return self.wait()

    def wait(self):
        """Returns the exit code. The address then drops all packets."""
        code = self.process.wait(PATIENCE)
        sh(f"ip link delete {self.space}")
        return code

    def publish(self, mapping):
        host, outer, inner = mapping.split(":")
        listener = socket.create_server((host, int(outer)))

        def relay(client):
            with contextlib.suppress(OSError), client, socket.create_connection((self.address, inner), 1) as node:
                while True:
                    source = select.select([client, node], [], [])[0][0]
                    if not (data := source.recv(65536)):
                        return
                    (node if source is client else client).sendall(data)

        def accept():
            while True:
                threading.Thread(target=relay, args=[listener.accept()[0]], daemon=True).start()

        threading.Thread(target=accept, daemon=True).start()
