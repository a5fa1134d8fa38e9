"""Compares the replies to Lua scripts with those of a real Redis server. test_redis.py calls it."""

import hashlib
import random

# One script per line. Each runs with the keys a and b, which do not exist, and the arguments 7
# and x. The keys are compared afterwards. A line break is written as ~.
SCRIPTS = r"""
return {1, 'a', 2.9, -2.9, true, false, {}, {{1}}, nil, 5}
return {1e-20, 2^53, 1e18, KEYS, ARGV, #KEYS, type, cjson.null}
return
return true, 2
return false
return {ok = 'fine\r\n'}
return {err = 'MINE bad'}
return {{err = 'a'}, {ok = 'b'}, {err = 1}}
return {double = 1.5}
return {{map = {a = 1}}, {set = {a = true}}, {big_number = '123'}}
return setmetatable({}, {__index = function() return 1 end})
return {redis.status_reply('A'), redis.error_reply('a'), redis.error_reply('-A b')}
return {redis.error_reply(1), redis.status_reply(), redis.error_reply('')}
return {redis.call('set', KEYS[1], 1), redis.call('get', KEYS[1]), redis.call('incr', KEYS[1])}
return {redis.call('get', KEYS[1]) == false, redis.call('mget', 'a', 'b'), redis.call('ping').ok}
redis.call('zadd', 'a', 1.5, 'm') return redis.call('zrange', 'a', 0, -1, 'withscores')
redis.setresp(3) redis.call('zadd', 'a', 1.5, 'm') return redis.call('zscore', 'a', 'm').double * 2
redis.setresp(3) redis.call('zadd', 'a', 1, 1) return redis.call('zrange', 'a', 0, 0, 'withscores')
redis.setresp(3) redis.call('hset', 'a', 'f', 1) return redis.call('hgetall', 'a')
redis.setresp(3) redis.call('sadd', 'a', 'm') return redis.call('smembers', 'a')
redis.setresp(3) return {true, false, redis.call('get', 'a') == nil}
local t = {0.1, 1/3, 1e15, 1e17, 1e30, 1e-7, 1e-20, -1/0, 1700000000123.5, 0 * -1} @echo
redis.call('set', 'a', 1, 'px', 1e9) return redis.call('pttl', 'a') > 1e8
redis.call('set', 'a', 1) redis.call('rename', 'a', 'b') return redis.call('del', 'a')
redis.call('set', 'a', 'x')~redis.call('incr', 'a')~redis.call('set', 'b', 1)
redis.call('set', 'a', 'x') return redis.pcall('hget', 'a', 'f')
redis.call('set', 'a', 'x') return {pcall(redis.call, 'incr', 'a')}
return {xpcall(function() redis.call('get') end, function(e) return e.err end)}
return {xpcall(function() return 1, 2 end, error)}
return {pcall(error, {1})}
return redis.call()
return redis.call('nothing')
return redis.call('get', {})
return redis.call('multi')
return redis.call('eval', 'return 1', 0)
return {redis.sha1hex(''), redis.sha1hex(1), redis.replicate_commands(), redis.LOG_WARNING}
return {redis.log(redis.LOG_DEBUG, 'a'), redis.set_repl(redis.REPL_ALL)}
return redis.acl_check_cmd('set', 'a', 1)
return redis.sha1hex()
return redis.setresp(4)
return redis.log(1)
error('a')
error({err = 'MINE a'})
error()
local t~~return t.x
return 1 +
return x
x = 1
function f() end
redis.x = 1
KEYS[3] = 'c' table.remove(ARGV, 1) return {KEYS, ARGV, rawget(_G, 'x') == nil}
#!lua~return redis.call('incr', 'a')
#!lua flags=no-writes,allow-stale~return redis.call('incr', 'a')
#!lua flags=x~return 1
#!lua a=b~return 1
return {loadstring('return KEYS[1]')(), select(2, loadstring('+', 'name'))}
local f = coroutine.wrap(function(a) return coroutine.yield(a + 1) end) return {f(1), f(5)}
return {coroutine.resume(coroutine.create(function() error('a') end))}
return coroutine.wrap(function() return redis.call('incr', 'a') end)()
return {select('#', unpack({1, nil, 3}, 1, 3)), unpack({1, 2, 3}, 2)}
local t = {3, 1, 2} table.sort(t) table.insert(t, 1, 9) table.insert(t, 8) return t
local t = {'a', 'c', 'b'} table.sort(t, function(a, b) return a > b end) return table.concat(t, '-')
local t = {} for i = 1, 7000 do t[i] = 'a' end return redis.call('exists', unpack(t))
math.randomseed(7) return {math.random(1000), math.random(5, 9), tostring(math.random())}
return {string.rep('ab', 3), ('a'):rep(-1), string.format('%5.2f %q', 1, 'a'), ('abc'):sub(-2)}
return {('a.b'):find('.', 1, true)}
return {string.find(12345, 3, -4)}
return string.find()
return {('a b'):gsub('%a', {a = 1})}
return {('a b'):gsub('(%a)()', function(a, at) return at > 2 and a:upper() end)}
return {pcall(string.gsub, 'a', 'a', function() error({1}) end)}
return ('a'):gsub('a', function() return {} end)
return cjson.encode({1, 'a/"\0\127\255\n', true, {}, {a = {1}}, 0.1, 1e15, 2^53, cjson.null})
return {cjson.encode({[1] = 1, [4] = 4}), cjson.encode({[1.5] = 1}), cjson.encode(nil)}
return cjson.encode({1, [20] = 2})
return cjson.encode({a = type})
return cjson.encode({[true] = 1})
return cjson.encode(0/0)
return cjson.decode(' [1e2, "\\u00e9\\ud83d\\ude00\\n\255", [true], null, 0x10, -1.5] ')
return {cjson.decode('{"a": {"b": null}}').a.b == cjson.null, tostring(cjson.decode('1e-20'))}
local t = {'', '{a', '{"a" 1', '[1,]', '[1 2', '1 1', '"a', '"\\x"', '"\\ud800"', '-', 'nul'} @json
return cmsgpack.pack(1, -1, 200, -200, 70000, 2^40, -2^40, 0.5, 0.1, 1/0, true, nil, 'a', type)
return cmsgpack.pack({}, {1, {2}}, {a = 1}, {[2] = 1}, ('a'):rep(40), ('a'):rep(300))
local t = {} t[1] = t return cmsgpack.pack(t)
return {cmsgpack.unpack(cmsgpack.pack({1, -200, 'a', {2^40, -2^40, -7}}, 2.5, ('a'):rep(300)))}
return {cmsgpack.unpack(cmsgpack.pack({a = 'b'})).a, cmsgpack.unpack_one('\1\2\3', 1)}
return {cmsgpack.unpack_limit('\1\2\3', 5, 1)}
return cmsgpack.unpack('\145')
return cmsgpack.unpack('\193')
return {bit.band(7, 12, 5), bit.bor(1, 2), bit.bxor(3, 1), bit.bnot(0), bit.tobit(2^32 + 1.5)}
return {bit.lshift(1, 31), bit.rshift(-1, 36), bit.arshift(-8, 1), bit.rol(-2, 4), bit.ror(1, 1)}
return {bit.bswap(1), bit.tohex(-1), bit.tohex(255, -3), bit.tohex('17', 2)}
return bit.band('a')
return struct.pack('>bHi3I8 <hlfd sc2c0x', -1, 2, -3, 2^40, -5, 6, 0.5, 0.1, 'a', 'bcd', 'ef')
return {struct.unpack('>bHi3<dsBc0', struct.pack('>bHi3<dsBc0', -1, 2, -3, 4, 'a', 2, 'bc'))}
return {struct.size('!4bi8h'), struct.pack('!bi', 1, 2), struct.unpack('B', 'abc', 2)}
return struct.unpack('>I2', 'a')
return struct.pack('y')
"""
MACROS = {
    "~": "\n",
    "@echo": "for i, n in ipairs(t) do t[i] = redis.call('echo', n) end return t",
    "@json": "for i, s in ipairs(t) do t[i] = {pcall(cjson.decode, s)} end return t",
}

# Applies every pattern function to a subject and a pattern.
MATCH = """
local s, p, t = ARGV[1], ARGV[2], {}
local ok = pcall(function() for a, b in s:gmatch(p) do t[#t + 1] = {a, b} end end)
return {{pcall(s.find, s, p)}, {pcall(s.match, s, p, 2)}, {pcall(s.gsub, s, p, '<%1%%%0>')}, ok, t}
"""
PATTERN_PARTS = r"a b . %a %d %S %( [ab] [^a] [a-c1] []] [%d-] * + - ? ( ) () (a*) (.-) ^ $ %1 %b()"
PATTERN_PARTS = PATTERN_PARTS.split() + ["%f[%w]", "[", "%"]


def pipelines():
    for script in SCRIPTS.strip().splitlines():
        for name, text in MACROS.items():
            script = script.replace(name, text)
        yield [["DEL", "a", "b"], ["EVAL", script, "2", "a", "b", "7", "x"], ["MGET", "a", "b"]]

    script = "return redis.call('incr', KEYS[1])"
    digest, invalid = (hashlib.sha1(text.encode()).hexdigest() for text in [script, "+"])
    by_digest = ["EVALSHA", digest, "1", "a"]
    yield [["SCRIPT", "FLUSH"], by_digest, ["EVAL", script, "1", "b"], by_digest]
    yield [["SCRIPT", "FLUSH", "ASYNC"], ["MULTI"], by_digest, ["SCRIPT", "LOAD", script]]
    yield [by_digest, ["EVALSHA", digest.upper(), "1", "a"], ["GET", "a"], ["EXEC"]]
    yield [["SCRIPT", "LOAD", "+"], ["SCRIPT", "EXISTS", digest, invalid, "x"], ["SCRIPT", "KILL"]]
    yield [["EVALSHA_RO", digest, "1", "a"], ["EVAL_RO", "#!lua\nreturn 1", "0"]]
    yield [["EVAL", script, count] for count in ["-1", "1", "x"]] + [["EVALSHA", "x", "0"]]
    yield [["SCRIPT", "LOAD"], ["SCRIPT", "EXISTS"], ["SCRIPT", "FLUSH", "x"]]

    rng = random.Random(1)
    for _ in range(300):
        subject = "".join(rng.choices("aaab1 ()]", k=rng.randrange(10)))
        pattern = "".join(rng.choices(PATTERN_PARTS, k=rng.randrange(5)))
        yield [["EVAL", MATCH, "0", subject, pattern]]


def compare(gateway, oracle):
    """Returns the number of replies and the differences. The arguments open connections."""
    count, differences = 0, []
    for protocol in "23":
        servers = gateway(), oracle()
        for server in servers:
            server.call("HELLO", protocol)
        for commands in pipelines():
            for command, actual, expected in zip(commands, *(s.send(commands) for s in servers)):
                count += 1
                if actual != expected:
                    differences.append(f"RESP{protocol} {command}: {actual}, not {expected}")
    return count, differences
