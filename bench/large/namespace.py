"""A Linux network namespace whose only interface is loopback. Run as a script, this checks the current namespace."""

import os
import socket
import subprocess
import sys
from typing import NoReturn


def other_interfaces() -> list[str]:
    """Includes the interfaces that are down. Unlike /sys/class/net, this call sees the process's own namespace."""
    return [name for _, name in socket.if_nameindex() if name != "lo"]


def require_only_loopback() -> None:
    if others := other_interfaces():
        sys.exit(f"the network namespace must have only loopback, but it has {', '.join(others)}")


def enter(arguments: list[str]) -> NoReturn:
    """Replaces this process by Python with these arguments, in a new namespace. Raises an error if that is impossible."""
    unshare = ["unshare", "--net", *(["--map-root-user"] if os.geteuid() else [])]
    python = [*unshare, "sh", "-c", 'PATH=$PATH:/usr/sbin:/sbin; ip link set lo up && exec "$@"', "sh", sys.executable]
    subprocess.run([*python, __file__], check=True)
    # A proxy is unreachable there, and some clients would use it even for loopback.
    environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    os.execvpe(python[0], [*python, *arguments], environment)


if __name__ == "__main__":
    require_only_loopback()
