"""Tests of rate limits and quotas against scripted servers. Sleeps are recorded, not taken."""

import json
import unittest
from collections.abc import Callable
from unittest import mock

import pytest
from support import Call, Exchange, Server

import atoll

RECEIPT = {"guarantee": "linearizable"}
READ = {"schema": "atoll.get/v1", "kind": "lww", "values": [], "context": "c", "receipt": RECEIPT}
WRITTEN = {"schema": "atoll.put/v1", "kind": "register", "receipt": RECEIPT}
LOCK = {"schema": "atoll.lock/v1", "token": 1, "ttl_ms": 600_000, "receipt": RECEIPT}
PAGE = {"schema": "atoll.changes/v1", "changes": [], "cursor": "c", "caught_up": True}

CALLS: dict[str, Callable[[atoll.Bucket], object]] = {
    "get": lambda bucket: bucket.get("k"),
    "put": lambda bucket: bucket.put("k", "v"),
    "increment": lambda bucket: bucket.increment("k"),
    "get_many": lambda bucket: bucket.get_many(["k"]),
    "put_many": lambda bucket: bucket.put_many({"k": "v"}),
    "keys": lambda bucket: next(bucket.keys()),
    "lock": lambda bucket: bucket.lock("k", wait=1).acquire(),
    "watch": lambda bucket: next(bucket.watch("k")),
    "log": lambda bucket: next(bucket.log("k").follow()),
    "feed": lambda bucket: next(bucket.changes(follow=True)),
}


def problem(status: int, title: str, **fields: object) -> dict:
    return {"type": "urn:atoll:test", "status": status, "title": title, **fields}


def limited(seconds: int) -> dict:
    return problem(429, "rate limited", transient=True, retry_after_ms=seconds * 1000)


DENIED = problem(403, "not permitted")


def answer(exchange: Exchange, document: dict) -> None:
    if exchange.calls:
        exchange.answer_calls(lambda _: document)
    else:
        exchange.reply(document.get("status", 200), json.dumps(document).encode())


def limited_stream(exchange: Exchange) -> None:
    event = f"event: problem\ndata: {json.dumps(limited(600))}\n\n"
    exchange.reply(200, event.encode(), {"Content-Type": "text/event-stream"})


class LimitTest(unittest.TestCase):
    def setUp(self) -> None:
        self.sleeps: list[float] = []
        self.on_sleep: Callable[[], object] = lambda: None

        async def record(_runtime: object, seconds: float) -> None:
            self.sleeps.append(seconds)
            self.on_sleep()

        self.enterContext(mock.patch("atoll._blocking_runtime.BlockingRuntime.sleep", record))

    def serve(self, *steps: dict | Callable[[Exchange], object]) -> atoll.Bucket:
        """Answers one request with each step, and denies all others and those to a spare."""
        remaining = iter(steps)

        def script(exchange: Exchange) -> None:
            step = next(remaining, DENIED)
            step(exchange) if callable(step) else answer(exchange, step)

        self.sleeps.clear()
        self.server = Server(self, script)
        self.spare = Server(self, lambda exchange: answer(exchange, DENIED))
        urls = [self.server.url, self.spare.url]
        return atoll.Atoll(urls, "token", 100, attempt_timeout=30, discover=False).bucket("b")

    def assert_requests(self, count: int) -> None:
        assert (len(self.server.requests), len(self.spare.requests)) == (count, 0)

    def test_call_waits_for_the_rate_limit_and_stays_on_its_gateway(self) -> None:
        for name, call in CALLS.items():
            with self.subTest(name):
                with pytest.raises(atoll.PermissionDeniedError):
                    call(self.serve(limited(30)))
                assert sum(self.sleeps) >= 30
                self.assert_requests(2)

    def test_call_fails_at_once_if_the_wait_would_pass_its_deadline(self) -> None:
        for name, call in CALLS.items():
            with self.subTest(name):
                with pytest.raises(atoll.UnavailableError) as raised:
                    call(self.serve(limited(600)))
                error = raised.value
                assert isinstance(error, atoll.RateLimitedError)
                assert (error.retry_after, error.effect) == (600, "not applied")
                assert self.sleeps == []
                self.assert_requests(1)

    def test_batch_repeats_the_keys_that_can_wait_after_the_longest_wait(self) -> None:
        first = {b"done": WRITTEN, b"soon": limited(5), b"later": limited(30), b"no": limited(600)}

        def by_value(call: Call) -> dict:
            return first[call.body]

        bucket = self.serve(lambda exchange: exchange.answer_calls(by_value), WRITTEN)
        with pytest.raises(atoll.BatchError) as raised:
            bucket.put_many({value: value for value in first})
        assert [key for key, _ in raised.value.failures] == [b"no"]
        assert [call.body for call in self.server.calls[4:]] == [b"soon", b"later"]
        assert sum(self.sleeps) >= 30

    def test_unsent_writes_of_a_batch_fail_with_the_rate_limit(self) -> None:
        outcomes = iter([WRITTEN] * 255 + [limited(600)])
        bucket = self.serve(lambda exchange: exchange.answer_calls(lambda _: next(outcomes)))
        with pytest.raises(atoll.BatchError) as raised:
            bucket.put_many({str(number): "v" for number in range(257)})
        assert [error.retry_after for _, error in raised.value.failures] == [600, 600]
        self.assert_requests(1)

    def test_established_stream_waits_beyond_the_timeout(self) -> None:
        with pytest.raises(atoll.PermissionDeniedError):
            next(self.serve(limited_stream).watch("k"))
        assert sum(self.sleeps) >= 600
        self.assert_requests(2)

    def test_stream_fails_at_once_if_the_wait_would_pass_its_idle_timeout(self) -> None:
        stream = self.serve(limited_stream).watch("k", idle_timeout=60)
        with pytest.raises(atoll.RateLimitedError):
            next(stream)
        assert self.sleeps == []

    def test_closing_a_stream_ends_its_wait(self) -> None:
        stream = self.serve(limited_stream).watch("k")
        self.on_sleep = stream.close
        assert list(stream) == []
        assert self.sleeps == [1]

    def test_followed_feed_waits_beyond_the_timeout(self) -> None:
        pages = self.serve({**PAGE, "receipt": RECEIPT}, limited(600)).changes(follow=True)
        with pytest.raises(atoll.PermissionDeniedError):
            list(pages)
        assert sum(self.sleeps) >= 600
        self.assert_requests(3)

    def test_lease_renewal_waits_for_the_rate_limit(self) -> None:
        waits = []

        async def record(_runtime: object, _event: object, seconds: float) -> bool:
            waits.append(seconds)
            return len(waits) == 2

        runtime = "atoll._blocking_runtime.BlockingRuntime"
        with mock.patch(f"{runtime}.wait", record), mock.patch(f"{runtime}.spawn") as spawn:
            self.serve(LOCK, limited(150)).lock("k").acquire()
            with pytest.raises(StopIteration):
                spawn.call_args.args[0].send(None)
        assert waits[1] >= 150
        self.assert_requests(2)

    def test_rate_limited_discovery_is_not_repeated(self) -> None:
        self.serve(limited(600))
        bucket = atoll.Atoll([self.server.url, self.spare.url], "token", 100).bucket("b")
        with pytest.raises(atoll.PermissionDeniedError):
            bucket.get("k")
        assert len(self.server.calls) == 1
        self.assert_requests(2)

    def test_exceeded_quota_is_no_conflict_and_is_not_repeated(self) -> None:
        bucket = self.serve(READ, problem(409, "quota exceeded", transient=False))
        with pytest.raises(atoll.QuotaExceededError) as raised:
            bucket.modify("k", lambda _: "v")
        assert not isinstance(raised.value, atoll.ConflictError)
        self.assert_requests(2)
