"""Drives the Python snippets: driver.py LIBRARY PREFIX."""

import contextlib
import itertools
import os
import sys
import time

import snippet

library, prefix = sys.argv[1:]
# These tags have slots in all five nodes' shares, with either placement.
TAGS = "abfhk"

if library == "Celery":
    from celery.exceptions import TimeoutError as ResultTimeout

    @snippet.app.task(name="echo")
    def echo(text: str) -> str:
        return text

    if os.fork() == 0:
        snippet.app.worker_main(["--quiet", "worker", "--concurrency=1", "--without-mingle", f"--queues={prefix}"])
        sys.exit("the worker has ended")

    def step(key: str) -> bool:
        result = echo.apply_async([key], queue=prefix)
        # A kill can lose the task in a BRPOP, and that wait must not use up the limit on the outage.
        # Celery checks a time-out only once per second.
        for _ in range(2):
            with contextlib.suppress(ResultTimeout):
                return result.get(timeout=0.25) == key
        raise TimeoutError("the task has not run within two seconds")

elif library == "django-redis":
    from django.conf import settings
    from django.core.cache import cache

    settings.configure(CACHES=snippet.CACHES)

    def step(key: str) -> bool:
        cache.set(key, key)
        return cache.get(key) == key

else:

    def step(key: str) -> bool:
        keys = [f"{key}{{{tag}}}" for tag in TAGS] if library.endswith("cluster") else [key]
        return all(snippet.client.set(it, key) and snippet.client.get(it) == key.encode() for it in keys)


for number in itertools.count():
    try:
        result = "ok" if step(f"{prefix}-{number}") else "wrong"
    except Exception as error:  # noqa: BLE001 - each library has its own errors, and the step is repeated after any
        result = repr(error)
    os.write(1, f"{result}\n".encode())
    time.sleep(0.2)
