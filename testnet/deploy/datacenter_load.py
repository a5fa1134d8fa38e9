"""Writes and reads through the embedded HTTP gateway of a site until the file stop-SITE exists.

Usage: datacenter_load.py SITE [LEVEL]

Each round writes a new key, reads it back and increments a counter that all sites share. The key is
then appended to the file acknowledged-SITE. Without LEVEL, requests use the default levels. The
program prints the slowest request, and exits with an error if any request failed.
"""

import concurrent.futures
import http.client
import json
import os
import pathlib
import sys
import time

CLIENTS, PAUSE_SECONDS = 4, 0.1
SITE = sys.argv[1]
QUERY = "?strict=true" + "".join(f"&r={level}&w={level}" for level in sys.argv[2:])
HEADERS = {"Authorization": f"Bearer {pathlib.Path('token').read_text().strip()}"}


def run(number):
    connection = http.client.HTTPConnection("127.0.0.1", 7481 + number % 2, timeout=30)
    slowest = 0

    def request(method, path, body=None):
        nonlocal slowest
        started = time.monotonic()
        connection.request(method, f"/v1/buckets/{path}{QUERY}", body, HEADERS)
        response = connection.getresponse()
        text = response.read().decode()
        slowest = max(slowest, time.monotonic() - started)
        assert response.status < 300, f"{method} {path}: {response.status} {text}"
        return text

    with open(f"acknowledged-{SITE}", "a", buffering=1) as acknowledged:
        rounds = 0
        while not os.path.exists(f"stop-{SITE}"):
            rounds += 1
            key = f"{SITE}-{number}-{rounds}"
            request("PUT", f"default/keys/{key}", key)
            found = request("GET", f"default/keys/{key}")
            assert found == key, f"{key} was read as {found}"
            request("POST", "counters/keys/visits", json.dumps({"increment": 1}))
            acknowledged.write(key + "\n")
            time.sleep(PAUSE_SECONDS)
    return slowest


with concurrent.futures.ThreadPoolExecutor(CLIENTS) as pool:
    print(f"the slowest request in {SITE} took {max(pool.map(run, range(CLIENTS))) * 1000:.0f} ms")
