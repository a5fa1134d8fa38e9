# Functions shared by the deployment tests. Each host is a network namespace on a private bridge, so
# the tests need root, iproute2 and nftables, and send no traffic outside the machine.
#
# Usage: ATOLL=target/release/atoll testnet/deploy/NAME.sh
# A test exits with 0 if it passes, 1 if it fails, and 2 if it cannot run on this machine. With
# KEEP=1, its directory and logs are kept.

pass() { echo "passed: $*"; exit 0; }
fail() { echo "FAILED: $*"; exit 1; }
skip() { echo "could not run: $*"; exit 2; }

# The root of the repository.
REPOSITORY=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")
# The test's working directory. The executables are copied into it, because an unprivileged user
# may be unable to read the build directory.
T=$(mktemp -d "${TMPDIR:-/tmp}/atoll-deploy.XXXXXX")
# The prefix of the test's namespaces.
P=at$$
# Processes to stop when the test ends.
pids=()
# Directories outside $T to remove when the test ends.
temporary=()

clean_up() {
    local status=$? namespace
    for namespace in $(ip netns list | grep -o "^$P-[a-z0-9]*"); do
        mapfile -t -O "${#pids[@]}" pids < <(ip netns pids "$namespace")
        ip netns del "$namespace"
    done
    kill -KILL "${pids[@]}" 2>/dev/null
    wait 2>/dev/null
    [ "$status" != 1 ] || find "$T" -name '*.log' -exec tail -v -n 8 {} + | cut -c 1-300
    if [ -n "${KEEP:-}" ]; then echo "kept $T" "${temporary[@]}"; else rm -rf "$T" "${temporary[@]}"; fi
}
trap clean_up EXIT

chmod 755 "$T"
mkdir "$T/bin"
build=$(dirname "$(realpath "${ATOLL:-$REPOSITORY/target/release/atoll}")")
for program in atoll atolld atoll-tools; do
    ln "$build/$program" "$T/bin/" 2>/dev/null || cp "$build/$program" "$T/bin/" ||
        skip "$build/$program is missing"
done
unset ATOLL_CLUSTER ATOLL_TESTNET
export ATOLL_HOME=$T/home ATOLL_THREADS=1 PATH=$T/bin:$PATH NO_COLOR=1
cd "$T" || exit 2

command -v nft >/dev/null && ip netns add "$P-sw" 2>/dev/null ||
    skip "the test needs root, iproute2 and nftables"
ip -n "$P-sw" link add br0 type bridge && ip -n "$P-sw" link set br0 up || skip "no bridge support"

# host NAME ADDRESS: creates a host on the bridge, in a /24.
host() {
    ip netns add "$P-$1"
    ip -n "$P-sw" link add "p$1" type veth peer name eth0 netns "$P-$1"
    ip -n "$P-sw" link set "p$1" master br0 up
    ip -n "$P-$1" addr add "$2/24" dev eth0
    ip -n "$P-$1" link set eth0 up
    ip -n "$P-$1" link set lo up
}

# on HOST COMMAND...: runs a command on a host. If the file $T/hosts exists, the command sees it as
# /etc/hosts; rewrite it in place to change what the names resolve to.
on() { (exec_on "$@"); }

# exec_on HOST COMMAND...: like `on`, but replaces the shell, so that after `exec_on ... &` the
# variable $! is the command's process ID.
exec_on() {
    local host=$1
    shift
    # `ip netns exec` creates a mount namespace, so the mount is private.
    exec ip netns exec "$P-$host" \
        sh -c '[ ! -f "$0" ] || mount --bind "$0" /etc/hosts && exec "$@"' "$T/hosts" "$@"
}

# A command prefix that drops root privileges: on h1 "${UNPRIVILEGED[@]}" atolld run ...
UNPRIVILEGED=(setpriv --reuid 65534 --regid 65534 --clear-groups --no-new-privs)

# spawn HOST LOG COMMAND...: starts a command in the background and stores its process ID in $last.
spawn() {
    local host=$1 log=$2
    shift 2
    exec_on "$host" "$@" >>"$log" 2>&1 &
    last=$!
    pids+=("$last")
}

# node HOST DIRECTORY ARGUMENT...: starts the node of a directory from `atoll cluster init`. Its log
# is DIRECTORY.log.
node() {
    local host=$1 dir=$2
    shift 2
    spawn "$host" "$dir.log" atoll node run --config "$dir/node.toml" "$@"
}

# within SECONDS COMMAND...: repeats a command until it succeeds. Its last output is in $T/out.
within() {
    local deadline=$((SECONDS + $1))
    shift
    until "$@" >"$T/out" 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || return 1
        sleep 0.25
    done
}
