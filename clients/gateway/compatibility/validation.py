"""Compares the gateway's argument validation with that of Redis 8. test_redis.py calls `compare`.

Each example command is varied by replacing, removing, repeating and appending arguments, and runs
on keys of every type. Both servers must return the same reply, including its RESP type, and must
store the same values. The gateway may append a hint to an error message.
"""

import itertools
import math
import re
import socket

# Examples by the type of the key `k`. The key `o` has the same type and other contents.
EXAMPLES = {
    "number": """
        GET k, MGET k o, STRLEN k, GETRANGE k 0 1, GETRANGE k -9 -1, SUBSTR k 1 2, SET k v,
        SET k v EX 900, SET k v NX PX 900000, SET k v XX GET EXAT 4100000000, SET k v PXAT 1,
        SET k v KEEPTTL, SET k v IFEQ 105, SETEX k 900 v, PSETEX k 900000 v, MSET k v o w, GETEX k,
        GETEX k EX 900, GETEX k PXAT 1, GETEX k PERSIST, INCR k, DECR k, INCRBY k 1, DECRBY k 1,
        INCRBYFLOAT k 0.5, SETNX k v, MSETNX k v n w, GETSET k v, GETDEL k, APPEND k v,
        SETRANGE k 1 v, GETBIT k 2, SETBIT k 2 0, BITCOUNT k, BITCOUNT k 0 1, BITCOUNT k -5 -1,
        BITCOUNT k 3 11 BIT, DEL k o, UNLINK k, EXISTS k k, TOUCH k o, TYPE k, EXPIRE k 900,
        EXPIRE o 900 NX, PEXPIRE k 900000 XX, EXPIREAT k 4100000000 GT, PEXPIREAT k 1 LT, TTL k,
        PTTL k, EXPIRETIME k, PEXPIRETIME k, PERSIST k, RENAME k o, RENAME k k, RENAMENX k o,
        RENAMENX k n, RENAMENX k k, COPY k n, COPY k o, COPY k o REPLACE, COPY k k, PING v, ECHO v
    """,
    "set": """
        SADD k a z, SREM k a z, SCARD k, SISMEMBER k a, SMISMEMBER k a z, SRANDMEMBER k 2,
        SSCAN k 0 MATCH a* COUNT 100, SMEMBERS k, SUNION k o, SINTER k o, SINTER n k, SDIFF k o,
        SDIFF n k, SINTERCARD 2 k o LIMIT 1, SPOP k 2, SMOVE k o a, SMOVE o k b, SMOVE k k a,
        SMOVE k n z, SUNIONSTORE k k o, SUNIONSTORE k o, SINTERSTORE o k o, SDIFFSTORE o k k,
        ZUNION 2 k o WITHSCORES, ZDIFF 2 k o WITHSCORES, ZINTERSTORE n 2 k o
    """,
    "hash": """
        HSET k a 1 z 2, HMSET k a 1, HINCRBY k a 1, HINCRBY k b 1, HINCRBYFLOAT k a 0.5,
        HINCRBYFLOAT k b 1, HDEL k a z, HGET k a, HMGET k a z, HGETALL k, HKEYS k, HVALS k, HLEN k,
        HEXISTS k a, HSTRLEN k b, HRANDFIELD k 2 WITHVALUES, HSCAN k 0 MATCH a NOVALUES,
        HSETNX k a 1
    """,
    "zset": """
        ZADD k 1 a 2 z, ZADD k NX 5 a, ZADD k XX CH 5 a, ZADD k GT CH 5 a 0 b, ZADD k INCR 1 d,
        ZADD k LT INCR 1 a, ZADD k NX INCR 1 d, ZADD k NX XX 1 a, ZINCRBY k 1 a, ZREM k a z,
        ZREMRANGEBYRANK k 0 1, ZREMRANGEBYSCORE k 1 (2, ZREMRANGEBYLEX k [a (c, ZCARD k, ZSCORE k b,
        ZMSCORE k a z, ZRANK k b WITHSCORE, ZREVRANK k b, ZCOUNT k 1 2, ZLEXCOUNT k - [b,
        ZRANGE k 0 1, ZRANGE k 0 -1 REV WITHSCORES, ZRANGE k 0 -1 LIMIT 1 -1,
        ZRANGE k 0 9 BYSCORE LIMIT 1 1, ZRANGE k + - BYLEX REV, ZREVRANGE k 0 1 WITHSCORES,
        ZRANGEBYSCORE k 1 inf LIMIT 0 2, ZREVRANGEBYSCORE k inf 1 WITHSCORES,
        ZRANGEBYLEX k - + LIMIT 1 2, ZREVRANGEBYLEX k + (a, ZRANDMEMBER k -2 WITHSCORES, ZSCAN k 0,
        ZPOPMIN k 2, ZPOPMAX k, ZRANGESTORE o k 0 1, ZRANGESTORE o k 2 1 BYSCORE REV,
        ZUNION 2 k o WEIGHTS 2 3 WITHSCORES, ZINTER 2 k o AGGREGATE MIN WITHSCORES, ZDIFF 2 k o,
        ZINTERCARD 2 k o LIMIT 1, ZUNIONSTORE o 2 k o AGGREGATE MAX, ZDIFFSTORE k 2 k o,
        ZINTERSTORE n 2 k o WEIGHTS 1 2
    """,
}
# Examples that use no key or cannot run in a transaction.
CONNECTION_EXAMPLES = """
    SELECT 0, HELLO 3 SETNAME a, CLIENT SETNAME a, CLIENT GETNAME, CLIENT SETINFO LIB-NAME a,
    CLIENT ID, WAIT 0 1, CONFIG GET maxmemory, COMMAND GETKEYS GET k, COMMAND COUNT, TIME,
    COMMAND GETKEYS MSET a v b w, SCAN 0 MATCH none COUNT 1000 TYPE set, KEYS none, DISCARD,
    FLUSHDB now, UNWATCH, EXEC
"""
FIXTURES = """
    SET number1 105, SET number2 text, SADD set1 a b c, SADD set2 b c d e, HSET hash1 a 1 b text,
    HSET hash2 z 1, ZADD zset1 1 a 1.5 b 2 c inf d, ZADD zset2 3 b 0.25 c -inf d 7 e 8 f,
    EXPIREAT number1 4000000000, EXPIREAT set1 4000000000, EXPIREAT hash1 4000000000,
    EXPIREAT zset1 4000000000
"""
VALUES = ["", " 1", "1 "] + """
    0 1 2 -1 -9 +1 -0 01 x 1.5 .5 1. 1e3 1e20 1e-7 0.00001234 123456789.125 1e400 1e-400 0x1.8p1 nan
    inf -inf +Infinity ( (1 [b - + 1048577 8388608 2147483648 9223372036854775 4611686018427387904
    9223372036854775807 9223372036854775808 -9223372036854775808 18446744073709551616
""".split()
FEW_VALUES = ["x", "0", "-1"]
OPTIONS = """
    x, nx, XX, GT, LT, GET, KEEPTTL, PERSIST, EX 800, PX 0, EX, REV, BYSCORE, BYLEX, WITHSCORES,
    LIMIT 0 1, LIMIT 2, COUNT 0, TYPE set, NOVALUES, WEIGHTS 1, REPLACE, BYTE, NX XX, GT LT
"""
# Each input is sent on a new connection, followed by PING.
PROTOCOL_EXAMPLES = [
    b"*0\r\n", b"*-1\r\n", b"*x\r\n", b"*+1\r\n", b"*01\r\n", b"*1 \r\n", b"*\r\n",
    b"*9999999999\r\n", b"*1\r\n:1\r\n", b"*1\r\n*1\r\n", b"*1\r\n$-1\r\n", b"*1\r\n$x\r\n",
    b"*1\r\n$536870913\r\n", b"*1\r\n$0\r\n\r\n", b"\r\n", b" \t\n", b"ping\n", b"$4\r\n",
    b"  ECHO \t a  \r\n", b'ECHO "a b"\r\n', b'ECHO ""\r\n', b'ECHO a"b c"\r\n',
    b'ECHO "\\x41\\xZZ\\n\\a\\q\\""\r\n', b"ECHO 'a\\'\\n\"'\r\n", b'ECHO "a\r\n', b'ECHO "a"b\r\n',
    b"ECHO 'a\r\n", b'ECHO "a\\\r\n', b"ECHO " + b"a" * 60000 + b"\r\n",
    b"MULTI\r\nMULTI\r\nWATCH k\r\nEXEC\r\n", b"MULTI\r\nGET\r\nPING\r\nEXEC\r\n",
    b"MULTI\r\nnone\r\nEXEC\r\n", b"MULTI\r\nSET k v EX x\r\nPING\r\nEXEC\r\n",
    b"MULTI\r\nUNWATCH\r\nCLIENT GETNAME\r\nSELECT 0\r\nEXEC\r\n", b"MULTI\r\nEXEC x\r\nEXEC\r\n",
    b"MULTI\r\nDISCARD\r\nEXEC\r\n", b"MULTI\r\nEXEC\r\n", b"QUIT x\r\n",
]

RANDOM = {"SPOP", "SRANDMEMBER", "HRANDFIELD", "ZRANDMEMBER"}
UNORDERED = {"HKEYS", "HVALS", "SMEMBERS", "SUNION", "SINTER", "SDIFF"}
# Only the type of a successful reply is compared.
SERVER_SPECIFIC = {"HELLO", "TIME", "WAIT", "SCAN", "KEYS", "CLIENT ID", "COMMAND COUNT"}
READ_BY_TYPE = {
    b"string": "GET {}", b"set": "SMEMBERS {}", b"hash": "HGETALL {}",
    b"zset": "ZRANGE {} 0 -1 WITHSCORES", b"none": "EXISTS {}",
}
SCRIPTS_PER_TRANSACTION = 50


def compare(connect_gateway, connect_oracle):
    """Returns the number of commands compared and a list of the differences.

    The arguments create `Connection`s. Database 0 of both servers must be empty, and the oracle's
    database 9 is used as scratch space.
    """
    comparison, scratch = Comparison(connect_gateway(), connect_oracle()), connect_oracle()
    comparison.run(parse(FIXTURES))
    scratch.send([["SELECT", "9"], *parse(FIXTURES)])
    for version, (key_type, examples) in itertools.product("23", EXAMPLES.items()):
        comparison.run([["HELLO", version]])
        for example in parse(examples):
            variants = [(actual_type, example) for actual_type in [*EXAMPLES, "none"]]
            if version == "3":
                variants += [(key_type, command) for command in vary(example, VALUES)]
                for wrong_type in ["set" if key_type == "number" else "number", "none"]:
                    variants += [(wrong_type, command) for command in vary(example, FEW_VALUES)]
            compare_variants(comparison, scratch, key_type, variants)

    for example in parse(CONNECTION_EXAMPLES):
        for command in vary(example, VALUES):
            comparison.run([command])
        comparison.run(parse("HELLO 3, SELECT 0"))

    for text in PROTOCOL_EXAMPLES:
        actual, expected = connect_gateway().send_raw(text), connect_oracle().send_raw(text)
        comparison.check("protocol", [f"{text!r:.80}"], ("*", actual), ("*", expected))
    return comparison.count, comparison.differences


def compare_variants(comparison, scratch, key_type, variants):
    """Runs variants of one command, which are pairs of the type of `k` and the command."""
    name = variants[0][1][0]
    _, [(_, [_, (_, arity), (_, flags), *_])] = scratch.call("COMMAND", "INFO", name)
    arity, scripts = int(arity), []
    for actual_type, command in variants:
        if len(command) < abs(arity) or len(command) > arity > 0:
            comparison.run([command])  # it would abort a transaction
        elif not is_known_difference(command):
            script = parse(f"DEL k o n, COPY {actual_type}1 k, COPY {key_type}2 o") + [command]
            if ("+", b"write") in flags and name not in RANDOM:
                script += reads(scratch, script)
            scripts.append([(f"after {command} on {actual_type}", step) for step in script])
    # one transaction for many scripts saves time, and stops the clocks
    for start in range(0, len(scripts), SCRIPTS_PER_TRANSACTION):
        labels, commands = zip(*itertools.chain(*scripts[start : start + SCRIPTS_PER_TRANSACTION]))
        replies = comparison.gateway.transact(commands), comparison.oracle.transact(commands)
        for case in zip(labels, commands, *replies, strict=True):
            comparison.check(*case)


class Comparison:
    def __init__(self, gateway, oracle):
        self.gateway, self.oracle, self.count, self.differences = gateway, oracle, 0, []

    def run(self, commands):
        for command in itertools.filterfalse(is_known_difference, commands):
            self.check("alone", command, self.gateway.call(*command), self.oracle.call(*command))

    def check(self, label, command, actual, expected):
        self.count += 1
        if not agree(command, actual, expected):
            self.differences.append(
                f"{label}: {command} returned {actual!r:.200} instead of {expected!r:.200}"
            )


def vary(example, values):
    yield example
    for index in range(1, len(example)):
        before, argument, after = example[:index], example[index], example[index + 1 :]
        yield from [before, before + after, before + [argument, argument] + after]
        if argument not in ["k", "o", "n"]:
            is_number_or_bound = re.match(r"[-+(\[0-9]|inf", argument)
            for value in values if is_number_or_bound else ["", "x", argument.lower()]:
                yield before + [value] + after
    for option in parse(OPTIONS) if values is VALUES else [["x"]]:
        yield example + option


def is_known_difference(command):
    name, arguments = command[0], command[1:]
    if name in ["INCRBYFLOAT", "HINCRBYFLOAT"]:
        return bool({"1e400", "1e-400"} & set(arguments))  # these fit in C's long double
    if name == "SET" and "IFEQ" in arguments:
        return arguments[-1].upper() in ["NX", "XX"]  # Redis rejects these only before IFEQ
    if name == "ZUNION":
        return "-0" in arguments  # Redis keeps the sign of zero in some encodings
    if name == "SCAN":
        return any(len(cursor) > 15 for cursor in arguments[:1])  # no gateway issues such a cursor
    if name == "SELECT":
        return arguments in [["1"], ["2"]]  # the number of databases differs
    if name == "WAIT":
        return any(len(argument) > 15 for argument in arguments[1:])  # the gateway does not wait
    return command == ["FLUSHDB"] or command == ["COMMAND"]


def reads(scratch, script):
    """Returns commands that read all keys after the script, unless its last command fails."""
    *_, (tag, _), k, o, n = scratch.transact(script + parse("TYPE k, TYPE o, TYPE n"))
    if tag == "-":
        return []
    keys = zip("kon", [k, o, n])
    return [
        command
        for key, (_, key_type) in keys
        for command in [READ_BY_TYPE[key_type].format(key).split(), ["PEXPIRETIME", key]]
    ]


def agree(command, actual, expected):
    name, (tag, value), (expected_tag, expected_value) = command[0], actual, expected
    if actual == expected or tag != expected_tag:
        return actual == expected
    if tag == "-":
        redis_hint = rb", with args beginning with.*| Try \w+ HELP\."
        return value.startswith(re.sub(redis_hint, b"", expected_value))
    if {name, " ".join(command[:2]).upper()} & SERVER_SPECIFIC:
        return True
    if value is None or expected_value is None:
        return False
    if name in RANDOM:
        return len(value) == len(expected_value)
    if tag == ":" and name in ["TTL", "PTTL", "PEXPIRETIME"]:  # the servers run at different times
        return int(value) > 0 and abs(int(value) - int(expected_value)) < 60_000
    if tag == "$" and name in ["INCRBYFLOAT", "HINCRBYFLOAT", "GET", "HGETALL"]:
        # Redis prints the rounding error of a long double
        is_rounded = re.fullmatch(rb"-?[0-9.]{18,}", expected_value)
        return is_rounded and math.isclose(float(value), float(expected_value), rel_tol=1e-15)
    if tag in "*~%":
        if name in UNORDERED:
            value, expected_value = sorted(value), sorted(expected_value)
        pairs = zip(value, expected_value)
        return len(value) == len(expected_value) and all(agree(command, *pair) for pair in pairs)
    return False


def parse(commands):
    return [command.split() for command in commands.split(",")]


class Connection:
    """A RESP client that returns each reply as a pair of its type tag and its contents."""

    def __init__(self, address, password=None):
        self.socket = socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET)
        self.socket.settimeout(120)
        self.socket.connect(address)
        self.input = self.socket.makefile("rb")
        assert not password or self.call("AUTH", password) == ("+", b"OK")

    def call(self, *command):
        return self.send([command])[0]

    def send(self, commands):
        text = "".join(
            f"*{len(command)}\r\n" + "".join(f"${len(part)}\r\n{part}\r\n" for part in command)
            for command in commands
        )
        self.socket.sendall(text.encode())
        return [self.read() for _ in commands]

    def transact(self, commands):
        tag, replies = self.send([["MULTI"], *commands, ["EXEC"]])[-1]
        assert tag == "*", (replies, commands)
        return replies

    def send_raw(self, text):
        """Returns all replies to the text and to a PING, if the connection stays open for that."""
        self.socket.sendall(text + b"PING\r\nQUIT\r\n")
        with self.socket, self.input:
            return list(iter(self.read, None))

    def read(self):
        line = self.input.readline()
        if not line:
            return None
        tag, text = chr(line[0]), line[1:-2]
        if tag not in "$*~%":
            return tag, text
        if text == b"-1":
            return tag, None
        if tag == "$":
            return tag, self.input.read(int(text) + 2)[:-2]
        items = [self.read() for _ in range(int(text) * (2 if tag == "%" else 1))]
        if tag == "%":  # the order of a map is not specified
            items = [item for pair in sorted(zip(items[::2], items[1::2])) for item in pair]
        return tag, items
