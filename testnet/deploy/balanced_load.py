"""Sends HTTP and Redis writes to the embedded gateways of the given hosts until SIGTERM.

Usage: balanced_load.py TOKEN HOST...

Like a load balancer, it uses a host only while its /readyz succeeds. It never retries, and exits
with 1 if any request fails. After a write to the N-th host with each protocol, it removes the file
progress-N.
"""

import http.client
import pathlib
import signal
import socket
import sys
import threading
import time

token, hosts = sys.argv[1], sys.argv[2:]
stop = threading.Event()
successes, failures = [], []


def is_ready(host):
    probe = http.client.HTTPConnection(host, 7400, timeout=10)
    try:
        probe.request("GET", "/readyz")
        return probe.getresponse().status == 200
    except (OSError, http.client.HTTPException):
        return False
    finally:
        probe.close()


def write_http(host):
    connection = http.client.HTTPConnection(host, 7480, timeout=30)
    while True:
        path = f"/v1/buckets/default/keys/{host}-{len(successes)}?timeout=20s"
        connection.request("PUT", path, "value", {"Authorization": f"Bearer {token}"})
        response = connection.getresponse()
        body = response.read()
        assert response.status == 200, body
        yield


def write_redis(host):
    stream = socket.create_connection((host, 6379), timeout=30).makefile("rwb")
    command = f"AUTH {token}"
    while True:
        stream.write(f"{command}\r\n".encode())
        stream.flush()
        reply = stream.readline()
        assert reply[:1] in (b"+", b":"), reply
        command = f"INCR {host}"
        yield


def load(number, host):
    while not stop.wait(0.1):
        writers = [write_http(host), write_redis(host)]
        while not stop.is_set() and is_ready(host):
            try:
                for writer in writers:
                    next(writer)
                    successes.append(host)
            except Exception as error:
                failures.append(f"{host}: {error!r}")
                break
            pathlib.Path(f"progress-{number}").unlink(missing_ok=True)
            time.sleep(0.01)


signal.signal(signal.SIGTERM, lambda *_: stop.set())
threads = [threading.Thread(target=load, args=pair) for pair in enumerate(hosts, 1)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
print(*failures[:5], f"{len(successes)} requests succeeded, {len(failures)} failed", sep="\n")
sys.exit(1 if failures else 0)
