"""Sends writes through the HTTP and Redis gateways until the file `stop` exists.

Exits with an error at the first failed request, lost increment or error in an event stream.
"""

import http.client
import json
import os
import pathlib
import socket
import sys
import threading
import time

TOKEN = pathlib.Path("token").read_text().strip()
HEADERS = {"Authorization": f"Bearer {TOKEN}"}


def connect(port):
    for _ in range(300):
        try:
            return socket.create_connection(("127.0.0.1", port), timeout=30)
        except ConnectionRefusedError:
            time.sleep(0.2)
    sys.exit(f"nothing listens on port {port}")


def request(method, path, body=None):
    api.request(method, f"/v1/buckets/{path}", body, HEADERS)
    response = api.getresponse()
    text = response.read()
    if response.status >= 300:
        sys.exit(f"{method} {path}: {response.status} {text}")
    return text


def command(text):
    redis.write(text.encode() + b"\r\n")
    redis.flush()
    return redis.readline().strip().decode()


def follow(events):
    stream = http.client.HTTPConnection("127.0.0.1", 7480)
    stream.request("GET", "/v1/buckets/strong/watch/sequence", None, HEADERS)
    for line in stream.getresponse():
        events.append(line.decode())


connect(7480).close()
api = http.client.HTTPConnection("127.0.0.1", 7480, timeout=30)
redis = connect(6379).makefile("rwb")
assert command(f"AUTH {TOKEN}") == "+OK"
events = []
threading.Thread(target=follow, args=(events,), daemon=True).start()
rounds = 0
while not os.path.exists("stop"):
    rounds += 1
    request("PUT", "latest/keys/round", f"round-{rounds}")
    request("POST", "hits/keys/rounds", '{"increment": 1}')
    request("POST", "logs/logs/events", f"round-{rounds}")
    request("PUT", "strong/keys/sequence", f"round-{rounds}")
    reply = command("INCR visits")
    assert reply == f":{rounds}", f"INCR in round {rounds}: {reply}"
    pathlib.Path("gateways-ready").touch()
total = json.loads(request("GET", "hits/keys/rounds?strict=true"))["value"]
assert int(total) == rounds, f"the counter is {total} after {rounds} increments"
deadline = time.monotonic() + 20
while not any(f'round-{rounds}"' in event for event in events):
    assert time.monotonic() < deadline, f"the event stream has stopped at {events[-3:]}"
    time.sleep(0.1)
assert not any(event.startswith("event: problem") for event in events), events
pathlib.Path("rounds").write_text(str(rounds))
