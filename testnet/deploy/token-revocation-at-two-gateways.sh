#!/bin/bash
# A token is created on one host and works at once at the gateways of two others. It follows the
# grants of its creator. Its revocation ends an open stream and an idle Redis connection, and is
# reported as incomplete while a node is down.
. "$(dirname "$0")/lib.sh"
for i in 1 2 3; do host "h$i" "10.0.0.$i"; done
host admin 10.0.0.100
atoll cluster init c --node 10.0.0.1:7400 --node 10.0.0.2:7400 --node 10.0.0.3:7400 \
    --partitions 8 >init.log 2>&1 || fail "cannot create the cluster"
for i in 1 2 3; do node "h$i" "c/n$i" --first-start; done
n3=$last
as() { on admin atoll --cluster "$T/c/users/$1/profile.toml" "${@:2}" 2>>commands.log; }
within 30 as operator status || fail "the cluster does not start: $(cat out)"
as operator bucket create rooms --kind strong >/dev/null &&
    as operator cluster client-cert c --name ann >/dev/null || fail "cannot prepare the cluster"
for i in 1 2; do
    cp -r c/users/operator "gateway$i"
    spawn "h$i" "gateway$i.log" atoll serve --cluster "gateway$i/profile.toml" \
        --http 127.0.0.1:7480 --redis 127.0.0.1:6379 --databases rooms
done
for i in 1 2; do within 30 grep 'redis://' "gateway$i.log" || fail "gateway $i does not start"; done

curl=(curl -s --noproxy '*' -m 40)
# expect STATUS DESCRIPTION: writes a key with $token through both gateways.
expect() {
    for gateway in h1 h2; do
        status=$(on "$gateway" "${curl[@]}" -H "Authorization: Bearer $token" -X PUT -d value \
            -o /dev/null -w '%{http_code}' http://127.0.0.1:7480/v1/buckets/rooms/keys/a)
        [ "$status" = "$1" ] || { echo "$2: $status instead of $1 on $gateway"; return 1; }
    done
}

token=$(as client serve token create shop --allow manage) || fail "cannot create a token"
result=$(expect 200 "a new token") || fail "$result"
as operator cluster ungrant client write '*' >/dev/null
within 10 expect 403 "a token whose creator has no grant" || fail "$(cat out)"
as operator cluster grant client write rooms >/dev/null
within 10 expect 200 "a token whose creator has a grant again" || fail "$(cat out)"
! as ann serve token list | grep -q shop && ! as ann serve token revoke shop ||
    fail "another user can see or revoke the token"

spawn h1 stream.log "${curl[@]}" -N -H "Authorization: Bearer $token" \
    http://127.0.0.1:7480/v1/buckets/rooms/watch/a
stream=$last
spawn h2 redis.log timeout 40 bash -c \
    'exec 3<>/dev/tcp/127.0.0.1/6379; printf "AUTH %s\r\n" "$0" >&3; exec cat <&3' "$token"
redis=$last
within 20 grep data: stream.log && within 20 grep +OK redis.log || fail "cannot open connections"
as operator serve token revoke shop >/dev/null || fail "cannot revoke the token"
result=$(expect 401 "a revoked token") || fail "$result"
wait "$stream" || fail "the stream did not end"
wait "$redis" && grep -q NOAUTH redis.log || fail "the Redis connection did not end"

token=$(as client serve token create shop) || fail "cannot reuse the name"
result=$(expect 200 "a second token") || fail "$result"
kill -KILL "$n3"
wait "$n3" 2>/dev/null
as client serve token revoke shop -o json >revoke.json
[ $? = 5 ] && tr -d ' \n' <revoke.json | grep -qF '"missing":["n3"]' ||
    fail "the revocation is not reported as incomplete: $(cat revoke.json)"
within 10 expect 401 "a token revoked without n3" || fail "$(cat out)"
node h3 c/n3
within 30 as client serve token revoke shop || fail "n3 does not store the revocation"
pass "created, limited and revoked at two gateways"
