"""A scriptable HTTP server that stands for a proxy, and other helpers of the tests."""

import contextlib
import http.client
import json
import os
import socket
import ssl
import struct
import sys
import threading
import traceback
import unittest
import urllib.parse
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple

# ATOLL_INSTALLED selects the installed package instead of the sources.
if "ATOLL_INSTALLED" not in os.environ:
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))


CALLS = "application/vnd.atoll.calls"


class Call(NamedTuple):
    """One call of a batch."""

    method: str
    query: dict[str, list[str]]
    headers: dict[str, str]
    body: bytes


def parse_calls(body: bytes) -> list[Call]:
    calls = []
    while body:
        head_bytes, body_bytes = struct.unpack_from(">II", body)
        end = 8 + head_bytes + body_bytes
        first, *lines = body[8 : 8 + head_bytes].decode().splitlines()
        query = urllib.parse.parse_qs(first.partition("?")[2])
        headers = dict(line.split(": ") for line in lines)
        calls.append(Call(first.split()[0], query, headers, body[8 + head_bytes : end]))
        body = body[end:]
    return calls


class Exchange(BaseHTTPRequestHandler):
    """One request to a `Server`."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append((self.command, self.path, self.body, self.client_address))
        self.calls = parse_calls(self.body) if self.headers["Content-Type"] == CALLS else []
        self.server.calls += self.calls
        self.server.script(self)

    do_PUT = do_POST = do_DELETE = do_GET

    def log_message(self, *_arguments: object) -> None:
        pass

    def reply(self, status: int, body: bytes = b"", headers: dict[str, str] | None = None) -> None:
        self.send_response_only(status)
        for name, value in {"Content-Length": str(len(body)), **(headers or {})}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def answer_calls(self, answer: Callable[[Call], dict], headers: dict | None = None) -> None:
        """Replies to a batch with the document that `answer` returns for each call."""
        documents = [json.dumps(answer(call)).encode() for call in self.calls]
        outcomes = [struct.pack(">4I", at, 0, len(it), 0) + it for at, it in enumerate(documents)]
        self.reply(200, b"".join(outcomes), {"Content-Type": CALLS, **(headers or {})})

    def hang_up(self) -> None:
        self.close_connection = True
        self.connection.shutdown(socket.SHUT_RDWR)

    def forward(self, url: str, *, loses_response: bool = False) -> None:
        """Passes the request to a gateway. Of an event stream, relays only the first event."""
        address = urllib.parse.urlsplit(url).netloc
        with contextlib.closing(http.client.HTTPConnection(address)) as gateway:
            gateway.request(self.command, self.path, self.body or None, dict(self.headers))
            response = gateway.getresponse()
            headers = {name: text for name, text in response.getheaders() if "atoll" in name}
            headers["Content-Type"] = response.headers.get_content_type()
            if headers["Content-Type"] == "text/event-stream":
                body = b""
                while not (b"data:" in body and body.endswith(b"\n\n")):
                    body += response.readline()
                body += b'id: 999999\ndata: {"schema":"a truncated event"}\n'
            else:
                body = response.read()
        if loses_response:
            self.hang_up()
        else:
            self.reply(response.status, body, headers)


class Server(ThreadingHTTPServer):
    """Handles each request with `script` until the test ends."""

    request_queue_size = 128

    def __init__(
        self,
        test: unittest.TestCase,
        script: Callable[[Exchange], object],
        tls: ssl.SSLContext | None = None,
    ) -> None:
        super().__init__(("127.0.0.1", 0), Exchange)
        self.script, self.requests, self.calls = script, [], []
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_address[1]}"
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        test.addCleanup(self.server_close)
        test.addCleanup(self.shutdown)

    def handle_error(self, *_arguments: object) -> None:
        if not isinstance(sys.exc_info()[1], OSError):  # the tests disconnect on purpose
            traceback.print_exc()


def fork(work: Callable[[], object]) -> int:
    """Runs `work` in a child process, which exits with 1 if it raises an exception."""
    pid = os.fork()
    if pid == 0:
        try:
            work()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    return pid


def exit_code(pid: int) -> int:
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
