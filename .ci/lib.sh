# Functions shared by the scripts that consist of steps. Sourced from the repository root.

durations=()
selected=("$@")

# step NAME DESCRIPTION: runs the function NAME and prints how long it took. A failure ends the
# script. If the script has arguments, only the steps that they name are run.
step() {
    if [ "${#selected[@]}" -gt 0 ] && [[ " ${selected[*]} " != *" $1 "* ]]; then
        return
    fi
    printf '\n== %s: %s\n' "$1" "$2"
    current=$1
    started=$SECONDS
    "$1"
    record ok
}

record() {
    durations+=("$(printf '%-18s %5d s  %s' "$current" $((SECONDS - started)) "$1")")
    printf -- '-- %s\n' "${durations[-1]}"
    current=
}

summary() {
    local status=$?
    [ -z "${current:-}" ] || record FAILED
    printf '\n== summary\n'
    [ "${#durations[@]}" -eq 0 ] || printf '%s\n' "${durations[@]}"
    printf '%-18s %5d s\n' total "$SECONDS"
    exit "$status"
}

for name in "${selected[@]}"; do
    grep -q "^step $name " "$script" || {
        echo "unknown step $name; the steps are: $(awk '/^step /{printf "%s ", $2}' "$script")" >&2
        exit 2
    }
done
trap summary EXIT

# Installs the given Debian packages if any of them is missing.
install_packages() {
    dpkg -s "$@" >/dev/null 2>&1 && return
    local sudo=
    [ "$(id -u)" = 0 ] || sudo=sudo
    $sudo apt-get update -qq
    $sudo apt-get install -qqy --no-install-recommends "$@" >/dev/null
}

# Installs the programs that the examples in the documentation use.
install_example_tools() {
    type curl jq redis-cli >/dev/null 2>&1 || install_packages curl jq redis-tools
    install_httpx
}

# Makes the dependency of the Python client available to python3.
install_httpx() {
    python3 -c 'import httpx' 2>/dev/null && return
    python3 -c 'import ensurepip' 2>/dev/null || install_packages python3-venv
    python3 -m venv --system-site-packages target/python
    target/python/bin/pip install -q httpx
    PATH="$PWD/target/python/bin:$PATH"
}

# isolate_podman DIRECTORY: makes Podman keep its images and containers in a directory, with
# settings that also work inside a container.
isolate_podman() {
    mkdir -p "$1"
    export CONTAINERS_STORAGE_CONF=$1/storage.conf CONTAINERS_CONF=$1/containers.conf
    # Podman limits the length of the run root.
    printf '[storage]\ndriver = "vfs"\ngraphroot = "%s"\nrunroot = "%s"\n' \
        "$1/graph" "/tmp/atoll-podman-$(cksum <<<"$1" | cut -d' ' -f1)" >"$CONTAINERS_STORAGE_CONF"
    cat >"$CONTAINERS_CONF" <<END
[containers]
default_ulimits = ["nofile=$(ulimit -Hn):$(ulimit -Hn)", "nproc=4096:4096"]
http_proxy = false
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "runc"
END
}
