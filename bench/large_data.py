#!/usr/bin/env python3
"""Measures what grows with the number of keys on one node: memory, disk, start-up time and latency.

Loads two data sets, each into a new node with one replica: values of 100 bytes, and JSON documents
of 1 to 4 KiB. At each checkpoint, it kills the node, starts it and verifies a sample of the keys.
It prints a table, and keeps results.json and sizing.svg in DIR up to date. Requires Linux.

Example: bench/large_data.py target/release/atoll --dir /var/tmp/large --small-keys 20M --minutes 60

Exit codes: 0 success, 1 a command or a measurement failed, 2 invalid arguments, 11 a key was lost.
"""

import argparse
import contextlib
import json
import math
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

KEY = b"bench:%010d"  # the names that `atoll bench run` reads
TITLES = {"small": "100-byte values", "json": "JSON, 1 to 4 KiB"}
FREE_BYTES_MIN = 1 << 30  # a load ends when less disk space is left
READ_SECONDS = 3


class Failure(Exception):
    """A command failed, or its result was wrong."""


def generate_values(data_set, count):
    """Returns JSON values with random IDs and text in a Zipfian vocabulary."""
    rng = random.Random(1)
    vocabulary = ["".join(rng.choices("etaoinshrdlucmfwypvbgk", range(22, 0, -1), k=rng.randint(3, 9)))
                  for _ in range(3000)]
    words = rng.choices(vocabulary, [1 / rank for rank in range(1, 3001)], k=50_000)

    def text(length):
        start = rng.randrange(len(words) - length)
        return " ".join(words[start:start + length])

    def session():
        return ('{"user":%d,"token":"%032x","seen":%d,"note":"%s' % (
            rng.randrange(10**8), rng.getrandbits(128), 1_790_000_000 + rng.randrange(10**7),
            text(12)))[:98] + '"}'

    def item():
        return ('{"sku":"%08x","title":"%s","quantity":%d,"price":%.2f,"currency":"EUR",'
                '"status":"%s","updated":"2026-%02d-%02dT%02d:%02d:00Z"}') % (
            rng.getrandbits(32), text(5), rng.randint(1, 9), rng.random() * 200,
            rng.choice(["open", "paid", "shipped"]), rng.randint(1, 12), rng.randint(1, 28),
            rng.randrange(24), rng.randrange(60))

    def order():  # LZ4 compresses these to about half
        items = ",".join(item() for _ in range(rng.randint(6, 24)))
        return '{"id":"%032x","customer":%d,"items":[%s]}' % (
            rng.getrandbits(128), rng.randrange(10**8), items)

    return [(session() if data_set == "small" else order()).encode() for _ in range(count)]


class Node:
    """A testnet of one node, which the user's other commands do not see."""

    def __init__(self, options, data_set, keys):
        self.atoll, self.data_set = options.atoll, data_set
        self.environment = dict(os.environ, ATOLL_HOME=str(options.dir / "home"),
                                ATOLL_CLUSTER=data_set, ATOLL_TESTNET=data_set)
        self.versions = bytearray(keys)  # the number of overwrites of each key, modulo 256
        # There are enough values that no compression window sees one twice.
        self.values = generate_values(data_set, min(keys, 20_000))
        up = self.json("testnet up --nodes 1 --replicas 1 --base-port", options.base_port)
        self.pid, self.data = up["nodes"][0]["pid"], Path(up["directory"], "n1", "data")

    def command(self, words, *more):
        return [self.atoll, *words.split(), *map(str, more)]

    def run(self, words, *more, input=b""):
        done = subprocess.run(self.command(words, *more), env=self.environment, input=input,
                              capture_output=True)
        if done.returncode != 0:
            raise Failure(f"`atoll {words}` failed: {done.stderr.decode().strip()}")
        return done.stdout

    def json(self, words, *more):
        return json.loads(self.run(words, *more, "-o", "json"))

    def line(self, index):
        """Returns a key and its value, which is a function of the key's number and version."""
        choice = (index * 2_654_435_761 >> 8) + self.versions[index]
        return KEY % index + b"\t" + self.values[choice % len(self.values)]

    def put(self, lines, flags):
        """Stores all lines. A retry reads first, so that it leaves no siblings."""
        for attempts_left in reversed(range(20)):
            try:
                return self.run(f"mput - --timeout 60s -o plain {flags}", input=b"\n".join(lines) + b"\n")
            except Failure:
                if not attempts_left:
                    raise
                flags = flags.replace("--blind", "")
                time.sleep(0.5)

    def load(self, indexes, flags="", seconds=math.inf):
        """Writes a prefix of these keys through three clients. Returns its keys and bytes."""
        step = min(20_000, 4_000_000 // len(self.values[0]))
        starts, sizes = iter(range(0, len(indexes), step)), []
        deadline, self.is_loading = time.monotonic() + seconds, True

        def client():
            while self.is_loading and (start := next(starts, None)) is not None:
                lines = [self.line(index) for index in indexes[start:start + step]]
                self.put(lines, flags)
                sizes.append((len(lines), sum(map(len, lines)) - len(lines)))
                if time.monotonic() > deadline or self.free_bytes() < FREE_BYTES_MIN:
                    self.is_loading = False

        with ThreadPoolExecutor(3) as pool:
            try:
                for finished in [pool.submit(client) for _ in range(3)]:
                    finished.result()
            finally:
                self.is_loading = False
        return tuple(map(sum, zip(*sizes)))

    def gets(self, keys, concurrency=1, limit=f"--for {READ_SECONDS}s"):
        """Measures random gets of the first keys."""
        reads = self.json(f"bench run --no-preload --read-ratio 1 --warmup 0s --timeout 30s {limit}",
                          "--bucket", "default", "--keys", min(keys, 10_000_000), "-c", concurrency,
                          "--seed", random.randrange(10**9))["reads"]
        return {"count": reads["count"], "failed": reads["failed"], "per_s": reads["per_s"],
                "p50_ms": reads["latency_ms"]["p50"], "p99_ms": reads["latency_ms"]["p99"]}

    def usage(self):
        """Returns the CPU seconds, the memory and the I/O counters of the process."""
        process = Path(f"/proc/{self.pid}")
        usage = {}
        for line in ((process / "io").read_text() + (process / "status").read_text()).splitlines():
            name, _, value = line.partition(":")
            if name in ("rchar", "wchar", "syscr", "read_bytes", "VmRSS", "VmHWM"):
                usage[name] = int(value.split()[0]) * (1024 if name.startswith("Vm") else 1)
        ticks = (process / "stat").read_text().rsplit(")", 1)[1].split()[11:13]
        return usage | {"cpu": sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")}

    @contextlib.contextmanager
    def cost(self):
        """Yields a dictionary that afterwards holds the increase of each counter of `usage`."""
        spent, before = {}, self.usage()
        yield spent
        spent.update({name: value - before[name] for name, value in self.usage().items()})

    def settle(self):
        """Waits for up to a minute until compaction and background scans rest."""
        for _ in range(60):
            with self.cost() as spent:
                time.sleep(1)
            if spent["rchar"] + spent["wchar"] < 200_000:
                return

    def files(self):
        """Yields the path and the allocated size of each file that still exists."""
        for directory, _, names in os.walk(self.data):
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    yield Path(directory, name), Path(directory, name).stat().st_blocks * 512

    def disk_bytes(self):
        return sum(size for _, size in self.files())

    def free_bytes(self):
        return shutil.disk_usage(self.data).free

    def evict_page_cache(self):
        for path, _ in self.files():
            with contextlib.suppress(FileNotFoundError), open(path) as file:
                os.fdatasync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def restart(self):
        """Kills the node, empties its page cache and starts it. Returns the time to a read."""
        self.run("testnet kill n1")
        self.evict_page_cache()
        started = time.monotonic()
        self.run("testnet start n1")
        self.run("mget --timeout 60s", (KEY % 0).decode())
        seconds = time.monotonic() - started
        self.pid = self.json("testnet status")["nodes"][0]["pid"]
        return seconds

    def verify(self, keys, latest):
        """Reads random keys and the latest ones, and exits if one lacks its value."""
        sample = {*random.sample(range(keys), min(keys, 10_000)), *latest[-2000:]}
        names = b"".join(KEY % index + b"\n" for index in sample)
        found = subprocess.run(self.command("mget - --timeout 60s -o plain"), input=names,
                               env=self.environment, stdout=subprocess.PIPE).stdout.splitlines()
        wrong = {line.split(b"\t")[0] for line in set(found) ^ set(map(self.line, sample))}
        if wrong:
            print(f"after the kill, {len(wrong)} of {len(sample)} sampled keys are missing or have "
                  f"a wrong value, e.g. {min(wrong).decode()}", file=sys.stderr)
            sys.exit(11)
        return len(sample)

    @contextlib.contextmanager
    def page_cache_limit(self, limit):
        """Moves the process into a new memory cgroup for a while. Yields whether that is allowed."""
        paths = dict(line.split(":")[1:] for line in Path("/proc/self/cgroup").read_text().split())
        if "memory" in paths:
            own = parent = Path("/sys/fs/cgroup/memory" + paths["memory"])
            limit_file = "memory.limit_in_bytes"
        else:  # in version 2, only the root has both processes and children with limits
            own, limit_file = Path("/sys/fs/cgroup" + paths[""]), "memory.high"
            parent = own if paths[""] == "/" else own.parent
        group = parent / f"atoll-large-data-{self.pid}"
        with contextlib.ExitStack() as cleanup:
            is_limited = False
            with contextlib.suppress(OSError):
                group.mkdir()
                cleanup.callback(group.rmdir)
                (group / limit_file).write_text(str(limit))
                (group / "cgroup.procs").write_text(str(self.pid))
                cleanup.callback((own / "cgroup.procs").write_text, str(self.pid))
                is_limited = True
            yield is_limited

    def threads_waiting_for_disk(self):
        """Returns the number of threads in uninterruptible sleep: the depth of blocking reads."""
        waiting = 0
        for task in Path(f"/proc/{self.pid}/task").iterdir():
            with contextlib.suppress(OSError):
                waiting += (task / "stat").read_text().rsplit(") ", 1)[1].startswith("D")
        return waiting


def sampled(work, measure, interval):
    """Returns the result of `work`, and the highest value of `measure` while it runs."""
    with ThreadPoolExecutor(1) as pool:
        running, highest = pool.submit(work), measure()
        while not running.done():
            time.sleep(interval)
            highest = max(highest, measure())
        return running.result(), highest


def beside(work, measure):
    """Returns the result of `measure`, while `work` is repeated in another thread."""
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(measure)
        while not running.done():
            work()
        return running.result()


def checkpoint(node, before, target, seconds):
    """Loads keys up to `target`, restarts the node, and returns the measurements of both."""
    with node.cost() as spent:
        started = time.monotonic()
        puts, size = node.load(range(before["keys"], target), "--blind", seconds)
        load_s = time.monotonic() - started
        node.settle()
    keys = before["keys"] + puts
    results = {
        "keys": keys, "logical_bytes": before["logical_bytes"] + size, "load_s": load_s,
        "puts_per_s": puts / load_s, "cpu_us_per_put": spent["cpu"] * 1e6 / puts,
        "written_per_logical_byte": spent["wchar"] / size, "reads_per_new_key": spent["syscr"] / puts,
        "disk_bytes": node.disk_bytes(), "largest_file_bytes": max(size for _, size in node.files()),
        "load_peak_rss_bytes": node.usage()["VmHWM"],
    }
    results["start_s"], usage = node.restart(), node.usage()
    results |= {"start_cpu_s": usage["cpu"], "start_read_bytes": usage["rchar"],
                "start_rss_bytes": usage["VmRSS"], "open_files": len(os.listdir(f"/proc/{node.pid}/fd"))}
    node.evict_page_cache()
    return results | {"cold_gets": node.gets(keys, limit="--ops 1000"), "verified_keys": node.verify(keys, range(keys))}


def io_cost(spent):
    return {"cpu_s": spent["cpu"], "read_bytes": spent["rchar"], "written_bytes": spent["wchar"]}


def list_and_drop(node, keys, options):
    node.run(f"bucket create tiny-{keys} --kind register")
    node.put([b"k%d\tv" % index for index in range(10)], f"--bucket tiny-{keys}")
    with node.cost() as listing:
        listed = node.run(f"keys --bucket tiny-{keys} --all --timeout 60s -o plain").splitlines()
    if len(listed) != 10:
        raise Failure(f"the listing has {len(listed)} of 10 keys")
    with node.cost() as drop:
        node.run(f"bucket drop tiny-{keys} --yes")
        time.sleep(1)  # the node purges in the background
        node.settle()
    return {"list_10_keys": io_cost(listing), "drop_10_keys": io_cost(drop)}


def expire(node, keys, options):
    def expired():
        return node.json("status")["nodes"][0]["status"]["expired"]

    node.run(f"bucket create brief-{keys} --kind register --ttl 1s")
    before = expired()
    with node.cost() as spent:
        node.put([b"k%d\tv" % index for index in range(1000)], f"--bucket brief-{keys} --blind")
        time.sleep(10)
    return {"expire_1000_keys_in_10_s": {"deleted": expired() - before, "read_bytes": spent["rchar"]}}


def cold_reads(node, keys, options):
    with node.page_cache_limit(options.page_cache_mib << 20) as is_limited:
        if not is_limited:
            return {"cold_reads": "skipped: no writable memory cgroup"}
        node.evict_page_cache()
        hot = node.gets(1)
        with node.cost() as spent:
            one = node.gets(keys)
        many, depth = sampled(lambda: node.gets(keys, 64), node.threads_waiting_for_disk, 0.02)
        listing = "keys --prefix none --timeout 60s"
        return {
            "hot_key": hot,
            "cold_gets_1_in_flight": one | {"disk_bytes_per_get": spent["read_bytes"] / one["count"]},
            "cold_gets_64_in_flight": many | {"threads_waiting_for_disk": depth},
            "hot_key_beside_cold_gets": beside(lambda: node.gets(keys, 64), lambda: node.gets(1)),
            "hot_key_beside_listing": beside(lambda: node.run(listing), lambda: node.gets(1)),
        }


def back_up(node, keys, options):
    """Takes a full backup beside a client, overwrites 1 % of the keys and takes an incremental one."""
    if node.free_bytes() < 1.25 * node.disk_bytes() + FREE_BYTES_MIN:
        return {"backup": "skipped: too little disk space"}
    directory = options.dir / "backups"

    def backup(*arguments):
        started = time.monotonic()
        summary = node.json("cluster backup", *arguments)
        return {"bytes": summary["bytes"], "copied_bytes": summary["copied_bytes"],
                "seconds": time.monotonic() - started}

    directory.mkdir()
    try:
        node.evict_page_cache()
        hot = []
        full = beside(lambda: hot.append(node.gets(1)), lambda: backup(directory / "full"))
        node.load(random.sample(range(keys), math.ceil(keys / 100)))
        node.settle()
        return {"full_backup": full, "hot_key_beside_backup": max(hot, key=lambda it: it["p99_ms"]),
                "incremental_backup": backup(directory / "next", "--incremental", directory / "full")}
    finally:
        shutil.rmtree(directory)


def overwrite(node, keys, options):
    """Overwrites random keys with a limited page cache, then kills the node and verifies a sample."""
    seconds, latest, disk = options.overwrite_minutes * 60, [], [node.disk_bytes()]

    def work(until):
        puts = size = 0
        while time.monotonic() < until:
            if node.free_bytes() < 2 * FREE_BYTES_MIN:
                raise Failure("the overwrites have filled the disk")
            # The keys of a round are distinct, because concurrent writes would leave siblings.
            latest[:] = random.sample(range(keys), min(keys, 60_000))
            for index in latest:
                node.versions[index] = (node.versions[index] + 1) % 256
            puts, size = puts + len(latest), size + node.load(latest)[1]
        return puts, size

    node.environment["ATOLL_MEMORY_LIMIT"] = f"{options.memory_limit_mib}MiB"
    node.restart()
    # The group is also charged for the memory that the process allocates from now on.
    group_bytes = (options.page_cache_mib + options.memory_limit_mib) << 20
    with node.page_cache_limit(group_bytes) as is_limited, node.cost() as spent:
        started, parts = time.monotonic(), []
        for part in range(1, 13):
            written, peak = sampled(lambda: work(started + seconds * part / 12), node.disk_bytes, 0.5)
            parts.append(written)
            disk.append(peak)
            print(f"{node.data_set}: {part}/12: {written[0]:,} overwrites, {peak:,} bytes of disk", file=sys.stderr)
    (puts, size), seconds = map(sum, zip(*parts)), time.monotonic() - started
    peak_rss = node.usage()["VmHWM"]
    if peak_rss > options.memory_limit_mib << 20:
        raise Failure(f"the node used {peak_rss >> 20} MiB, which exceeds its memory limit")
    node.restart()
    return {"overwrites": {
        "per_key": puts / keys, "per_s": puts / seconds, "cpu_us_per_put": spent["cpu"] * 1e6 / puts,
        "written_per_logical_byte": spent["wchar"] / size, "page_cache_is_limited": is_limited,
        "peak_disk_growth": {f"part_{part}": peak / disk[0] for part, peak in enumerate(disk[1:], 1)},
        "peak_rss_bytes": peak_rss, "verified_keys": node.verify(keys, latest)}}


def measure(node, keys, options, checkpoints, save):
    """Appends the checkpoints of one data set. Returns the number of failed measurements."""
    last, seconds_left, failures = {"keys": 0, "logical_bytes": 0}, options.minutes * 60, 0
    empty = {"empty_rss_bytes": node.usage()["VmRSS"]}
    for target in sorted({it for it in [*options.checkpoints, options.details_at, keys] if 0 < it <= keys}):
        last = checkpoint(node, last, target, seconds_left) | empty
        checkpoints.append(last)
        save(last)
        seconds_left -= last["load_s"]
        is_last = last["keys"] == keys or last["keys"] < target or seconds_left <= 0
        is_detailed = target == options.details_at or (is_last and last["keys"] < options.details_at)
        steps = [list_and_drop, expire, cold_reads, back_up] if is_detailed else []
        # Overwrites would change the disk usage of later checkpoints.
        for step in steps + [overwrite] * (is_last and options.overwrite_minutes > 0):
            node.settle()
            try:
                results = step(node, last["keys"], options)
            except (Failure, OSError) as error:  # continue, so that hours of loading are not lost
                results, failures = {step.__name__: f"FAILED: {error}"}, failures + 1
                node.run("testnet start n1")
                node.restart()
            last |= results
            save(results)
        if is_last:
            return failures


# The title of each panel, its unit, and the results of its solid and its dashed line.
PANELS = [
    ("Memory in MB: after a start (solid), peak of the load (dashed)", 1e6,
     ["start_rss_bytes", "load_peak_rss_bytes"]),
    ("Disk in GB: data directory (solid), keys and values (dashed)", 1e9, ["disk_bytes", "logical_bytes"]),
    ("Start after kill -9 in seconds: elapsed (solid), CPU time (dashed)", 1, ["start_s", "start_cpu_s"]),
    ("Uncached get in ms: median (solid), 99th percentile (dashed)", 1,
     ["cold_gets.p50_ms", "cold_gets.p99_ms"]),
]
STYLE = """text { fill: #5b6875; font: 12px system-ui, sans-serif; }
.heading { fill: #16202a; font-size: 12px; font-weight: 600; } line { stroke: #d9dfe5; }
.small { stroke: #1d5fd1; fill: #1d5fd1; } .json { stroke: #b8500a; fill: #b8500a; }
polyline.small, polyline.json { fill: none; stroke-width: 2; } .dashed { stroke-dasharray: 5 4; }"""


def chart(data_sets):
    """Returns an SVG file with four panels over the logarithm of the number of keys."""
    points = {name: [dict(flattened(at)) for at in results] for name, results in data_sets.items()}
    everything = [at for results in points.values() for at in results]
    fewest, most = (math.log10(select(at["keys"] for at in everything)) for select in (min, max))
    parts = []
    for index, name in enumerate(points):
        parts.append(f'<circle class="{name}" cx="{62 + 180 * index}" cy="16" r="4"/>'
                     f'<text x="{74 + 180 * index}" y="20">{TITLES[name]}</text>')
    for index, (title, unit, lines) in enumerate(PANELS):
        left, top = 58 + 508 * (index % 2), 66 + 300 * (index // 2)
        highest = max(max(at[line] for at in everything for line in lines) / unit, 1e-6)
        step = next(digit * 10 ** math.floor(math.log10(highest / 5)) for digit in (1, 2, 5, 10)
                    if digit * 10 ** math.floor(math.log10(highest / 5)) >= highest / 5)
        ticks = math.ceil(highest / step)

        def x(keys):
            return round(left + 430 * (math.log10(keys) - fewest + 0.1) / (most - fewest + 0.2), 1)

        def y(value):
            return round(top + 218 * (1 - value / (ticks * step)), 1)

        parts.append(f'<text class="heading" x="{left}" y="{top - 14}">{title}</text>'
                     f'<text x="{left + 215}" y="{top + 255}" text-anchor="middle">keys on the node (log)</text>')
        for value in (step * tick for tick in range(ticks + 1)):
            parts.append(f'<line x1="{left}" x2="{left + 430}" y1="{y(value)}" y2="{y(value)}"/>'
                         f'<text x="{left - 7}" y="{y(value) + 4}" text-anchor="end">{value:g}</text>')
        for keys in (digit * 10**power for power in range(10) for digit in (1, 2, 5)):
            if left <= x(keys) <= left + 430:
                label = f"{keys / 1e6:g}M" if keys >= 1e6 else f"{keys / 1e3:g}k"
                parts.append(f'<line x1="{x(keys)}" x2="{x(keys)}" y1="{top}" y2="{top + 218}"/>'
                             f'<text x="{x(keys)}" y="{top + 236}" text-anchor="middle">{label}</text>')
        for name, results in points.items():
            for line, style in zip(lines, ["solid", "dashed"]):
                corners = [(x(at["keys"]), y(at[line] / unit)) for at in results]
                path = " ".join(f"{across},{down}" for across, down in corners)
                parts.append(f'<polyline class="{name} {style}" points="{path}"/>')
                parts += [f'<circle class="{name}" cx="{across}" cy="{down}" r="3"/>' for across, down in corners]
    return "\n".join([
        '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 1016 632" role="img" '
        'aria-label="Memory, disk, start-up time and latency by the number of keys">',
        f'<style>{STYLE}</style><rect width="1016" height="632" fill="#fff"/>', *parts, "</svg>\n"])


def flattened(results, prefix=""):
    """Yields the dotted name and the value of each result."""
    for name, value in results.items():
        yield from flattened(value, f"{prefix}{name}.") if isinstance(value, dict) else [(prefix + name, value)]


def cell(value):
    return value if isinstance(value, str) else f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def count(text):
    """Parses 5000, 100k or 1M."""
    return int(text.replace("k", "000").replace("M", "000000"))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("atoll", type=os.path.realpath, help="path of the atoll executable")
    add("--dir", type=lambda path: Path(path).resolve(), required=True,
        help="new or empty directory, not on a tmpfs, for the data and the results")
    add("--small-keys", type=count, default="2M", help="keys with 100-byte values; 0 skips them (%(default)s)")
    add("--json-keys", type=count, default="300k", help="keys with JSON values; 0 skips them (%(default)s)")
    add("--minutes", type=float, default=1.5, help="time limit for the load of each data set (%(default)s)")
    add("--checkpoints", type=lambda text: list(map(count, text.split(","))), default="1M,2M,5M,10M,20M,50M,100M",
        help="key counts at which the node is killed and measured, besides the end (%(default)s)")
    add("--details-at", type=count, default="20M",
        help="key count at which listing, expiry, cold reads and backup are measured, at the latest at the end (%(default)s)")
    add("--page-cache-mib", type=int, default=64, help="page cache of the node during cold reads and overwrites (%(default)s)")
    add("--memory-limit-mib", type=int, default=1024, help="memory limit during the overwrites (%(default)s)")
    add("--overwrite-minutes", type=float, default=0.5,
        help="duration of the random overwrites of each data set; 0 skips them (%(default)s)")
    add("--base-port", type=int, default=7401, help="lowest UDP port to use (%(default)s)")
    add("--keep-data", action="store_true", help="keep the stopped testnets, for use with ATOLL_HOME=DIR/home")
    options = parser.parse_args()
    sizes = {name: keys for name, keys in [("small", options.small_keys), ("json", options.json_keys)] if keys > 0}
    if not sizes:
        parser.error("--small-keys and --json-keys cannot both be 0")
    options.dir.mkdir(parents=True, exist_ok=True)
    if any(options.dir.iterdir()):
        parser.error(f"{options.dir} is not empty; the results of an earlier run are never overwritten")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    report, failures = {"complete": False, "data_sets": {}}, 0

    def save(new_results):
        for name, value in flattened(new_results):
            print(f"{data_set}: {name}: {cell(value)}", file=sys.stderr)
        for name, text in [("results.json", json.dumps(report, indent=2)), ("sizing.svg", chart(report["data_sets"]))]:
            (options.dir / "new").write_text(text)
            (options.dir / "new").replace(options.dir / name)

    for data_set, keys in sizes.items():
        node, keeps_data = Node(options, data_set, keys), True  # after an error, the data is evidence
        try:
            failures += measure(node, keys, options, report["data_sets"].setdefault(data_set, []), save)
            keeps_data = options.keep_data or failures > 0
        finally:
            node.run("testnet down" if keeps_data else "testnet down --remove")
    report["complete"] = failures == 0
    save({})
    columns = [{"": TITLES[name], **dict(flattened(at))} for name in sizes for at in report["data_sets"][name]]
    for name in dict.fromkeys(name for column in columns for name in column):
        print(f"{name:50}", *(f"{cell(column.get(name, '-')):>17}" for column in columns))
    return 1 if failures else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failure as failure:
        sys.exit(str(failure))
