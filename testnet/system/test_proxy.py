#!/usr/bin/env python3
"""Tests the HTTP gateway directly and behind nginx.

nginx runs with nothing but `proxy_pass`, with common additions, and with the configuration in
docs/operate/deploy.md. Requires the Debian package nginx.

Usage: .ci/proxy PATH-TO-ATOLL
"""

import contextlib
import gzip
import http.client
import json
import os
import pathlib
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time

ATOLL = os.path.realpath(sys.argv[1])
MANUAL = pathlib.Path(__file__).resolve().parent.parent / "docs/operate/deploy.md"
BASE_PORT = os.environ.get("BASE_PORT", "7701")
HOST = "shop.example"

# The `location` block of each server.
LOCATIONS = {
    "default": "proxy_pass http://GATEWAY;",
    "upstream": "proxy_pass http://atoll;",
    "common": "proxy_pass http://GATEWAY/; proxy_set_header Host $host;"
    "gzip on; gzip_types *; gzip_min_length 1;",
    "manual": re.search(r"location / \{(.*?)\}", MANUAL.read_text(), re.S)[1].replace(
        "127.0.0.1:7480", "GATEWAY"
    ),
}


class Route:
    """One way to reach the gateway: a port, or the Unix socket of an nginx server."""

    def __init__(self, name, address, token):
        self.name, self.address, self.token = name, address, token

    def connect(self):
        stream = socket.socket(socket.AF_UNIX if isinstance(self.address, str) else socket.AF_INET)
        stream.settimeout(30)
        stream.connect(self.address)
        return stream

    def open(self, method, path, body=None, headers=None):
        """Sends a request and returns the unread response. A list is sent in chunks."""
        connection = http.client.HTTPConnection(HOST)
        connection.sock = self.connect()
        headers = {"Authorization": f"Bearer {self.token}", **(headers or {})}
        connection.request(method, path, body, {k: v for k, v in headers.items() if v})
        return connection.getresponse()

    def request(self, method, path, body=None, headers=None, status=200):
        with self.open(method, path, body, headers) as response:
            response.body = response.read()
        assert response.status == status, (self.name, path, response.status, response.body[:300])
        if response.headers["Content-Encoding"] == "gzip":
            response.body = gzip.decompress(response.body)
        return response

    def key(self, bucket, name):
        return f"/v1/buckets/{bucket}/keys/{self.name}-{name}?timeout=20s"


def main(cleanup):
    os.environ["ATOLL_HOME"] = home = cleanup.enter_context(tempfile.TemporaryDirectory())
    for name in ["ATOLL_CLUSTER", "ATOLL_TESTNET"]:
        os.environ.pop(name, None)
    os.chdir(home)
    cleanup.callback(run, ATOLL, "testnet", "down", "--all")
    run(ATOLL, *"testnet up --nodes 1 --replicas 1 --partitions 16 --base-port".split(), BASE_PORT)
    run(ATOLL, "bucket", "create", "strong", "--kind", "strong")
    run(ATOLL, "bucket", "create", "logs", "--kind", "strong", "--sorted")
    token = run(ATOLL, "serve", "token", "create", "ci")
    serve = start(cleanup, ATOLL, "serve", "--http", "127.0.0.1:0", "--host", HOST, "-o", "plain")
    gateway = next(serve.stdout).strip().removeprefix("http://")
    direct = Route("direct", ("127.0.0.1", int(gateway.split(":")[1])), token)
    proxies = {name: Route(name, f"{home}/{name}.sock", token) for name in LOCATIONS}
    start_nginx(cleanup, home, gateway, proxies.values())

    for route in [direct, *proxies.values()]:
        for check in [bodies, expect_continue, streams, conditions, sibling_urls, console]:
            check(route)
    large_headers(direct, proxies["default"], proxies["manual"])
    changes = [{"key": f"large-{number}", "put": "x" * 700_000} for number in range(2)]
    body = json.dumps({"changes": changes})
    proxies["manual"].request("POST", "/v1/buckets/strong/tx?timeout=20s", body)
    print("proxy passed")


def start_nginx(cleanup, home, gateway, routes):
    kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
    lines = [f"{kind}_temp_path {home}/{kind};" for kind in kinds]
    lines += ["access_log off;", "upstream atoll { server GATEWAY; }"]
    for route in routes:
        location = f"location / {{ {LOCATIONS[route.name]} }}"
        lines.append(f"server {{ listen unix:{route.address}; {location} }}")
    servers = "\n".join(lines).replace("GATEWAY", gateway)
    settings = f"daemon off; master_process off; pid {home}/nginx.pid; events {{}}"
    pathlib.Path("nginx.conf").write_text(f"{settings}\nhttp {{\n{servers}\n}}\n")
    program = shutil.which("nginx") or "/usr/sbin/nginx"
    nginx = start(cleanup, program, "-e", "stderr", "-c", f"{home}/nginx.conf")
    while not os.path.exists("nginx.pid"):
        assert nginx.poll() is None, "nginx did not start"
        time.sleep(0.02)


def bodies(route):
    path, value = route.key("default", "body"), os.urandom(1 << 20)
    route.request("PUT", path, [value[:1], value[1:70_000], value[70_000:]])
    assert route.request("GET", path).body == value
    route.request("PUT", path, [value, b"x"], status=413)
    route.request("PUT", path, value, {"Authorization": "Bearer wrong"}, status=401)
    route.request("PUT", path, [])
    assert route.request("GET", path).body == b""
    batch = [b'{"get": ', json.dumps([f"{route.name}-body"] * 20).encode(), b"}"]
    found = json.loads(route.request("POST", "/v1/buckets/default/many", batch).body)["found"]
    assert [outcome["schema"] for outcome in found] == ["atoll.get/v1"] * 20


def expect_continue(route):
    with route.connect() as stream, stream.makefile("rb") as lines:
        head = f"PUT {route.key('default', 'expect')} HTTP/1.1\r\nHost: {HOST}\r\n"
        head += f"Authorization: Bearer {route.token}\r\nExpect: 100-continue\r\n"
        stream.sendall(f"{head}Transfer-Encoding: chunked\r\n\r\n".encode())
        assert next(lines).startswith(b"HTTP/1.1 100") and next(lines) == b"\r\n"
        stream.sendall(b"1\r\nv\r\n0\r\n\r\n")
        assert next(lines).startswith(b"HTTP/1.1 200")


def streams(route):
    """A proxy that buffers a stream would hold these small events until the read times out."""
    watch = f"/v1/buckets/strong/watch/{route.name}-watched"
    log = f"/v1/buckets/logs/logs/{route.name}"
    key = route.key("strong", "watched")
    for path, method, target in [(watch, "PUT", key), (log, "POST", log)]:
        with route.open("GET", path, headers={"Accept": "text/event-stream"}) as events:
            for value in [b"apples", b"pears"]:
                route.request(method, target, value)
                assert any(value in line for line in events), (route.name, path)
    ndjson = {"Accept": "application/x-ndjson"}
    listing = route.request("GET", "/v1/buckets/default/keys?limit=1", headers=ndjson)
    assert json.loads(listing.body.splitlines()[-1]) == {"done": True}


def conditions(route):
    path, compressed = route.key("strong", "tagged"), {"Accept-Encoding": "gzip"}
    tag = route.request("PUT", path, b"first", compressed).headers["ETag"]
    assert tag.startswith("W/") == (route.name == "common"), tag
    route.request("GET", path, headers={"If-None-Match": tag}, status=304)
    route.request("PUT", path, b"second", {"If-Match": tag})
    route.request("PUT", path, b"third", {"If-Match": tag}, status=412)


def sibling_urls(route):
    """The URLs in responses survive the normalization of paths."""
    for key64 in ["YS8vYg", "YQBi", "Li4", "YSUyZiA_"]:  # `a//b`, `a\0b`, `..` and `a%2f ?`
        path = f"/v1/buckets/default/keys/?key64={key64}&timeout=20s"
        route.request("PUT", path, b"first")
        route.request("PUT", path, b"second", {"Atoll-Context": "none"})
        siblings = json.loads(route.request("GET", path, status=300).body)["values"]
        values = {route.request("GET", sibling["url"]).body for sibling in siblings}
        assert values == {b"first", b"second"}


def console(route):
    link = run(ATOLL, "console", "--print")
    anonymous = {"Authorization": None}
    entered = route.request("GET", link[link.index("/ui/") :], headers=anonymous, status=303)
    assert entered.headers["Location"] == "/ui/"
    browser = {**anonymous, "Cookie": entered.headers["Set-Cookie"].split(";")[0]}
    with route.open("GET", "/ui/events", headers=browser) as events:
        assert next(events).startswith(b"data: ")
    for origin, site, status in [
        (f"https://{HOST}", None, 200),
        (f"https://{HOST}:8443", "same-origin", 200),
        (f"https://{HOST}:3000", "same-site", 403),
        ("https://evil.example", None, 403),
    ]:
        headers = {**browser, "Origin": origin, "Sec-Fetch-Site": site}
        route.request("PUT", route.key("default", "console"), b"v", headers, status)


def large_headers(direct, default, manual):
    """Two writers that never read each other's values have ever larger contexts."""
    path, states = direct.key("default", "contended") + "&dw=0", [{}, {}]

    def write(route, writer):
        headers = {"Atoll-Context": "none", "Atoll-Session": "new", **states[writer]}
        response = route.request("PUT", path, b"v", headers)
        context, session = json.loads(response.body)["context"], response.headers["Atoll-Session"]
        states[writer] = {"Atoll-Context": context, "Atoll-Session": session}
        return response

    while len(str(write(direct, 0).headers)) < 4300:
        write(direct, 1)
    write(default, 0)
    assert write(manual, 0).headers["Atoll-Context"]


def run(*command):
    result = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert result.returncode == 0, f"{command[0]}: {result.stdout}{result.stderr}"
    return result.stdout.strip()


def start(cleanup, *command):
    process = cleanup.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
    cleanup.callback(process.terminate)
    return process


with contextlib.ExitStack() as stack:
    main(stack)
