#!/usr/bin/env python3
"""The contents of the fixtures of a release, and the command that writes them.

Usage: testnet/system/release_fixtures.py PATH-TO-ATOLL

cli/tests/fixtures/README.md describes the files, and test_fixtures.py reads them. The expected
values are stated here, and do not come from any build.
"""

import contextlib
import json
import os
import shutil
import sys
import tarfile
import tempfile
import time
from pathlib import Path

from commands import ROOT, atoll

FIXTURES = ROOT / "cli/tests/fixtures"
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


def incarnations() -> list[int]:
    return [node["incarnation"] for node in atoll.json("status")["nodes"]]


def lock_token() -> int:
    return int(atoll("lock lock --bucket logs -- sh -c 'echo $ATOLL_LOCK_TOKEN'"))


def pack(name: str, archive: Path) -> None:
    def select(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
        if Path(entry.name).name in ["log", "pid", "http"]:
            return None
        return entry.replace(uid=0, gid=0, uname="", gname="", deep=False)

    with tarfile.open(archive, "w:gz") as file:
        file.add(name, filter=select)


def write() -> None:
    fixture = FIXTURES / atoll("--version").split()[1]
    if fixture.exists():
        sys.exit(f"error: {fixture} exists; the fixtures of a release never change")
    atoll("testnet up --nodes 3 --partitions 16 --base-port 17601 --allow-faults")
    for name, options in (BUCKETS | {"dropped": "--kind lww"}).items():
        atoll(f"bucket create {name} {options} --timeout 20s")
    atoll("bucket drop dropped --yes")
    for bucket, command in EARLY_WRITES:
        atoll(f"{command} --bucket {bucket}")
    atoll(INDEXED)
    for command in INDEXED_WRITES:
        atoll(f"{command} --bucket indexed")
    atoll("testnet restart --all")
    atoll.eventually("status")
    atoll("changes --bucket rows --cursor feed.cursor")
    atoll("cluster backup backups/full")
    for bucket, command in LATE_WRITES:
        atoll(f"{command} --bucket {bucket}")
    positions = {
        "context": atoll.json("get siblings --bucket register --session ./session")["context"],
        "revision": atoll.json("get ann --bucket strong")["revision"],
        "range_page": atoll.json("range key --bucket rows --limit 1")["next"],
        "keys_page": atoll.json("keys --bucket strong --limit 1"),
        "find_page": atoll.json("find size --bucket indexed --keys-only --limit 1")["next"],
        "log_offset": int(atoll("log read key --bucket logs -o plain").split()[0]),
        "fencing_token": lock_token(),
        "api_token": atoll("serve token create fixture"),
        "incarnations": incarnations(),
    }
    positions["keys_page"] = {name: positions["keys_page"][name] for name in ["keys", "next"]}
    atoll("cluster backup backups/incremental --incremental backups/full")
    Path("exports").mkdir()
    for name in [*EXPORTED, "indexed"]:
        atoll(f"export exports/{name}.jsonl --bucket {name}")

    atoll("testnet stop n3")
    atoll("put missed by-n3 --timeout 20s")
    atoll("testnet kill n1 n2")
    atoll("testnet down")
    positions["written_at_ms"] = int(time.time() * 1000)

    shutil.copytree("exports", fixture / "exports")
    for name in ["feed.cursor", "session"]:
        shutil.copy(name, fixture)
    (fixture / "positions.json").write_text(json.dumps(positions, indent=2) + "\n")
    pack("home", fixture / "testnet.tar.gz")
    pack("backups", fixture / "backups.tar.gz")
    print(f"wrote {fixture}")


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    executable = Path(sys.argv[1]).resolve(strict=True)
    for name in list(os.environ):
        if name.startswith("ATOLL_"):
            del os.environ[name]
    os.environ["PATH"] = f"{executable.parent}{os.pathsep}{os.environ['PATH']}"
    with tempfile.TemporaryDirectory(prefix="atoll-fixtures-") as work, contextlib.chdir(work):
        os.environ["ATOLL_HOME"] = f"{work}/home"
        os.environ["ATOLL_RECOVERY_DELAY"] = "1s"
        try:
            write()
        finally:
            atoll.attempt("testnet down --all")


if __name__ == "__main__":
    main()
