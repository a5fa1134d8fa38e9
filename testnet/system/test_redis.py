#!/usr/bin/env python3
"""Tests the Redis gateway with third-party software.

Compares its replies with those of a real Redis server, then runs redis-py, node-redis, redis-cli
and redis-benchmark against it. Requires Redis 8.4 or later, Python 3.15, Node.js 26 and openssl.
The two libraries are installed in target/redis-clients, in the versions of .ci/redis-libraries.

Usage: .ci/redis PATH-TO-ATOLL [SEED]
"""

import contextlib
import json
import os
import random
import subprocess
import sys
import tempfile
import urllib.parse
from pathlib import Path

lazy import redis  # install_clients provides it

ROOT = Path(__file__).resolve().parent.parent
SOURCES = ROOT / "clients/gateway/compatibility"
CLIENTS = ROOT / "target/redis-clients"

sys.path.append(str(SOURCES))
import scripts
import validation

ATOLL = os.path.realpath(sys.argv[1])
SEED = int(sys.argv[2]) if len(sys.argv) > 2 else 1

# Each lowercase letter in a command template is replaced by a random one of these values.
PLACEHOLDERS = {
    "k": ["a", "b", "c", "d", "e"],
    "m": ["x", "y", "z", ""],
    "v": ["text", "", "7", "-3", "007", "9223372036854775806"],
    "i": ["0", "1", "2", "-1", "-2", "9"],
    "f": ["0", "1", "1.5", "-2", "inf"],
    "b": ["-inf", "+inf", "1", "(1", "(0"],
    "t": ["4000000000", "4100000000", "4200000000"],
    "c": ["NX", "XX", "GT", "LT"],
}
EVENTUAL_COMMANDS = """
    GET k, SET k v, SET k v EXAT t, SET k v KEEPTTL, MGET k k, MSET k v k v, STRLEN k,
    GETRANGE k i i, GETEX k PERSIST, INCR k, INCR k, DECR k, INCRBY k i, DECRBY k i, SADD k m m,
    SADD k m, SREM k m m, SMEMBERS k, SCARD k, SISMEMBER k m, SMISMEMBER k m m, SINTER k k,
    SUNION k k, SDIFF k k, SINTERCARD 2 k k LIMIT 1, HSET k m v m v, HGET k m, HMGET k m m,
    HGETALL k, HDEL k m m, HINCRBY k m i, HEXISTS k m, HKEYS k, HVALS k, HLEN k, HSTRLEN k m,
    ZADD k f m f m, ZADD k f m, ZREM k m, ZSCORE k m, ZRANK k m, ZREVRANK k m, ZCOUNT k b b,
    ZRANGE k i i WITHSCORES, ZREVRANGE k i i, ZRANGE k b b BYSCORE REV LIMIT i i,
    ZREMRANGEBYSCORE k b b, ZREMRANGEBYRANK k i i, DEL k k, DEL k k, UNLINK k, EXISTS k k, TYPE k,
    EXPIREAT k t, EXPIRE k -1, EXPIRETIME k, PERSIST k
"""
STRONG_COMMANDS = EVENTUAL_COMMANDS + """,
    SETNX k v, SET k v NX, SET k v XX GET, MSETNX k v k v, GETSET k v, GETDEL k, APPEND k m,
    HSETNX k m v, ZINCRBY k f m, RENAME k k, EXPIREAT k t c, ZADD k c f m, ZADD k c CH f m f m,
    ZADD k c INCR f m, SETRANGE k i m, SETBIT k i i, BITCOUNT k i i, RENAMENX k k, COPY k k,
    SMOVE k k m, SUNIONSTORE k k k, SINTERSTORE k k k, SDIFFSTORE k k k, ZPOPMIN k, ZPOPMAX k i,
    ZUNIONSTORE k 2 k k, ZINTERSTORE k 2 k k AGGREGATE MAX, ZDIFFSTORE k 2 k k, ZRANGESTORE k k i i
"""
# The collections `set`, `hash`, `zset` and `lex` start with LARGE elements, which is three pages.
LARGE = 2500
LARGE_PLACEHOLDERS = {
    "k": ["set", "hash", "zset", "lex"],
    "m": [f"m{number}" for number in range(0, LARGE + 500, 7)],
    "i": "0 0 1 9 999 1000 1001 2100 9999 -1 -1 -2 -1000 -1001 -9999".split(),
    "f": ["-200", "0", "0.5", "17", "inf"],
    "b": ["-inf", "+inf", "-200", "(-200", "0", "(0.5", "17", "(350"],
    "l": ["-", "+", "[m1", "(m1", "[m2000", "(m7", "[m1" + "x" * 1100],
    "t": PLACEHOLDERS["t"],
}
LARGE_COMMANDS = """
    SADD set m m, SREM set m m, SCARD set, SMISMEMBER set m m, SMEMBERS k, HSET hash m i m i,
    HINCRBY hash m i, HDEL hash m, HMGET hash m m, HLEN hash, HGETALL k, HGET k m, ZADD zset f m,
    ZREM zset m, ZCARD k, ZSCORE k m, ZRANK zset m, ZREVRANK lex m, ZCOUNT zset b b,
    ZRANGE zset i i WITHSCORES, ZREVRANGE zset i i, ZRANGEBYSCORE zset b b LIMIT i i,
    ZREVRANGEBYSCORE zset b b LIMIT 999 3, ZRANGEBYLEX lex l l LIMIT i i, ZREVRANGEBYLEX lex l l,
    ZLEXCOUNT lex l l, ZINTERCARD 2 zset set, EXPIREAT k t, EXPIRETIME k, PERSIST k, TYPE k
"""
LARGE_REMOVALS = """
    ZREMRANGEBYSCORE zset (-200 350, ZRANGE zset 0 -1, ZREMRANGEBYLEX lex [m1 (m2, ZCARD lex,
    ZREMRANGEBYRANK lex 0 -11, ZRANGE lex 0 -1, DEL set, SADD set a, SMEMBERS set, TTL set,
    ZADD zset 1 a, ZRANK zset a, EXPIREAT zset 1, ZADD zset 2 b, ZRANGE zset 0 -1 WITHSCORES,
    SET hash text, GET hash, TTL hash, DEL hash, HLEN hash, DBSIZE, FLUSHDB, DBSIZE
"""
UNORDERED = {"SMEMBERS", "SINTER", "SUNION", "SDIFF", "HGETALL", "HKEYS", "HVALS"}

NODE_SCRIPT = """
const assert = require("assert"), client = require("redis").createClient({url: process.argv[1]});
client.connect().then(async () => {
    const names = Array.from({length: 100}, (_, number) => `node:${number}`), found = [];
    await Promise.all(names.map(name => client.hSet(name, {name})));
    for await (const page of client.scanIterator({MATCH: "node:*"})) found.push(...page);
    assert.deepEqual(found.sort(), names.sort());
    assert.deepEqual(await client.multi().set("node", 1).incr("node").exec(), ["OK", 2]);
    await client.close();
});
"""


def main(cleanup):
    install_clients()
    os.environ["ATOLL_HOME"] = home = cleanup.enter_context(tempfile.TemporaryDirectory())
    for name in ["ATOLL_CLUSTER", "ATOLL_TESTNET"]:
        os.environ.pop(name, None)
    os.chdir(home)
    cleanup.callback(run, ATOLL, "testnet", "down", "--all")
    run(ATOLL, "testnet", "up", "--nodes", "3", "--partitions", "16", "--base-port", "7601")
    token = run(ATOLL, "serve", "token", "create", "ci", "--use", "timeout 30s")

    def start_gateway(*options):
        lines = start(cleanup, ATOLL, "serve", "--redis", "127.0.0.1:0", "-o", "plain", *options)
        return next(lines).strip().replace("://", f"://ci:{token}@")

    url = start_gateway("--databases", "redis,redis-large")
    options = "--port 0 --unixsocket oracle --proto-max-bulk-len 1mb --save".split()
    log = start(cleanup, "redis-server", *options, "")
    assert any("ready to accept" in line.lower() for line in log)
    compare_validation(urllib.parse.urlparse(url))
    for db, templates in enumerate([STRONG_COMMANDS, EVENTUAL_COMMANDS]):
        # `replies` expects the flat arrays of RESP2, whereas redis-py defaults to RESP3.
        gateway = redis.from_url(url, db=db, protocol=2)
        oracle = redis.Redis(unix_socket_path="oracle", db=db, protocol=2)
        compare(gateway, oracle, templates, allow_multi=db == 0)
        compare_large(gateway, oracle)
    check_lock(redis.from_url(url))
    run("node", "-e", NODE_SCRIPT, url)
    run("redis-benchmark", "-u", url, *"-t ping,set,get,incr,sadd,hset -P 16 -c 1 -n 320".split())
    assert run("redis-cli", "-u", url, "GET", "counter:__rand_int__") == "320"

    request = "req -x509 -newkey ed25519 -nodes -subj /CN=localhost -keyout key -out cert"
    run("openssl", *request.split())
    tls_url = start_gateway("--cert", "cert", "--key", "key")
    assert run("redis-cli", "-3", "--cacert", "cert", "-u", tls_url, "PING") == "PONG"
    print("redis passed")


def install_clients() -> None:
    """Installs redis-py for this process, and node-redis for its children."""
    pip = [sys.executable, "-m", "pip", "install", "--upgrade", "--target", CLIENTS / "python"]
    run(*pip, "--constraint", SOURCES / "python/requirements.txt", "redis")
    sys.path.insert(0, str(CLIENTS / "python"))

    versions = json.loads((SOURCES / "javascript/package.json").read_text())["dependencies"]
    npm = ["npm", "install", "--no-audit", "--ignore-scripts", "--prefix", CLIENTS]
    run(*npm, f"redis@{versions['redis']}")
    os.environ["NODE_PATH"] = str(CLIENTS / "node_modules")


def compare_validation(url):
    def gateway():
        return validation.Connection((url.hostname, url.port), url.password)

    def oracle():
        return validation.Connection("oracle")

    for module, subject in [(validation, "valid and invalid commands"), (scripts, "scripts")]:
        count, differences = module.compare(gateway, oracle)
        assert not differences, f"{len(differences)} differences:\n" + "\n".join(differences[:50])
        print(f"{count} replies to {subject} agree")
    assert gateway().call("FLUSHDB") == oracle().call("FLUSHDB")


def compare(gateway, oracle, templates, allow_multi, placeholders=PLACEHOLDERS, pipelines=400):
    """Checks that both servers return the same replies to random pipelines."""
    rng = random.Random(SEED)
    templates = [template.split() for template in templates.split(",")]
    for _ in range(pipelines):
        commands = [
            [rng.choice(placeholders.get(part, [part])) for part in rng.choice(templates)]
            for _ in range(10)
        ]
        compare_pipeline(gateway, oracle, commands, allow_multi and rng.random() < 0.3)


def compare_pipeline(gateway, oracle, commands, multi=False):
    results = zip(commands, replies(gateway, commands, multi), replies(oracle, commands, multi))
    for command, actual, expected in results:
        assert actual == expected, (
            f"seed {SEED}: {command!s:.200} returned {actual!s:.500}, but Redis returned "
            f"{expected!s:.500}; pipeline: {commands!s:.2000}"
        )


def compare_large(gateway, oracle):
    """Compares commands on collections that a `map` database reads in several pages."""
    names = [f"m{number}" for number in range(LARGE)]
    scored = [(number % 1250 - 500, name) for number, name in enumerate(names)]
    fill = [
        ["SADD", "set", *names],
        ["HSET", "hash", *(word for score, name in scored for word in (name, score))],
        ["ZADD", "zset", *(word for pair in scored for word in pair)],
        ["ZADD", "lex", *(word for name in names for word in (0, name))],
    ]
    compare_pipeline(gateway, oracle, [["FLUSHDB"], *fill])
    compare(gateway, oracle, LARGE_COMMANDS, False, LARGE_PLACEHOLDERS, pipelines=40)
    for command, width in [("SSCAN set", 1), ("HSCAN hash", 2), ("ZSCAN zset", 2), ("SCAN", 1)]:
        for options in [[], ["MATCH", "*[1t]", "COUNT", 5000]]:
            actual, expected = (scan(side, command, options, width) for side in (gateway, oracle))
            assert sorted(actual) == sorted(set(expected)), f"seed {SEED}: {command} {options}"
    compare_pipeline(gateway, oracle, validation.parse(LARGE_REMOVALS))
    print(f"replies on collections of {LARGE} elements agree")


def scan(client, command, options, width):
    """Yields the items of all pages, in tuples of `width`."""
    cursor = None
    while cursor != b"0":
        cursor, items = client.execute_command(*command.split(), cursor or 0, *options)
        yield from zip(*[iter(items)] * width)


def replies(client, commands, multi):
    client.response_callbacks.clear()
    pipeline = client.pipeline(transaction=multi)
    for command in commands:
        pipeline.execute_command(*command)
    for command, reply in zip(commands, pipeline.execute(raise_on_error=False)):
        if isinstance(reply, Exception):
            yield f"error: {reply}"
        else:
            yield sorted(reply) if command[0] in UNORDERED else reply


def check_lock(client):
    first, second = client.lock("lock", timeout=1000), client.lock("lock", timeout=1000)
    assert first.acquire(blocking=False) and not second.acquire(blocking=False)
    assert first.extend(5000) and client.ttl("lock") > 1000
    assert first.reacquire() and client.ttl("lock") <= 1000
    first.release()
    assert second.acquire(blocking=False)


def run(*command):
    result = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert result.returncode == 0, f"{command[0]}: {result.stdout}{result.stderr}"
    return result.stdout.strip()


def start(cleanup, *command):
    process = cleanup.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
    cleanup.callback(process.terminate)
    return process.stdout


with contextlib.ExitStack() as stack:
    main(stack)
