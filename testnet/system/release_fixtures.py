#!/usr/bin/env python3
"""Writes the fixtures of a release, or checks that a build reads those of every release.

Usage: .ci/fixtures check PATH-TO-ATOLL
       .ci/fixtures write PATH-TO-ATOLL

cli/tests/fixtures/README.md describes the files. The expected values are stated here, and do not
come from any build.
"""

import contextlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
import urllib.request
from pathlib import Path

FIXTURES = Path(__file__).resolve().parent.parent / "cli/tests/fixtures"
NODES = ["n1", "n2", "n3"]
LARGE = "".join(f"line{number:04}," for number in range(1000))  # compressed, and in the value log
OPERATION = "0123456789abcdef" * 2
SIBLINGS = r"\S+ left \S+ right"  # each value follows its dot
KINDS = ["register", "lww", "counter", "set", "flag", "max", "map", "strong"]
BUCKETS = {kind: f"--kind {kind}" for kind in KINDS} | {
    "rows": "--kind lww --sorted --index value --feed --feed-retention 365days",
    "logs": "--kind strong --sorted",
}

# Each item is a bucket and a command. These writes are in the full backup and in SSTables.
EARLY_WRITES = [
    ("register", "put siblings left --blind --via n1"),
    ("register", "put siblings right --blind --via n2"),
    ("register", f"put large {LARGE}"),
    ("register", "put deleted gone"),
    ("register", "put expired gone --ttl 1ms"),
    ("register", "put expiring kept --ttl 50years"),
    ("lww", "put key first"),
    ("counter", f"counter incr key 40 --operation {OPERATION}"),
    ("set", "set add key red green blue"),
    ("flag", "flag on key"),
    ("max", "max put key 7"),
    ("map", "map update key visits:counter+=5 tags:set+=sea address:map/city:lww=Kiel"),
    ("strong", "tx -e 'put ann 100' -e 'put ben 0'"),
    ("rows", "batch key -e 'put a 3' -e 'put b 2' -e 'put c 1' -e 'put d 0'"),
    ("logs", "log append key one"),
]
# These are in the incremental backup and in the WAL.
LATE_WRITES = [
    ("register", "del deleted"),
    ("lww", "put key second"),
    ("counter", "counter incr key 2"),
    ("set", "set rem key green"),
    ("flag", "flag on late"),
    ("max", "max put key 9"),
    ("map", "map update key visits:counter+=1 name:register=Ann"),
    ("strong", "tx -e 'incr ann -30' -e 'incr ben 30'"),
    ("rows", "del key --sort d"),
    ("logs", "log append key two"),
]
# The third field is a regular expression for the output, in which all white space is one space.
READS = [
    ("register", "get siblings", SIBLINGS),
    ("register", "get large --raw", LARGE),
    ("register", "get expiring --raw", "kept"),
    ("register", "keys --all", "((expiring|large|siblings) ?){3}"),
    ("lww", "get key --raw", "second"),
    ("counter", "counter get key", "42"),
    ("set", "set members key", "blue red"),
    ("flag", "get key", "on"),
    ("flag", "get late", "on"),
    ("max", "get key", "9"),
    ("map", "get key", "address:map/city:lww Kiel name:register Ann tags:set sea visits:counter 6"),
    ("strong", "get ann --raw", "70"),
    ("strong", "get ben --raw", "30"),
    ("rows", "range key", "a 3 b 2 c 1"),
    ("rows", "range key --by-value", "c 1 b 2 a 3"),
    ("logs", "log read key", r"\d+ one \d+ two"),
]
# The releases after 0.1.0 also have a bucket with a secondary index.
INDEXED = "bucket create indexed --kind lww --add-index size=/color,/size:number --timeout 20s"
INDEXED_WRITES = [f"""put {size} '{{"color": "red", "size": {size}}}'""" for size in [100, 9, 20]]
INDEXED_READ = ("indexed", "find size --eq red --keys-only", "9 20 100")
# An export does not carry the offsets of a log.
EXPORTED = [name for name in BUCKETS if name != "logs"]


class Sandbox:
    """A working directory with its own testnet."""

    def __init__(self, program, directory):
        self.program, self.dir = program, directory
        self.testnet = directory / "home/testnets/dev"
        self.env = {name: it for name, it in os.environ.items() if not name.startswith("ATOLL_")}
        self.env["ATOLL_HOME"] = str(directory / "home")
        self.env["ATOLL_RECOVERY_DELAY"] = "1s"  # a restored node otherwise waits for a minute

    def call(self, command):
        arguments = [self.program, *shlex.split(command)]
        return subprocess.run(arguments, cwd=self.dir, env=self.env, capture_output=True, text=True)

    def run(self, command, exit_code=0):
        result = self.call(command)
        assert result.returncode == exit_code, f"{command}: {result.returncode}\n{result.stderr}"
        return result.stdout if exit_code == 0 else result.stderr

    def json(self, command):
        return json.loads(self.run(f"{command} -o json"))

    def expect(self, bucket, command, pattern):
        output = " ".join(self.run(f"{command} --bucket {bucket} -o plain").split())
        assert re.fullmatch(pattern, output), f"{command} in {bucket}: {output!r}, not {pattern!r}"

    def wait_until_healthy(self):
        deadline = time.monotonic() + 120
        while self.call("status").returncode and time.monotonic() < deadline:
            time.sleep(0.2)
        self.run("status")

    def has_index(self):
        return (self.dir / "exports/indexed.jsonl").exists()

    def incarnations(self):
        return [node["incarnation"] for node in self.json("status")["nodes"]]

    def lock_token(self):
        return int(self.run("lock lock --bucket logs -- sh -c 'echo $ATOLL_LOCK_TOKEN'"))


@contextlib.contextmanager
def sandbox(program, fixture=None):
    with tempfile.TemporaryDirectory(prefix="atoll-fixtures-") as directory:
        box = Sandbox(program, Path(directory))
        if fixture:
            shutil.copytree(fixture, directory, dirs_exist_ok=True)
        try:
            yield box
        finally:
            box.call("testnet down --all")


def pack(box, name, archive):
    def select(entry):
        entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
        return None if Path(entry.name).name in ["log", "pid", "http"] else entry

    with tarfile.open(archive, "w:gz") as file:
        file.add(box.dir / name, name, filter=select)


def unpack(box, archive):
    subprocess.run(["tar", "-xzf", archive], cwd=box.dir, check=True)


def write(box):
    fixture = FIXTURES / box.run("--version").split()[1]
    if fixture.exists():
        sys.exit(f"error: {fixture} exists; the fixtures of a release never change")
    box.run("testnet up --nodes 3 --partitions 16 --base-port 17601 --allow-faults")
    for name, options in (BUCKETS | {"dropped": "--kind lww"}).items():
        box.run(f"bucket create {name} {options} --timeout 20s")
    box.run("bucket drop dropped --yes")
    for bucket, command in EARLY_WRITES:
        box.run(f"{command} --bucket {bucket}")
    box.run(INDEXED)
    for command in INDEXED_WRITES:
        box.run(f"{command} --bucket indexed")
    box.run("testnet restart --all")
    box.wait_until_healthy()
    box.run("changes --bucket rows --cursor feed.cursor")
    box.run("cluster backup backups/full")
    for bucket, command in LATE_WRITES:
        box.run(f"{command} --bucket {bucket}")
    positions = {
        "context": box.json("get siblings --bucket register --session ./session")["context"],
        "revision": box.json("get ann --bucket strong")["revision"],
        "range_page": box.json("range key --bucket rows --limit 1")["next"],
        "keys_page": box.json("keys --bucket strong --limit 1"),
        "find_page": box.json("find size --bucket indexed --keys-only --limit 1")["next"],
        "log_offset": int(box.run("log read key --bucket logs -o plain").split()[0]),
        "fencing_token": box.lock_token(),
        "api_token": box.run("serve token create fixture").strip(),
        "incarnations": box.incarnations(),
    }
    positions["keys_page"] = {name: positions["keys_page"][name] for name in ["keys", "next"]}
    box.run("cluster backup backups/incremental --incremental backups/full")
    (box.dir / "exports").mkdir()
    for name in [*EXPORTED, "indexed"]:
        box.run(f"export exports/{name}.jsonl --bucket {name}")

    box.run("testnet stop n3")
    box.run("put missed by-n3 --timeout 20s")
    box.run("testnet kill n1 n2")
    box.run("testnet down")
    positions["written_at_ms"] = int(time.time() * 1000)

    shutil.copytree(box.dir / "exports", fixture / "exports")
    for name in ["feed.cursor", "session"]:
        shutil.copy(box.dir / name, fixture)
    (fixture / "positions.json").write_text(json.dumps(positions, indent=2) + "\n")
    pack(box, "home", fixture / "testnet.tar.gz")
    pack(box, "backups", fixture / "backups.tar.gz")
    print(f"wrote {fixture}")


def check_data_directories(box):
    positions = json.loads((box.dir / "positions.json").read_text())
    unpack(box, "testnet.tar.gz")
    # Cursors and operation IDs expire, so the nodes continue at the time at which they stopped.
    offset = positions["written_at_ms"] - int(time.time() * 1000)
    for node in NODES:
        (box.testnet / node / "data/faults.toml").write_text(f"[clock]\nahead_ms = {offset}\n")
    box.run("testnet up")
    box.wait_until_healthy()
    assert box.incarnations() == positions["incarnations"], "a node has reported data loss"

    box.run(f"counter incr key 40 --operation {OPERATION} --bucket counter")  # must not count again
    for read in READS:
        box.expect(*read)
    box.expect("default", "get missed -r all --timeout 20s --raw", "by-n3")
    assert "dropped" not in box.run("bucket list -o plain")
    check_positions(box, positions)


def check_positions(box, positions):
    box.expect("register", "get siblings --session ./session", SIBLINGS)
    box.run(f"put siblings merged --bucket register --context={positions['context']}")
    box.expect("register", "get siblings --raw", "merged")
    for exit_code in [0, 8]:
        box.run(f"put ann 1 --bucket strong --if-revision {positions['revision']}", exit_code)
    box.expect("rows", f"range key --page={positions['range_page']}", "b 2 c 1")
    if box.has_index():
        box.expect("indexed", f"find size --keys-only --page={positions['find_page']}", "20 100")
    page = positions["keys_page"]
    rest = box.json(f"keys --bucket strong --page={page['next']}")["keys"]
    assert page["keys"] + rest == box.json("keys --bucket strong")["keys"], rest
    box.expect("logs", f"log read key --after {positions['log_offset']}", r"\d+ two")
    box.expect("rows", "changes --cursor feed.cursor", "del key d")
    assert box.lock_token() > positions["fencing_token"]

    url = (box.testnet / "http/url").read_text().strip() + "/v1/buckets/lww/keys/key"
    request = urllib.request.Request(url, None, {"Authorization": f"Bearer {positions['api_token']}"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
        assert response.read() == b"second"


def check_backups(box):
    unpack(box, "backups.tar.gz")
    for name in ["full", "incremental"]:
        box.run(f"cluster backup backups/{name} --verify")
    box.run("cluster restore backups/incremental")
    box.run("testnet up --allow-faults")
    box.run("repair run --accept-loss")
    for read in READS + [INDEXED_READ] * box.has_index():
        box.expect(*read)
    box.run("cluster restore backups/full --bucket lww --as earlier")
    box.expect("earlier", "get key --raw", "first")


def check_exports(box):
    box.run("testnet up --nodes 1 --replicas 1 --partitions 16 --base-port 17601 --allow-faults")
    for name in EXPORTED:
        box.run(f"bucket create {name} {BUCKETS[name]} --timeout 20s")
    export = (box.dir / "exports/lww.jsonl").read_text()
    (box.dir / "later.jsonl").write_text(export.replace("atoll.export/v1", "atoll.export/v99"))
    assert "atoll.export/v" in box.run("import later.jsonl", exit_code=2)
    box.expect("lww", "keys", "")
    for name in EXPORTED:
        box.run(f"import exports/{name}.jsonl")
    for read in READS:
        if read[0] in EXPORTED:
            box.expect(*read)
    if box.has_index():
        assert "size=/color,/size:number" in box.run("import exports/indexed.jsonl", exit_code=2)
        box.run(INDEXED)
        box.run("import exports/indexed.jsonl")
        box.expect(*INDEXED_READ)


def main():
    if len(sys.argv) != 3 or sys.argv[1] not in ["check", "write"]:
        sys.exit(__doc__)
    program = Path(sys.argv[2]).resolve(strict=True)
    if sys.argv[1] == "write":
        with sandbox(program) as box:
            return write(box)
    fixtures = sorted(path for path in FIXTURES.iterdir() if path.is_dir())
    assert fixtures, f"there are no fixtures in {FIXTURES}"
    for fixture in fixtures:
        for check in [check_data_directories, check_exports, check_backups]:
            with sandbox(program, fixture) as box:
                check(box)
            print(f"{fixture.name}: {check.__name__} passed", flush=True)


if __name__ == "__main__":
    main()
