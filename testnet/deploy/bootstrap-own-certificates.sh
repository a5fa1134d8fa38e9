#!/usr/bin/env bash
# Hosts with certificates from another CA, and no node issuer, found a cluster through one name with
# several IPv6 addresses. Their IDs come from the certificates.
. "$(dirname "$0")/lib.sh"

command -v openssl >/dev/null || skip "the test needs openssl"
host admin 10.0.0.100
ip -n "$P-admin" addr add fd00::100/64 dev eth0 nodad || skip "no IPv6"
atoll cluster init prod --join cluster.test:7400 >/dev/null || fail "cluster init"
export ATOLL_CLUSTER=$T/prod/users/operator/profile.toml
key=(-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes)
openssl req -x509 "${key[@]}" -subj /CN=external -keyout ca.key -out ca.pem 2>/dev/null
cat ca.pem >>prod/users/operator/ca.pem

start() {
    spawn "h$1" "h$1.log" "${UNPRIVILEGED[@]}" atolld run --credentials "h$1" --data "h$1/data" \
        --listen "[fd00::$1]:7400" --join cluster.test:7400 --bootstrap-expect 2 --partitions 8
}
for id in 7 9 8; do
    host "h$id" "10.0.0.$id"
    ip -n "$P-h$id" addr add "fd00::$id/64" dev eth0 nodad
    mkdir "h$id"
    cat ca.pem prod/ca.pem >"h$id/ca.pem"
    cp prod/cluster.secret "h$id"
    openssl req -x509 "${key[@]}" -subj "/CN=n$id" -CA ca.pem -CAkey ca.key \
        -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=serverAuth,clientAuth \
        -addext "subjectAltName=DNS:node.atoll,DNS:n$id.node.atoll" \
        -keyout "h$id/node.key" -out "h$id/node.pem" 2>/dev/null || skip "the test needs OpenSSL 3"
    chown -R 65534 "h$id"
done
printf 'fd00::7 cluster.test\nfd00::9 cluster.test\n' >hosts

start 9
within 60 grep -q 'waiting for cluster.test:7400 (fd00::7' h9.log || fail "n9 does not wait for n7"
start 7
start 8
within 90 grep -q 'registered as a new member.*node=n8' h8.log || fail "n8 was not registered"
within 90 grep -q 'joined the ring' h8.log || fail "n8 did not join"
grep -q 'founded the cluster.*node=n7' h7.log && grep -q 'founded the cluster.*node=n9' h9.log ||
    fail "the founders do not have the IDs of their certificates"
within 30 on admin atoll put k v || fail "put: $(cat out)"
pass "n7 and n9 founded a cluster, and n8 joined it"
