"""The package against a testnet of its own: python3 -m unittest discover -s tests

ATOLL names the program, which must be built."""

import os
import subprocess
import sys
import tempfile
import threading
import unittest
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))

from atoll import Atoll, Problem, Siblings  # noqa: E402

PROGRAM = os.environ.get("ATOLL", str(HERE.parents[2] / "target/release/atoll"))


class AgainstATestnet(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        home = tempfile.TemporaryDirectory()
        cls.addClassCleanup(home.cleanup)
        cls.environment = {**os.environ, "ATOLL_HOME": home.name}
        for name in ("ATOLL_CLUSTER", "ATOLL_TESTNET"):
            cls.environment.pop(name, None)
        cls.addClassCleanup(cls.run_atoll, "testnet", "down")
        cls.run_atoll("testnet", "up", "--nodes", "3", "--base-port", "18000", "--allow-faults")
        for kind in ("counter", "set", "strong"):
            cls.run_atoll("bucket", "create", kind, "--kind", kind)
        lines = cls.run_atoll("testnet", "env").splitlines()
        variables = dict(line.removeprefix("export ").split("=", 1) for line in lines)
        os.environ.update({name: variables[name].strip("'") for name in ("ATOLL_HTTP", "ATOLL_CURL")})
        cls.atoll = Atoll.from_environment()
        cls.atoll._patience = 60  # a busy disk stalls for seconds
        cls.addClassCleanup(cls.atoll.close)

    @classmethod
    def run_atoll(cls, *arguments: str) -> str:
        ran = subprocess.run([PROGRAM, *arguments], env=cls.environment, capture_output=True, text=True, check=False)
        assert ran.returncode == 0, ran.stderr
        return ran.stdout

    def test_bytes_and_siblings(self) -> None:
        """Any bytes under any key; of siblings all are shown, and what replaces them replaces all."""
        bucket = self.atoll.bucket("default")
        for key in ("cart", "..", b"\xff\x00/", "ä b"):
            self.assertEqual(bucket.get(key).values, [])
            bucket.put(key, bytes(range(256)))
            bucket.put(key, "text")
            self.assertEqual(bucket.get(key).value, b"text")
        nothing = bucket.get("never")
        bucket.put("both", "apples", nothing)
        bucket.put("both", "pears", nothing)
        both = bucket.get("both")
        self.assertEqual(sorted(both.values), [b"apples", b"pears"])
        with self.assertRaises(Siblings):
            _ = both.value
        bucket.put("both", b"+".join(sorted(both.values)), both)
        self.assertEqual(bucket.get("both").value, b"apples+pears")
        bucket.delete("both")
        self.assertIsNone(bucket.get("both").value)
        self.assertIn(b"cart", set(bucket.keys("c")))

    def test_sets(self) -> None:
        tags = self.atoll.bucket("set")
        tags.add("photo", "sea", b"\xff")
        tags.remove("photo", "sea")
        self.assertEqual(tags.members("photo"), {b"\xff"})
        with self.assertRaises(Problem) as refused:
            tags.put("photo", "a register's")
        self.assertEqual((refused.exception.status, refused.exception.effect), (409, "not applied"))

    def test_strong_keys_compare_before_they_set(self) -> None:
        """`seen` was ignored: the second of two writers replaced a value that it had never seen."""
        seats = self.atoll.bucket("strong")
        free = seats.get("12A")
        seats.put("12A", "ann", free)
        with self.assertRaises(Problem) as refused:
            seats.put("12A", "ben", free)
        self.assertEqual((refused.exception.status, seats.get("12A").value), (412, b"ann"))

    def test_strong_keys_that_are_old_can_be_changed(self) -> None:
        """After 64 changes and a restart every put ended with `outcome forgotten`. A number was read as 0."""
        bank = self.atoll.bucket("strong")
        for number in range(70):
            bank.put("ann", str(number))
        self.run_atoll("testnet", "restart", "all")
        bank.put("ann", "100")
        bank.increment("ann", 5)
        self.assertEqual(bank.count("ann"), 105)

    def test_sessions(self) -> None:
        """With one answer each, a reader could meet an owner that has not heard of the write. In a session never."""
        bucket = self.atoll.bucket("default", r=1, w=1).session()
        for number in range(50):
            bucket.put("own", str(number))
            self.assertEqual(bucket.get("own").value, str(number).encode())

    def test_a_counter_survives_a_partition(self) -> None:
        """Four threads count while a node is cut off and comes back: each increment is repeated, and counts once."""
        counters = self.atoll.bucket("counter", timeout="300ms")

        def count() -> None:
            for _ in range(50):
                counters.increment("visits")

        threads = [threading.Thread(target=count) for _ in range(4)]
        for thread in threads:
            thread.start()
        self.run_atoll("testnet", "fault", "add", "isolate", "n1")
        self.run_atoll("testnet", "heal")
        for thread in threads:
            thread.join()
        self.assertEqual(self.atoll.bucket("counter", r="all").count("visits"), 200)


if __name__ == "__main__":
    unittest.main()
