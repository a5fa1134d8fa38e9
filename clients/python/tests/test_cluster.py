"""Tests on a private cluster, for what clients/conformance does not cover.

Set ATOLL_BIN to the path of the `atoll` executable. The default is target/release/atoll.
ATOLL_CLIENTS sets the number of short-lived clients that increment one counter.
"""

import asyncio
import itertools
import json
import os
import pickle
import re
import subprocess
import sys
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

from support import Exchange, Server, exit_code, fork

import atoll
from atoll import AsyncAtoll, Atoll, AtollError, MapUpdate
from atoll.testing import Cluster

ROOT = Path(__file__).resolve().parents[3]
EXECUTABLE = os.environ.setdefault("ATOLL_BIN", str(ROOT / "target/release/atoll"))
SHORT_LIVED_CLIENTS = int(os.environ.get("ATOLL_CLIENTS", 40))


class ClientTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        cluster = Cluster("--nodes=3", "--allow-faults")
        cls.addClassCleanup(cluster.close)
        cls.environment = {**os.environ, "ATOLL_HOME": cluster.state_dir}
        for name in ("ATOLL_CLUSTER", "ATOLL_TESTNET"):
            cls.environment.pop(name, None)
        cls.url, cls.token = cluster.url, cluster.token
        cls.admin = Atoll(cls.url, cls.token, 60)  # a busy disk can stall for seconds
        cls.atoll = Atoll(cls.url, cls.create_token("writer"), 60)
        cls.addClassCleanup(cls.atoll.close)
        for kind in ("counter", "set", "flag", "max", "map", "strong"):
            cls.admin.create_bucket(kind, kind, timeout=10)
        cls.admin.create_bucket("logs", "strong", sorted=True, timeout=10)

    @classmethod
    def create_token(cls, name: str, *options: str) -> str:
        return cls.run_atoll("serve", "token", "create", name, *options).strip()

    def through_proxy(self, script) -> tuple[Atoll, Server]:
        proxy = Server(self, script)
        return Atoll(proxy.url, self.token, 60, discover=False), proxy

    def losing_responses(self) -> Atoll:
        """Returns a client that loses the response to every other request."""
        losses = itertools.cycle((True, False))
        return self.through_proxy(lambda ex: ex.forward(self.url, loses_response=next(losses)))[0]

    @classmethod
    def run_atoll(cls, *arguments: str) -> str:
        command = [EXECUTABLE, *arguments]
        result = subprocess.run(command, env=cls.environment, capture_output=True, text=True)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def test_asyncio_client_works_in_several_loops_and_after_a_cancellation(self) -> None:
        client = AsyncAtoll(self.url, self.token, 60, max_connections=2)
        bank = client.bucket("strong")

        async def add_one() -> None:
            async with lock as lease, bank.transaction(token=lease.token) as transaction:
                transaction.increment("async")

        async def work() -> int:
            reads = [asyncio.create_task(bank.get("async")) for _ in range(8)]
            await asyncio.sleep(0)
            for read in reads:
                read.cancel()
            await asyncio.gather(add_one(), add_one())
            async with client, bank.watch("async") as events:
                first = await anext(events)
                waiting = asyncio.create_task(anext(events, None))
                await asyncio.sleep(0)
                await events.close()
                self.assertIsNone(await waiting)
            return int(first.value)

        lock = bank.lock("async lock")
        self.assertEqual([asyncio.run(work()), asyncio.run(work())], [2, 4])

    def test_clusters_of_parallel_tests_are_separate_and_end_with_their_process(self) -> None:
        script = "from atoll.testing import Cluster; c = Cluster(); print(c.state_dir); input()"
        environment = {**os.environ, "PYTHONPATH": str(Path(atoll.__file__).parents[1])}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        tests = [
            subprocess.Popen([sys.executable, "-uc", script], env=environment, **pipes)
            for _ in range(3)
        ]
        directories = {Path(test.stdout.readline().strip()) for test in tests}
        self.assertEqual([(it / "testnets").is_dir() for it in directories], [True] * 3)
        for test in tests:
            test.kill()
            test.communicate()
        deadline = time.monotonic() + 60
        while any(map(Path.exists, directories)) and time.monotonic() < deadline:
            time.sleep(0.01)
        self.assertFalse(any(map(Path.exists, directories)))

    def test_set_grows_beyond_one_page(self) -> None:
        sets, names = self.atoll.bucket("set", timeout=30), {b"%d" % n for n in range(1100)}
        sets.add("many", *names)
        session = sets.session()
        session.remove("many", "7")
        session.add("many", "new")
        self.assertEqual(session.members("many"), names ^ {b"7", b"new"})
        self.assertEqual([sets.contains("many", name) for name in "78"], [False, True])
        sets.delete("many")
        self.assertEqual(sets.range("many").count().count, 0)

    def test_range_follows_pages_in_both_directions(self) -> None:
        chat = self.admin.create_bucket("rows", "register", sorted=True, index="value", timeout=30)
        info = self.admin.bucket_info("rows")
        self.assertEqual((info.sorted, info.index), (True, "value"))
        names = [b"", b"\x00", b"a b", b"a+", b"\xff"]
        with chat.batch("room") as batch:
            for index, name in enumerate(names):
                batch.put(name, str(9 - index))
        self.assertEqual([chat.get("room", sort=name).value for name in names[::4]], [b"9", b"5"])

        def sort_keys(**selection) -> list[bytes]:
            return [row.sort for row in chat.range("room", **selection)]

        with mock.patch("atoll.rows._ROWS_MAX", 2):
            self.assertEqual(sort_keys(keys_only=True), names)
            self.assertEqual(sort_keys(reverse=True, limit=3), names[:1:-1])
            self.assertEqual(sort_keys(by_value=True, stop="7"), names[:2:-1])
            self.assertEqual(sort_keys(start=b"\x00", stop="a+"), names[1:3])
        [row] = chat.range("room", prefix="a+")
        chat.put("room", "new", row.get(), sort=row.sort)
        self.assertEqual(chat.get_many([("room", "a+")])["room", "a+"].values, [b"new"])
        self.assertRaises(atoll.WrongKindError, chat.get, "room")
        self.assertRaises(atoll.InvalidRequestError, chat.delete_range, "room", prefix="")
        self.assertEqual(chat.delete_range("room", prefix="a").count, 2)
        chat.delete_many([("room", ""), ("room", b"\xff")])
        self.assertEqual(chat.range("room").count().count, 1)

    def test_counters_sessions_and_transactions_distinguish_the_rows_of_a_key(self) -> None:
        hits = self.admin.create_bucket("row hits", "counter", sorted=True, timeout=30).session()
        self.assertEqual([hits.increment("page", 2, sort=day).sum for day in "aab"], [2, 4, 2])
        self.assertRaises(atoll.InvalidRequestError, hits.range, "page")
        seats = self.admin.create_bucket("row seats", "strong", sorted=True, timeout=30)
        seats.transaction().put(("hall", "1"), "ann").put(("hall", "2"), "ben").commit()
        snapshot = seats.range("hall", snapshot=True)
        self.assertEqual([row.value for row in snapshot], [b"ann", b"ben"])
        with seats.watch("hall", sort="2") as events, seats.lock("door"):
            self.assertEqual(next(events).value, b"ben")

    def test_strong_key_is_writable_after_many_writes_and_a_restart(self) -> None:
        """A strong key retains only 64 operation IDs."""
        bank = self.atoll.bucket("strong")
        for number in range(70):
            bank.put("ann", str(number))
        self.run_atoll("testnet", "restart", "all")
        bank.put("ann", "100")
        bank.increment("ann", 5)
        self.assertEqual(bank.count("ann"), 105)

    def test_bounded_read_reports_its_proven_age(self) -> None:
        bucket = self.atoll.bucket("default")
        bucket.put("bounded", "value")
        self.assertIsNone(bucket.get("bounded").receipt.staleness)
        bounded = bucket.with_options(max_staleness=0.2)
        for result in (bounded.get("bounded"), bounded.get_many(["bounded"])["bounded"]):
            self.assertTrue(0 <= result.receipt.staleness <= 0.2, result)

    def test_downgraded_read_is_marked_and_warns(self) -> None:
        self.atoll.bucket("default", w="all").put("downgraded", "value")
        bucket = self.atoll.bucket("default", r="all", timeout=30, downgrade_after=20)

        def guarantee() -> str:
            return bucket.get("downgraded").receipt.guarantee

        self.assertNotEqual(guarantee(), "downgraded")
        self.run_atoll("testnet", "fault", "add", "isolate", "n3")
        with self.assertWarns(atoll.DowngradedWarning):
            result = bucket.with_options(downgrade_after=0.02).get("downgraded")
            self.run_atoll("testnet", "heal")
            # The other tests need all nodes.
            self.assertTrue(any(guarantee() != "downgraded" for _ in range(100_000)))
        self.assertEqual(result.receipt.guarantee, "downgraded")

    def test_listing_does_not_ignore_a_staleness_bound(self) -> None:
        self.assertEqual(list(self.atoll.bucket("default", max_staleness=1).keys("unused")), [])
        with self.assertRaisesRegex(AtollError, "staleness bound"):
            list(self.atoll.bucket("strong", max_staleness=1).keys())

    def test_ttl_applies_to_the_whole_key(self) -> None:
        counters, sets = self.atoll.bucket("counter"), self.atoll.bucket("set")
        counters.increment("window", ttl=3600, keep_ttl=True)
        expires = counters.read("window").expires
        self.assertIsNotNone(expires)
        self.assertEqual(counters.increment("window", ttl=7200, keep_ttl=True).sum, 2)
        self.assertEqual(counters.read("window").expires, expires)
        sets.add("online", "ann", ttl=3600)
        self.assertIsNotNone(sets.read("online").expires)
        sets.add("online", "ben", ttl="forever")
        self.assertIsNone(sets.read("online").expires)

    def test_forked_children_count_every_increment(self) -> None:
        visits = self.atoll.bucket("counter", r="all")
        self.assertEqual(visits.increment("forked").sum, 1)
        children = [fork(lambda: [visits.increment("forked") for _ in range(10)]) for _ in range(4)]
        self.assertEqual(list(map(exit_code, children)), [0] * 4)
        self.assertEqual(visits.count("forked"), 41)

    def test_short_lived_clients_share_a_few_counter_sessions(self) -> None:
        """Four clients run at a time, behind a proxy that alternates between two gateways."""
        command = [EXECUTABLE, "serve", "--http", "127.0.0.1:0"]
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        second = subprocess.Popen(command, env=self.environment, **output)
        self.addCleanup(second.communicate)
        self.addCleanup(second.kill)
        urls = (re.search(r"http://[0-9.:]+", line) for line in second.stdout)
        gateways = itertools.cycle((self.url, next(filter(None, urls))[0]))
        _, proxy = self.through_proxy(lambda exchange: exchange.forward(next(gateways)))

        def run_client(_number: int) -> None:
            with Atoll(proxy.url, self.token, 60, discover=False) as client:
                client.bucket("counter").increment("cron")

        with ThreadPoolExecutor(4) as threads:
            list(threads.map(run_client, range(SHORT_LIVED_CLIENTS)))
        self.assertEqual(self.atoll.bucket("counter", r="all").count("cron"), SHORT_LIVED_CLIENTS)
        bodies = [*(call.body for call in proxy.calls), *(it[2] for it in proxy.requests)]
        writes = [json.loads(body) for body in bodies if body.startswith(b'{"increment": {')]
        sessions = {write["increment"]["session"] for write in writes}
        self.assertLessEqual(len(sessions), 12 + SHORT_LIVED_CLIENTS // 100)

    def test_counter_without_room_for_a_session_gets_a_plain_increment(self) -> None:
        def script(exchange: Exchange) -> None:
            if b"session" not in exchange.body:
                return exchange.forward(self.url)
            full = {
                "type": "urn:atoll:too-many-sessions",
                "status": 409,
                "title": "too many sessions",
            }
            exchange.reply(409, json.dumps(full).encode())

        self.assertEqual(
            self.through_proxy(script)[0].bucket("counter").increment("full", 3).sum, 3
        )

    def test_batches_are_split_and_report_failed_keys(self) -> None:
        bucket = self.admin.create_bucket("small", "lww", n=1, value_bytes_max=3, timeout=10)
        values = {f"k{number}": str(number).encode() for number in range(260)}
        bucket.with_options(ttl=3600).put_many(values)
        self.assertEqual({key: one.value for key, one in bucket.get_many(values).items()}, values)
        with self.assertRaises(atoll.BatchError) as raised, bucket.batch() as batch:
            batch.put("k0", "old").put("k1", "too long").put("k0", "new").delete("missing")
        [(key, error)] = raised.exception.failures
        self.assertEqual((key, type(error)), ("k1", atoll.TooLargeError))
        bucket.delete_many(["k2"])
        found = bucket.get_many(["k0", "k2"])
        self.assertEqual((found["k0"].value, found["k2"].value), (b"new", None))

    def test_methods_for_another_kind_raise_wrong_kind_error(self) -> None:
        methods = {
            "default strong": [lambda b: b.get("k"), lambda b: b.put("k", "1")],
            "counter strong": [lambda b: b.count("k"), lambda b: b.increment("k")],
            "set": [lambda b: b.members("k"), lambda b: b.add("k", "a")],
            "flag": [lambda b: b.is_enabled("k"), lambda b: b.enable("k")],
            "max": [lambda b: b.maximum("k"), lambda b: b.raise_to("k", 1)],
            "map": [lambda b: b.get_map("k"), lambda b: b.update("k", MapUpdate().increment("n"))],
            "strong": [
                lambda b: b.put("k", "v", if_absent=True),
                lambda b: b.transaction().delete("k").commit(),
                lambda b: next(b.watch("k")),
                lambda b: b.lock("k").acquire(),
                lambda b: b.log("k").append("v"),
            ],
        }
        for name in ("default", "counter", "set", "flag", "max", "map", "strong"):
            for suitable, calls in methods.items():
                for index, call in enumerate(calls if name not in suitable.split() else []):
                    with self.subTest(bucket=name, suitable=suitable, index=index):
                        self.assertRaises(atoll.WrongKindError, call, self.atoll.bucket(name))

    def test_transaction_changes_all_keys_or_none(self) -> None:
        bank = self.atoll.bucket("strong")
        bank.put("payer", "100")
        with bank.transaction() as transaction:
            transaction.increment("payer", -70, if_at_least=70).put("payee", "x", if_absent=True)
        self.assertEqual(transaction.results["payer"].sum, 30)
        with self.assertRaises(atoll.ConditionFailedError), bank.transaction() as transaction:
            transaction.delete("payee").check("payer", if_at_least=70)
        with self.assertRaises(ZeroDivisionError), bank.transaction() as transaction:
            transaction.delete("payee").put("payer", str(1 // 0))
        self.assertEqual((bank.count("payer"), bank.get("payee").value), (30, b"x"))
        self.assertRaises(atoll.NotANumberError, bank.count, "payee")

    def test_watch_resumes_after_each_disconnection(self) -> None:
        bank = self.atoll.bucket("strong")
        client, proxy = self.through_proxy(lambda exchange: exchange.forward(self.url))
        with client.bucket("strong").watch("color", idle_timeout=60) as events:
            self.assertIsNone(next(events).value)
            for value in (b"red", b"\xff", b""):
                revision = bank.put("color", value).revision
                event = next(events)
                self.assertEqual((event.revision, event.value), (revision, value))
        self.assertEqual((len(proxy.requests), list(events)), (4, []))
        self.assertRaises(
            atoll.AtollTimeoutError, next, bank.watch("color", revision, idle_timeout=0.1)
        )
        idle = bank.watch("color", revision)
        threading.Timer(0.1, idle.close).start()
        self.assertEqual(list(idle), [])

    def test_lock_excludes_threads_and_fences_earlier_holders(self) -> None:
        bank = self.atoll.bucket("strong")
        lock = bank.lock("mutex", holder="me")

        def add_one(_number: int) -> int:
            with lock as lease:
                fenced = bank.with_options(token=lease.token)
                fenced.put("guarded", str(fenced.count("guarded") + 1))
                return lease.token

        with mock.patch("atoll.locks._POLL_SECONDS", 0.05), ThreadPoolExecutor(3) as threads:
            tokens = list(threads.map(add_one, range(6)))
        self.assertEqual((bank.count("guarded"), len(set(tokens)), lock.holder()), (6, 6, None))
        stale = bank.with_options(token=min(tokens))
        self.assertRaises(atoll.StaleTokenError, stale.put, "guarded", "0")

    def test_forked_child_neither_holds_nor_releases_the_lock(self) -> None:
        lock = self.atoll.bucket("strong").lock("inherited", wait=0, holder="parent")

        def child() -> None:
            self.assertRaises(atoll.LockLostError, lease.check)
            lock.__exit__(None)
            self.assertRaises(atoll.LockHeldError, lock.acquire)

        with lock as lease:
            self.assertEqual((exit_code(fork(child)), lock.holder()), (0, "parent"))
            self.assertRaises(atoll.LockHeldError, pickle.loads(pickle.dumps(lock)).acquire)
            self.assertRaises(RuntimeError, lock.acquire)

    def test_feed_and_index_are_added_kept_and_removed(self) -> None:
        self.admin.create_bucket("ranked", "lww", sorted=True)
        for change, expected in [
            ({"feed": True, "index": "value"}, (True, "value")),
            ({"timeout": 10}, (True, "value")),
            ({"feed": None, "index": None}, (False, None)),
        ]:
            self.assertTrue(self.admin.alter_bucket("ranked", **change).changed)
            info = self.admin.bucket_info("ranked")
            self.assertEqual((info.feed, info.index), expected)
        self.admin.drop_bucket("ranked")

    def test_bucket_is_created_altered_dropped_and_created_again(self) -> None:
        self.assertRaises(atoll.PermissionDeniedError, self.atoll.create_bucket, "shop a", "set")
        token = self.create_token("shop", "--allow", "manage", "--buckets", "shop*")
        shop = Atoll(self.url, token, 60)
        self.assertRaises(atoll.PermissionDeniedError, shop.drop_bucket, "set")
        self.assertRaises(atoll.PermissionDeniedError, shop.alter_bucket, "set", w=1)
        foreign = f"/v1/buckets/shop@{self.admin.bucket_info('set').id}"
        self.assertRaises(atoll.BucketNotFoundError, shop.request, "DELETE", foreign)
        for _ in range(2):
            hits = shop.create_bucket("shop a", "counter", n=2, w="all", strict=True)
        self.assertRaises(atoll.BucketExistsError, shop.create_bucket, "shop a", "set")
        self.assertRaises(atoll.InvalidRequestError, shop.alter_bucket, "shop a", elements_max=5)
        self.assertRaises(atoll.InvalidRequestError, shop.alter_bucket, "shop a", n=3, w=1)
        self.assertTrue(shop.alter_bucket("shop a", w=None, timeout=10).changed)
        [info] = shop.buckets()
        self.assertEqual((info.n, info.properties), (2, {"sloppy": "false", "timeout": "10s"}))
        self.assertRaises(atoll.InvalidRequestError, shop.request, "DELETE", "/v1/buckets/shop%20a")
        self.assertEqual(hits.increment("k", 5).sum, 5)
        # The gateway does not learn of these changes until a request fails.
        self.run_atoll("bucket", "drop", "shop a", "--yes")
        self.run_atoll("bucket", "create", "shop a", "--kind", "counter", "--timeout", "10s")
        self.assertEqual(hits.increment("k").sum, 1)
        self.losing_responses().drop_bucket("shop a")
        self.assertRaises(atoll.BucketNotFoundError, hits.count, "k")


if __name__ == "__main__":
    unittest.main()
