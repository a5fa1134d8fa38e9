"""Tests of the mistakes that only Python can express, and of interrupted releases of a lock.

clients/conformance has the cases that apply to all libraries.
"""

# These tests run with unittest, so they cannot use the assertions of pytest.
# ruff: noqa: PT009, PT027

import asyncio
import datetime
import json
import math
import subprocess
import sys
import threading
import unittest
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from support import Server

import atoll
from atoll import InvalidRequestError

# One response for every request, with the fields that any of them needs.
RESULT = {
    "kind": "strong",
    "revision": 7,
    "receipt": {},
    "keys": [],
    "rows": [],
    "next": None,
    "deleted": 0,
    "token": "9",
    "ttl_ms": 3_600_000,
}
SCHEMAS = {"tx": "atoll.tx/v1", "locks": "atoll.lock/v1", "indexes": "atoll.find/v1"}


def succeed(exchange):
    if exchange.calls:
        return exchange.answer_calls(lambda _: {"schema": "atoll.get/v1", **RESULT})
    resource = urlsplit(exchange.path).path.split("/")[4:5]
    if resource == ["locks"] and exchange.command == "DELETE":
        return exchange.reply(204)
    schema = SCHEMAS.get("".join(resource), "atoll.get/v1")
    exchange.reply(200, json.dumps({"schema": schema, **RESULT}).encode())


# The call, the exception, and a part of its message or its notes.
MISTAKES = [
    (lambda b: b.put("k", "v", if_value=None), TypeError, "unconditional"),
    (lambda b: b.put("k", "v", if_revision=None, if_absent=False), TypeError, "unconditional"),
    (lambda b: b.delete("k", sort=None), TypeError, "whole key"),
    (lambda b: b.delete("k", if_revision=None), TypeError, "unconditional"),
    (lambda b: b.increment("k", -1, if_at_least=None), TypeError, "unconditional"),
    (lambda b: b.transaction().put("k", "v", if_value=None), TypeError, "unconditional"),
    (lambda b: b.transaction().delete("k", if_revison=1), TypeError, "if_revison"),
    (lambda b: b.put("k", "v", if_absent="false"), TypeError, "if_absent"),
    (lambda b: b.put("k", "v", if_revision=True), TypeError, "if_revision"),
    (lambda b: b.put("k", "v", ""), InvalidRequestError, "no context"),
    (lambda b: b.put("k", "v", 3600), TypeError, "previous"),
    (lambda b: b.put("k", "v", ttl=True), TypeError, "ttl"),
    (lambda b: b.put("k", "v", ttl=math.nan), ValueError, "ttl"),
    (lambda b: b.put("k", "v", ttl=math.inf), InvalidRequestError, "ttl"),
    (lambda b: b.put("k", "v", ttl=datetime.datetime.now()), TypeError, "ttl"),
    (lambda b: b.put("k", "v", w=True), TypeError, "`w`"),
    (lambda b: b.put("k", "v", w=[]), TypeError, "`w`"),
    (lambda b: b.put("k", "v", strict=""), TypeError, "strict"),
    (lambda b: b.put("k", "v", token=[]), TypeError, "token"),
    (lambda b: b.put("\ud800", "v"), ValueError, "surrogate"),
    (lambda b: b.with_options(keep_ttl="no"), TypeError, "keep_ttl"),
    (lambda b: b.increment("k", True), TypeError, "bool"),
    (lambda b: b.raise_to("k", 1.0), TypeError, "float"),
    (lambda b: b.add("k", *["a"] * 600, 5), TypeError, "int"),
    (lambda b: b.contains("k", None), TypeError, "NoneType"),
    (lambda b: b.update("k", {"a": 1}), TypeError, "MapUpdate"),
    (lambda b: b.delete_range("k", start="a", stop=None), TypeError, "stop"),
    (lambda b: b.delete_range("k", start=None, stop="b"), TypeError, "start"),
    (lambda b: b.delete_range("k", stop=datetime.date.today()), TypeError, "date"),
    (lambda b: b.delete_range("k", prefix="", stop="b"), InvalidRequestError, "prefix"),
    (lambda b: b.delete_range("k", all=""), TypeError, "True or False"),
    (lambda b: b.range("k", reverse=""), TypeError, "True or False"),
    (lambda b: b.range("k", limit=True), TypeError, "bool"),
    (lambda b: b.find("i", math.nan), InvalidRequestError, "nan"),
    (lambda b: b.find("i", stop=math.inf), InvalidRequestError, "inf"),
    (lambda b: b.find("i", ["open"]), TypeError, "list"),
    (lambda b: b.changes(from_now=""), TypeError, "True or False"),
    (lambda b: b.transaction(idempotency_key=0), TypeError, "int"),
    (lambda b: b.log("l").trim(True), TypeError, "bool"),
    (lambda b: b.lock("l", wait=True), TypeError, "bool"),
    (lambda b: b.lock("l", ttl=True), TypeError, "bool"),
    (lambda b: b.lock("l", on_lost="stop"), TypeError, "on_lost"),
]


class ArgumentTest(unittest.TestCase):
    def setUp(self):
        self.server = Server(self, succeed)
        self.client = atoll.Atoll(self.server.url, "token", 60, discover=False)
        self.addCleanup(self.client.close)
        self.bucket = self.client.bucket("b")

    def last_query(self):
        return parse_qs(urlsplit(self.server.requests[-1][1]).query)

    def assert_refused(self, call, error_type, text):
        self.server.requests.clear()
        with self.assertRaises(error_type) as raised:
            call()
        notes = getattr(raised.exception, "__notes__", [])
        self.assertIn(text, " ".join([str(raised.exception), *notes]))
        self.assertEqual(self.server.requests, [])

    def test_mistake_is_refused_before_anything_is_sent(self):
        asynchronous = atoll.AsyncAtoll(self.server.url, "token", discover=False).bucket("b")

        async def call_and_await(call):
            await call(asynchronous)

        for call, *expected in MISTAKES:
            with self.subTest(line=call.__code__.co_firstlineno):
                self.assert_refused(lambda call=call: call(self.bucket), *expected)
                self.assert_refused(lambda call=call: asyncio.run(call_and_await(call)), *expected)

    def test_mistake_in_a_setting_is_refused_before_anything_is_sent(self):
        client = self.client
        for call, *expected in [
            (lambda: client.alter_bucket("b", strict="false"), TypeError, "True or False"),
            (lambda: client.alter_bucket("b", ttl=True), TypeError, "bool"),
            (lambda: client.create_bucket("b", "lww", indexes={"a": None}), TypeError, "None"),
            (lambda: client.request("DELETE", "/v1/keys/a/../b"), InvalidRequestError, "key64"),
            (lambda: client.request("DELETE", "/v1/keys/a#b"), InvalidRequestError, "key64"),
            (lambda: atoll.Atoll(self.server.url, "t", remote_failover="no"), TypeError, "True"),
        ]:
            with self.subTest(line=call.__code__.co_firstlineno):
                self.assert_refused(call, *expected)

    def test_missing_condition_is_accepted_beside_another_one(self):
        self.bucket.put("k", "v", if_revision=None, if_value="old")
        self.assertEqual(self.server.calls[-1].query["if-value"], ["old"])

    def test_write_with_a_refused_previous_does_not_stay_in_its_batch(self):
        with self.bucket.batch() as batch:
            self.assertRaises(TypeError, batch.delete, "k", 5)
        self.assertEqual(self.server.requests, [])

    def test_key_of_a_transaction_has_the_default_ttl_of_its_bucket_object(self):
        holds = self.client.bucket("holds", ttl=2)
        with self.bucket.with_options(ttl=5).transaction() as transaction:
            transaction.put(holds.key("a"), "v").put(holds.key("b"), "v", ttl=None)
            transaction.put("c", "v").put("d", "v", ttl=None)
        changes = json.loads(self.server.requests[-1][2])["changes"]
        self.assertEqual([it.get("ttl") for it in changes], ["2000ms", None, "5000ms", None])
        self.assertNotIn("ttl", self.last_query())

    def test_transaction_refuses_a_key_whose_fencing_token_it_would_drop(self):
        key = self.client.bucket("other", token=5).key("k")
        transaction = self.bucket.transaction()
        self.assert_refused(lambda: transaction.put(key, "v"), InvalidRequestError, "fencing")
        self.bucket.transaction(token=5).put(key, "v").commit()
        self.assertEqual(self.last_query()["token"], ["5"])

    def test_names_that_are_dot_segments_stay_in_the_path(self):
        self.client.bucket("..").find(".").page()
        self.assertEqual(
            urlsplit(self.server.requests[-1][1]).path, "/v1/buckets/%2E%2E/indexes/%2E"
        )

    def test_float_beyond_64_bits_is_sent_as_decimal_text(self):
        self.bucket.find("i", -0.0, start=1e21).page()
        self.assertEqual(self.last_query()["eq"], ["0"])
        self.assertEqual(self.last_query()["from"], [str(10**21)])


class InterruptionTest(unittest.TestCase):
    def withhold_first(self, method):
        """Starts a server that never answers the first request with this method."""
        self.arrived, self.released = threading.Event(), threading.Event()

        def script(exchange):
            if exchange.command == method and not self.arrived.is_set():
                self.arrived.set()
                exchange.rfile.read()  # until the client disconnects
                return
            if exchange.command == "DELETE" and "token=9" in exchange.path:
                self.released.set()
            succeed(exchange)

        return Server(self, script)

    def test_cancelled_call_releases_the_lock_after_its_event_loop_has_ended(self):
        async def use(lock):
            async with lock:
                pass

        async def cancel_twice(server):
            client = atoll.AsyncAtoll(server.url, "token", 60, discover=False)
            task = asyncio.create_task(use(client.bucket("b").lock("k")))
            await asyncio.to_thread(self.arrived.wait)
            while task.cancel():
                await asyncio.sleep(0)
            self.assertTrue(task.cancelled())
            await client.close()

        for method in ("POST", "DELETE"):
            with self.subTest(method):
                asyncio.run(cancel_twice(self.withhold_first(method)))
                self.assertTrue(self.released.wait(30))

    def test_program_that_ends_with_a_keyboard_interrupt_releases_the_lock(self):
        server = self.withhold_first("POST")
        script = f"""
import signal, sys, threading
sys.path.insert(0, {str(Path(atoll.__file__).parents[1])!r})
import atoll
signal.signal(signal.SIGINT, signal.default_int_handler)
main = threading.main_thread().ident
threading.Thread(target=lambda: (input(), signal.pthread_kill(main, signal.SIGINT))).start()
atoll.Atoll({server.url!r}, "token", 60, discover=False).bucket("b").lock("k").acquire()
"""
        pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        with subprocess.Popen([sys.executable, "-c", script], **pipes) as program:
            self.assertTrue(self.arrived.wait(60))
            self.assertIn("KeyboardInterrupt", program.communicate("\n")[1])
        self.assertTrue(self.released.is_set())

    def test_release_by_a_task_that_has_not_acquired_the_lock_fails(self):
        async def release_elsewhere(url):
            async with atoll.AsyncAtoll(url, "token", 60, discover=False) as client:
                lock = client.bucket("b").lock("k")
                async with lock as lease:
                    with self.assertRaisesRegex(RuntimeError, "another thread or task"):
                        await asyncio.shield(lock.release())
                    self.assertTrue(lease.is_held)

        asyncio.run(release_elsewhere(Server(self, succeed).url))


if __name__ == "__main__":
    unittest.main()
