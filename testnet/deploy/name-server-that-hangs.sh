#!/bin/bash
# The name server never answers. Nodes whose addresses are known still connect, and stop on request.
. "$(dirname "$0")/address-lib.sh"

host client 10.0.0.100
for i in 1 2; do host "h$i" "10.0.0.$i"; done
on client nft 'add table ip t; add chain ip t in { type filter hook input priority 0; };
    add rule ip t in udp dport 53 drop'
printf 'nameserver 10.0.0.100\noptions timeout:30 attempts:5\n' >resolv.conf
init 10.0.0.1:7400 10.0.0.2:7400 hangs.test:7400
for i in 1 2; do
    spawn "h$i" "c/n$i.log" sh -c 'mount --bind resolv.conf /etc/resolv.conf && exec "$@"' sh \
        atolld run --config "c/n$i/node.toml" --first-start
    node_pid[$i]=$last
done
within 40 ask put key value -w 2 --strict || fail "n1 and n2 do not connect: $(cat out)"
within 20 grep -q 'did not answer' c/n1.log || fail "the timeout is not logged"
kill "${node_pid[1]}"
within 30 eval '! kill -0 "${node_pid[1]}"' || fail "the lookup delays the shutdown"
pass "a hanging lookup affects only its own name"
