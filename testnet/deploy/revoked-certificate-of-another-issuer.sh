#!/bin/bash
# Certificates from another CA, with random serial numbers of 16 and 20 bytes, are revoked by user
# name, by serial number, and by the serial number of their intermediate CA.
. "$(dirname "$0")/lib.sh"
. "$REPOSITORY/testnet/deploy/openssl.sh"
host h 10.0.0.1
atoll cluster init c --node 10.0.0.1:7400 --replicas 1 --partitions 8 >init.log 2>&1 ||
    fail "cannot create the cluster"
export ATOLL_CLUSTER=$T/c/users/operator/profile.toml
cat root.pem >>c/n1/ca.pem
node h c/n1 --first-start
within 30 on h atoll cluster grant @everybody write '*' || fail "grant: $(cat out)"

can_write() { on h atoll put "$1" value --cluster "$T/$1/profile.toml" >>put.log 2>&1; }
serial_of() { openssl x509 -in "$1" -noout -serial | cut -d = -f 2; }
# revoke SUBJECT USER: revokes, and checks that the user is refused from then on.
revoke() {
    can_write "$2" || fail "$2 was refused too early"
    on h atoll cluster revoke "$1" >>revoke.log 2>&1 || fail "cannot revoke $1"
    ! can_write "$2" || fail "$2 still writes after $1 was revoked"
}
for user in ann:16 bob:16 cem:20 dan:20; do
    name=${user%:*}
    cp -r c/users/client "$name"
    sign_user "$name/user" "$name" client -set_serial "0x5c$(openssl rand -hex $((${user#*:} - 1)))"
    within 30 can_write "$name" || fail "$name cannot write"
done
revoke ann ann
revoke "$(serial_of bob/user.pem)" bob
revoke "$(serial_of cem/user.pem)" cem
revoke "$(serial_of issuing.pem)" dan
pass "revoked by name, by serial numbers of 16 and 20 bytes, and by intermediate CA"
