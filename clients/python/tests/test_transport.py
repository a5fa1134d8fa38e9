"""Tests of errors, retries and connections against scripted servers, without a cluster."""

import asyncio
import base64
import copy
import functools
import gc
import json
import os
import pickle
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

from support import CALLS, Call, Exchange, Server, exit_code, fork

import atoll

# The scripted servers know no other gateways.
Atoll = functools.partial(atoll.Atoll, discover=False)

HTML, JSON = {"Content-Type": "text/html"}, {"Content-Type": "application/json"}


def echo_document(call: Call) -> dict:
    """Returns the outcome of a read in which the value is the key."""
    key = base64.urlsafe_b64decode(call.query["key64"][0] + "==")
    value = {"base64": base64.b64encode(key).decode()}
    return {"schema": "atoll.get/v1", "kind": "register", "values": [value]}


def echo(exchange: Exchange) -> None:
    exchange.answer_calls(echo_document)


def problem(exchange: Exchange, status: int, title: str, **fields: object) -> None:
    document = {"type": "urn:atoll:test", "status": status, "title": title, **fields}
    exchange.reply(status, json.dumps(document).encode())


class ErrorTest(unittest.TestCase):
    def test_responses_of_a_proxy_raise_proxy_error_with_the_effect(self) -> None:
        for status, body, headers, effect in [
            (502, b"<h1>Bad Gateway</h1>", HTML, "unknown"),
            (504, b"", {}, "unknown"),
            (500, b"[1]", JSON, "unknown"),
            (413, b"<h1>Too Large</h1>", HTML, "not applied"),
            (404, b"<h1>Not Found</h1>", HTML, "not applied"),
            (404, b'{"title": "no value", "status": 404, "code": 23}', JSON, "not applied"),
            (302, b"", {"Location": "/login"}, "unknown"),
            (200, b"<h1>Please log in</h1>", HTML, "unknown"),
            (200, b'{"ok": true}', JSON, "unknown"),
            (200, b'{"schema": "atoll.', JSON, "unknown"),
            (200, b"", {}, "unknown"),
            (200, bytes(11) + b"\2" + bytes(4) + b"{}", {"Content-Type": CALLS}, "unknown"),
        ]:
            with self.subTest(status=status, body=body):
                server = Server(self, lambda exchange: exchange.reply(status, body, headers))
                bucket = Atoll(server.url, "token", 60).bucket("b")
                with mock.patch("atoll._transport.Backoff.sleep", return_value=False):
                    for call, expected in [
                        (lambda: bucket.get("k"), "not applied"),
                        (lambda: bucket.get_many(["k"]), "not applied"),
                        (lambda: bucket.increment("k"), "not applied"),
                        (lambda: next(bucket.keys()), "not applied"),
                        (lambda: bucket.put("k", "v"), effect),
                        (lambda: bucket.delete("k"), effect),
                    ]:
                        with self.assertRaises(atoll.ProxyError) as raised:
                            call()
                        error = raised.exception
                        self.assertEqual((error.status, error.effect), (status, expected))

    def test_retries_keep_the_operation_id_and_remember_an_unknown_effect(self) -> None:
        ids = []
        steps = [
            lambda exchange: problem(exchange, 503, "busy", transient=True),
            lambda cut: (cut.reply(200, b"{", {"Content-Length": "9"}), cut.hang_up()),
            lambda exchange: exchange.reply(502, b"<h1>Bad Gateway</h1>", HTML),
            lambda exchange: problem(exchange, 401, "unknown token"),
        ]

        def script(exchange: Exchange) -> None:
            ids.append(exchange.calls[0].headers["Idempotency-Key"])
            steps.pop(0)(exchange)

        with self.assertRaises(atoll.AuthenticationError) as raised:
            Atoll(Server(self, script).url, "token", 60).bucket("b").put("k", "v")
        self.assertEqual((raised.exception.effect, len(ids), len(set(ids))), ("unknown", 4, 1))

    def test_strong_write_is_an_attempt_until_its_context_is_refused(self) -> None:
        written = {"schema": "atoll.put/v1", "revision": 1}
        forgotten = {"type": "urn:atoll:test", "status": 409, "title": "outcome forgotten"}
        context = {"Atoll-Strong-Context": "c"}
        succeed = lambda exchange: exchange.answer_calls(lambda _: written, context)
        refuse = lambda exchange: exchange.answer_calls(lambda _: forgotten, context)
        steps = [succeed, Exchange.hang_up, succeed, refuse, succeed, Exchange.hang_up, refuse]
        server = Server(self, lambda exchange: steps.pop(0)(exchange))
        bucket = Atoll(server.url, "token", 60).bucket("b")
        self.enterContext(mock.patch("atoll._transport._CONTEXT_SECONDS", 60))
        for _ in range(3):
            bucket.put("k", "v")
        with self.assertRaises(atoll.ConflictError) as raised:
            bucket.put("k", "v")
        self.assertEqual(raised.exception.effect, "unknown")
        marks = ["".join(call.headers.keys() - {"Idempotency-Key"}) for call in server.calls]
        attempt, retry = "Atoll-Attempt", "Atoll-Retry"
        self.assertEqual(marks, ["", attempt, retry, attempt, "", attempt, retry])

    def test_write_of_an_idle_client_is_no_attempt(self) -> None:
        written = {"schema": "atoll.put/v1", "revision": 1}
        context = {"Atoll-Strong-Context": "c"}
        server = Server(self, lambda exchange: exchange.answer_calls(lambda _: written, context))
        bucket = Atoll(server.url, "token", 60).bucket("b")
        bucket.put("k", "v")
        time.sleep(1)
        bucket.put("k", "v")
        self.assertEqual(list(server.calls[1].headers), ["Idempotency-Key"])

    def test_raw_write_without_an_operation_id_is_not_repeated(self) -> None:
        server = Server(self, Exchange.hang_up)
        with self.assertRaises(atoll.AtollConnectionError) as raised:
            Atoll(server.url, "token", 60).request("POST", "/v1/x", {}, b'{"increment": 1}')
        self.assertEqual((raised.exception.maybe_applied, len(server.requests)), (True, 1))

    def test_refused_connection_means_not_applied_and_the_error_can_be_pickled(self) -> None:
        with socket.socket() as unused:
            unused.bind(("127.0.0.1", 0))
            client = Atoll(f"http://127.0.0.1:{unused.getsockname()[1]}", "token", 0.1)
            with self.assertRaises(atoll.AtollConnectionError) as raised:
                client.bucket("b").put("k", "v")
        error = pickle.loads(pickle.dumps(raised.exception))
        self.assertIsInstance(error, ConnectionError)
        self.assertEqual((error.effect, error.transient), ("not applied", True))
        self.assertEqual(str(error), str(raised.exception))

    def test_endless_response_times_out(self) -> None:
        def drip(exchange: Exchange) -> None:
            exchange.reply(200, b"", {"Content-Length": str(10**7)})
            while not threading.Event().wait(0.01):
                exchange.wfile.write(b" ")

        with self.assertRaises(atoll.AtollTimeoutError):
            Atoll(Server(self, drip).url, "token", 0.2).bucket("b").get("k")

    def test_invalid_arguments_are_rejected_before_sending(self) -> None:
        for url, token in [("localhost:1", "t"), ("http://h:x", "t"), ("http://h", "a\r\nb: c")]:
            self.assertRaises(atoll.ConfigurationError, Atoll, url, token)
        with mock.patch.dict(os.environ, clear=True):
            self.assertRaises(atoll.ConfigurationError, atoll.Atoll.from_environment)
        client = Atoll("http://127.0.0.1:1", "token")
        self.assertRaises(TypeError, client.bucket, "b", stric=True)
        self.assertRaises(TypeError, client.bucket("b").put, "k", 5)
        self.assertRaises(TypeError, client.bucket("b").increment, "k", 1.5)
        self.assertRaises(TypeError, client.bucket("b").delete_many, "key")
        self.assertRaises(ValueError, client.request, "GET", "/", {"A": "b\r\nC: d"})

    @unittest.skipUnless(shutil.which("openssl"), "needs openssl")
    def test_untrusted_certificate_raises_tls_error(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            command = (
                "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key "
                "-out cert -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
            )
            subprocess.run(command.split(), cwd=directory, check=True, capture_output=True)
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            tls.load_cert_chain(f"{directory}/cert", f"{directory}/key")
            server = Server(self, echo, tls)
            self.assertRaises(atoll.TlsError, Atoll(server.url, "token").bucket("b").get, "k")
            bucket = Atoll(server.url, "token", tls=f"{directory}/cert").bucket("b")
        self.assertEqual(bucket.get("a").value, b"a")
        self.assertEqual(exit_code(fork(lambda: bucket.get("child"))), 0)
        self.assertEqual(bucket.get("b").value, b"b")
        self.assertEqual(server.requests[0][3], server.requests[2][3], "the connection is reused")


class ConnectionTest(unittest.TestCase):
    def test_threads_get_their_own_responses_from_a_bounded_pool(self) -> None:
        server = Server(self, echo)
        bucket = Atoll(f"{server.url}/atoll/", "token", 60, max_connections=3).bucket("b")
        keys = [str(number).encode() for number in range(200)]
        with ThreadPoolExecutor(20) as threads:
            self.assertEqual(list(threads.map(lambda key: bucket.get(key).value, keys)), keys)
        self.assertLessEqual(len({address for *_, address in server.requests}), 3)
        self.assertTrue(server.requests[0][1].startswith("/atoll/v1/buckets/b/many"))

    @unittest.skipUnless(os.path.isdir("/proc/self/fd"), "requires Linux")
    def test_request_cancelled_at_any_step_leaves_no_connection_open(self) -> None:
        port = Server(self, echo).server_address[1]

        def open_connections() -> int:
            with open("/proc/self/net/tcp") as table:
                rows = [line.split() for line in table]
            return sum(row[2].endswith(f":{port:04X}") and row[3] == "01" for row in rows)

        async def cancel_at_each_step() -> None:
            client = atoll.AsyncAtoll(f"http://127.0.0.1:{port}", "token", 60, discover=False)
            for steps in range(100):
                task = asyncio.create_task(client.bucket("b").get("k"))
                for _ in range(steps):
                    await asyncio.sleep(0)
                task.cancel()
                await asyncio.wait([task])
            self.assertEqual((await client.bucket("b").get("last")).value, b"last")
            gc.collect()
            self.assertEqual(open_connections(), 1)
            await client.close()

        asyncio.run(cancel_at_each_step())

    def test_tasks_share_a_request_and_get_their_own_responses(self) -> None:
        server = Server(self, echo)
        keys = [str(number).encode() for number in range(300)]

        async def read_all() -> list[bytes | None]:
            async with atoll.AsyncAtoll(server.url, "token", 60, discover=False) as client:
                found = await asyncio.gather(*map(client.bucket("b").get, keys))
            return [one.value for one in found]

        self.assertEqual(asyncio.run(read_all()), keys)
        self.assertEqual(len(server.requests), 2)

    def test_client_that_is_never_closed_prints_nothing(self) -> None:
        program = f"""if True:
            import asyncio, sys
            sys.path = {sys.path!r}
            import atoll
            create = lambda: atoll.AsyncAtoll({Server(self, echo).url!r}, "t", discover=False)
            asyncio.run(create().bucket("b").get("k"))
            kept = create()
            asyncio.run(kept.bucket("b").get("k"))
            asyncio.run(kept.bucket("b").get("k"))
        """
        result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
        self.assertEqual((result.returncode, result.stderr), (0, ""))

    def test_child_that_inherits_an_event_loop_opens_its_own_connection(self) -> None:
        server, loop = Server(self, echo), asyncio.new_event_loop()
        self.addCleanup(loop.close)
        client = atoll.AsyncAtoll(server.url, "token", 60, discover=False)
        loop.run_until_complete(client.bucket("b").get("parent"))
        child = fork(lambda: loop.run_until_complete(client.bucket("b").get("child")))
        self.assertEqual(exit_code(child), 0)
        self.assertNotEqual(server.requests[0][3], server.requests[1][3])

    def test_busy_thread_does_not_starve_a_waiting_one(self) -> None:
        arrived, served = threading.Event(), threading.Event()
        server = Server(self, lambda exchange: (arrived.set(), echo(exchange)))
        bucket = Atoll(server.url, "token", 60, max_connections=1).bucket("b")

        def repeat(key: str) -> None:
            while not served.is_set() and len(server.requests) < 2000:
                bucket.get(key)

        with ThreadPoolExecutor(2) as threads:
            threads.submit(repeat, "busy")
            arrived.wait()
            for _ in range(20):
                bucket.get("waiting")
            served.set()
        self.assertLess(len(server.requests), 2000)

    def test_lock_keeps_waiting_through_an_outage_longer_than_the_timeout(self) -> None:
        granted = b'{"schema": "atoll.lock/v1", "token": "7", "ttl_ms": 600000}'

        def script(exchange: Exchange) -> None:
            if exchange.command == "DELETE":
                exchange.reply(204)
            elif len(server.requests) <= 11:
                exchange.reply(503)
            else:
                exchange.reply(200, granted)

        server = Server(self, script)
        # The delays between the attempts alone exceed this timeout.
        with Atoll(server.url, "token", 2).bucket("b").lock("k", wait=None) as lease:
            self.assertEqual(lease.token, 7)

    def test_connection_closed_while_idle_is_not_used_for_a_write(self) -> None:
        closed = threading.Event()
        server = Server(self, lambda ex: (ex.reply(200, b"ok"), ex.hang_up(), closed.set()))
        client = Atoll(server.url, "token")
        client.request("GET", "/")
        closed.wait()
        self.assertEqual(client.request("POST", "/")[1], b"ok")

    def test_interrupted_response_is_not_delivered_to_the_next_request(self) -> None:
        for interruption in (KeyboardInterrupt, TimeoutError):
            interrupted = threading.Event()

            def interrupt(*_arguments: object) -> None:
                if not interrupted.is_set():
                    interrupted.set()
                    raise interruption

            def script(exchange: Exchange) -> None:
                while not interrupted.wait(0.05):
                    signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
                echo(exchange)

            self.addCleanup(signal.signal, signal.SIGUSR1, signal.signal(signal.SIGUSR1, interrupt))
            bucket = Atoll(Server(self, script).url, "token", max_connections=1).bucket("b")
            self.assertRaises(interruption, bucket.get, "first")
            self.assertEqual(bucket.get("second").value, b"second")

    def test_child_and_copies_work_while_another_thread_occupies_the_pool(self) -> None:
        arrived, proceed = threading.Event(), threading.Event()

        def script(exchange: Exchange) -> None:
            if not arrived.is_set():
                arrived.set()
                proceed.wait()
            echo(exchange)

        bucket = Atoll(Server(self, script).url, "token", 60, max_connections=1).bucket("b")
        with ThreadPoolExecutor(1) as threads:
            slow = threads.submit(bucket.get, "slow")
            arrived.wait()
            try:
                child = fork(lambda: self.assertEqual(bucket.get("child").value, b"child"))
                self.assertEqual(exit_code(child), 0)
                for other in (copy.deepcopy(bucket), pickle.loads(pickle.dumps(bucket))):
                    self.assertEqual(other.get("copy").value, b"copy")
            finally:
                proceed.set()
            self.assertEqual(slow.result().value, b"slow")


if __name__ == "__main__":
    unittest.main()
