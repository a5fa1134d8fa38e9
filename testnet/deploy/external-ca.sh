#!/bin/bash
# A cluster runs without any CA key. Its certificates are chains from another CA, with keys in all
# three formats, mounted as Kubernetes and Compose mount them. One node signs its own certificate
# with an external node issuer, and one joins later with its own certificate.
. "$(dirname "$0")/lib.sh"
. "$REPOSITORY/testnet/deploy/openssl.sh"
for i in 1 2 3; do host "h$i" "10.0.0.$i"; done
atoll cluster init c --node 10.0.0.1:7400 --node 10.0.0.2:7400 --replicas 2 --partitions 8 \
    >init.log 2>&1 || fail "cannot create the cluster"
export ATOLL_CLUSTER=$T/c/users/operator/profile.toml
rm c/ca.key
for dir in c c/n1 c/n2 c/users/operator; do cp root.pem "$dir/ca.pem"; done
new_key c/users/operator/user.key pkcs8
sign_user c/users/operator/user operator operator

new_key c/n1/node.key pkcs1
sign_node c/n1/node n1
chmod 440 c/n1/node.key c/n1/cluster.secret
node h1 c/n1 --first-start

new_key c/n2/node.key sec1
sign issuing c/n2/node "node issuer" \
    "basicConstraints=critical,CA:TRUE nameConstraints=critical,permitted;DNS:node.atoll"
chmod 444 c/n2/node.key c/n2/cluster.secret
on h2 timeout 20 atolld run --config c/n2/node.toml --first-start >refused.log 2>&1
grep -q ATOLL_ALLOW_WORLD_READABLE_SECRETS refused.log || fail "a world-readable key was accepted"
ATOLL_ALLOW_WORLD_READABLE_SECRETS=true node h2 c/n2 --first-start
within 30 on h1 atoll put a b -w 2 || fail "the cluster does not start: $(cat out)"

# mount_secret VERSION: issues a new key and certificate for n3, and swaps them in as kubelet does.
mount_secret() {
    mkdir -p "secret/$1"
    new_key "secret/$1/tls.key" pkcs8
    sign_node "secret/$1/tls" n3
    ln -s "$1" secret/..next
    mv -T secret/..next secret/..data
}
mount_secret v1
ln -s ..data/tls.pem ..data/tls.key secret/
join=(atolld run --join 10.0.0.1:7400 --listen 10.0.0.3:7400 --data n3 --ca root.pem
    --secret c/cluster.secret)
on h3 timeout 20 "${join[@]}" --node n3 --certificate c/n1/node.pem --key c/n1/node.key >join.log 2>&1
grep -q 'node.pem.*n3' join.log || fail "the certificate of another node was accepted"
spawn h3 n3.log "${join[@]}" --certificate secret/tls.pem --key secret/tls.key
within 30 grep "joined the ring" n3.log || fail "n3 does not join"
within 30 on h1 atoll status || fail "n3 is not healthy: $(cat out)"

mount_secret v2
rm -r secret/v1
within 20 grep "certificate renewed" n3.log || fail "n3 does not reload the swapped secret"
within 20 on h1 atoll get a --via n3 || fail "n3 does not serve: $(cat out)"
pass "chains, three key formats, an external issuer, a new node and a swapped secret"
