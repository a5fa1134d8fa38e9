"""Tests the client against a temporary testnet: python3 -m unittest discover -s tests

Set ATOLL to the path of the `atoll` executable. The default is target/release/atoll.
"""

import os
import subprocess
import sys
import tempfile
import threading
import unittest
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))

from atoll import Atoll, AtollError, SiblingsError  # noqa: E402

EXECUTABLE = os.environ.get("ATOLL", str(HERE.parents[2] / "target/release/atoll"))


class ClientTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        state_dir = tempfile.TemporaryDirectory()
        cls.addClassCleanup(state_dir.cleanup)
        cls.environment = {**os.environ, "ATOLL_HOME": state_dir.name}
        for name in ("ATOLL_CLUSTER", "ATOLL_TESTNET"):
            cls.environment.pop(name, None)
        cls.addClassCleanup(cls.run_atoll, "testnet", "down")
        cls.run_atoll("testnet", "up", "--nodes", "3", "--base-port", "18000", "--allow-faults")
        for kind in ("counter", "set", "strong"):
            cls.run_atoll("bucket", "create", kind, "--kind", kind)
        lines = cls.run_atoll("testnet", "env").splitlines()
        variables = dict(line.removeprefix("export ").split("=", 1) for line in lines)
        for name in ("ATOLL_HTTP", "ATOLL_CURL"):
            os.environ[name] = variables[name].strip("'")
        cls.atoll = Atoll.from_environment(timeout=60)  # a busy disk can stall for seconds
        cls.addClassCleanup(cls.atoll.close)

    @classmethod
    def run_atoll(cls, *arguments: str) -> str:
        command = [EXECUTABLE, *arguments]
        result = subprocess.run(command, env=cls.environment, capture_output=True, text=True)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def test_binary_keys_round_trip_and_put_resolves_siblings(self) -> None:
        bucket = self.atoll.bucket("default")
        for key in ("cart", "..", b"\xff\x00/", "ä b"):
            self.assertEqual(bucket.get(key).values, [])
            bucket.put(key, bytes(range(256)))
            bucket.put(key, "text")
            self.assertEqual(bucket.get(key).value, b"text")
        absent = bucket.get("missing")
        bucket.put("both", "apples", absent)
        bucket.put("both", "pears", absent)
        both = bucket.get("both")
        self.assertEqual(sorted(both.values), [b"apples", b"pears"])
        with self.assertRaises(SiblingsError):
            _ = both.value
        bucket.put("both", b"+".join(sorted(both.values)), both)
        self.assertEqual(bucket.get("both").value, b"apples+pears")
        bucket.delete("both")
        self.assertIsNone(bucket.get("both").value)
        self.assertIn(b"cart", set(bucket.keys("c")))

    def test_set_supports_add_and_remove_but_rejects_put(self) -> None:
        tags = self.atoll.bucket("set")
        tags.add("photo", "sea", b"\xff")
        tags.remove("photo", "sea")
        self.assertEqual(tags.members("photo"), {b"\xff"})
        with self.assertRaises(AtollError) as raised:
            tags.put("photo", "plain value")
        self.assertEqual((raised.exception.status, raised.exception.effect), (409, "not applied"))

    def test_strong_put_with_stale_previous_fails(self) -> None:
        bookings = self.atoll.bucket("strong")
        free = bookings.get("12A")
        bookings.put("12A", "ann", free)
        with self.assertRaises(AtollError) as raised:
            bookings.put("12A", "ben", free)
        self.assertEqual((raised.exception.status, bookings.get("12A").value), (412, b"ann"))

    def test_strong_key_is_writable_after_many_writes_and_a_restart(self) -> None:
        """A strong key retains 64 operation IDs. Beyond that, a write needs a fresh context."""
        bank = self.atoll.bucket("strong")
        for number in range(70):
            bank.put("ann", str(number))
        self.run_atoll("testnet", "restart", "all")
        bank.put("ann", "100")
        bank.increment("ann", 5)
        self.assertEqual(bank.count("ann"), 105)

    def test_session_reads_its_own_writes(self) -> None:
        """Without a session, R = W = 1 allows a read from an owner that lacks the write."""
        bucket = self.atoll.bucket("default", r=1, w=1).session()
        for number in range(50):
            bucket.put("own", str(number))
            self.assertEqual(bucket.get("own").value, str(number).encode())

    def test_increments_count_once_during_a_partition(self) -> None:
        """Four threads increment a counter while a node is isolated and then reconnected."""
        counters = self.atoll.bucket("counter", timeout="300ms")

        def increment() -> None:
            for _ in range(50):
                counters.increment("visits")

        threads = [threading.Thread(target=increment) for _ in range(4)]
        for thread in threads:
            thread.start()
        self.run_atoll("testnet", "fault", "add", "isolate", "n1")
        self.run_atoll("testnet", "heal")
        for thread in threads:
            thread.join()
        self.assertEqual(self.atoll.bucket("counter", r="all").count("visits"), 200)


if __name__ == "__main__":
    unittest.main()
