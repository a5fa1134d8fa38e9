#!/bin/bash
# Boots systemd on three hosts and follows the systemd section of the deployment guide with the
# units that `atoll cluster init` writes. Each node is then restarted under load.
. "$(dirname "$0")/lib.sh"
. "$REPOSITORY/testnet/deploy/bench-load.sh"
command -v systemd-nspawn >/dev/null || skip "systemd-nspawn is missing"

for i in 1 2 3; do
    host "h$i" "10.0.0.$i"
    echo "10.0.0.$i db$i" >>hosts
done
host app 10.0.0.100
atoll cluster init prod --join db1:7400,db2:7400,db3:7400 --partitions 16 >out 2>&1 ||
    fail "$(cat out)"
export ATOLL_CLUSTER=$T/prod/users/operator/profile.toml

for unit in prod/systemd/*.service; do
    # The threshold is the exposure level times ten.
    systemd-analyze security --offline=true --threshold=20 "$unit" >out || fail "$(tail -1 out)"
done

# inside HOST COMMAND...: runs a command as root in a booted host.
inside() {
    local init
    init=$(ip netns pids "$P-$1" | xargs ps -o pid=,comm= -p | awk '$2 == "systemd" { print $1 }')
    shift
    nsenter --target "$init" --all --wd=/ "$@"
}

machines=()
for i in 1 2 3; do
    mkdir -p "root$i"/{usr,etc/systemd/system}
    ln -s usr/{bin,sbin,lib,lib64} "root$i/"
    cp hosts /usr/lib/os-release "root$i/etc/"
    cp -rp prod "root$i/prod"
    systemd-nspawn --quiet --directory "root$i" --machine "$P-db$i" --hostname "db$i" \
        --register=no --keep-unit --console=pipe --resolv-conf=off \
        --network-namespace-path "/run/netns/$P-h$i" --bind-ro /usr \
        --bind-ro "$T/bin:/usr/local/bin" --boot systemd.firstboot=no systemd.unit=basic.target \
        </dev/null >"boot$i.log" 2>&1 &
    machines+=($!)
    pids+=($!)
    within 60 inside "h$i" systemctl is-active basic.target || skip "systemd did not boot"
    inside "h$i" sh -ec '
        useradd --system --user-group atoll
        install -D -m 640 -g atoll -t /etc/atoll/node /prod/node/*
        echo ATOLL_JOIN=db1:7400,db2:7400,db3:7400 >/etc/atoll/atolld.env
        echo ATOLL_BOOTSTRAP_EXPECT=3 >>/etc/atoll/atolld.env
        install -m 644 /prod/systemd/atolld.service /etc/systemd/system/
        systemctl enable --now --no-block atolld' >out 2>&1 || fail "$(cat out)"
    if [ "$i" = 1 ]; then
        has_status() { inside h1 systemctl show atolld -p StatusText | grep -i wait; }
        within 30 has_status || fail "the first node does not say what it waits for"
        [ "$(inside h1 systemctl is-active atolld)" = activating ] || fail "ready without peers"
    fi
done
journal() { inside "$1" journalctl --no-pager -n 15 -u "$2"; }
for i in 1 2 3; do
    within 90 inside "h$i" systemctl is-active atolld || fail "$(journal "h$i" atolld)"
done

inside h1 sh -ec '
    useradd --system --user-group atoll-gateway
    install -D -m 640 -g atoll-gateway -t /etc/atoll/gateway /prod/users/client/*
    install -m 644 /prod/systemd/atoll-gateway.service /etc/systemd/system/
    timeout 60 systemctl start atoll-gateway' >out 2>&1 || fail "$(journal h1 atoll-gateway)"
on h1 curl -fsS --noproxy '*' http://127.0.0.1:7480/readyz >out 2>&1 || fail "$(cat out)"

# A drop-in makes the timer fire at once instead of at night.
inside h1 sh -ec '
    useradd --system --user-group atoll-backup
    install -D -m 640 -g atoll-backup -t /etc/atoll/backup /prod/users/operator/*
    install -m 644 /prod/systemd/atoll-backup.* /etc/systemd/system/
    mkdir /etc/systemd/system/atoll-backup.timer.d
    printf "[Timer]\nOnActiveSec=1\nAccuracySec=1\n" >/etc/systemd/system/atoll-backup.timer.d/now.conf
    systemctl enable --now atoll-backup.timer' >out 2>&1 || fail "$(cat out)"
has_backup() {
    inside h1 test -f /var/lib/atoll-backup/backup-000001/backup.toml &&
        [ "$(inside h1 systemctl is-active atoll-backup)" = inactive ]
}
within 90 has_backup || fail "$(journal h1 atoll-backup)"

# `systemctl restart` returns when the node reports that it is ready, so nothing else waits here.
start_load app
for i in 1 2 3; do
    inside "h$i" timeout 90 systemctl restart atolld || fail "$(journal "h$i" atolld)"
done
finish_load

inside h2 systemctl kill --signal KILL atolld
was_restarted() {
    [ "$(inside h2 systemctl show atolld -p NRestarts --value)" = 1 ] &&
        inside h2 systemctl is-active atolld
}
within 60 was_restarted || fail "systemd did not restart a killed node"

inside h3 sh -c 'echo ATOLL_ZOEN=a >>/etc/atoll/atolld.env; systemctl restart atolld' 2>/dev/null &&
    fail "an unknown variable was accepted"
names_variable() { journal h3 atolld | grep ATOLL_ZOEN; }
within 10 names_variable || fail "the journal does not name the unknown variable"
inside h3 systemctl is-failed --quiet atolld || fail "systemd restarts a node with invalid settings"

kill "${machines[@]}"
wait "${machines[@]}"
pass "three nodes, a gateway and a backup under systemd; $served requests during restarts, none failed"
