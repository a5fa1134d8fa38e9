# Functions shared by the scripts that consist of steps. Sourced from the repository root.

durations=()
selected=("$@")
background_steps=()
background_logs=target/background-steps
python_version=$(<.python-version)
node_version=26

# step NAME DESCRIPTION: runs the function NAME and prints how long it took. A failure ends the
# script. If the script has arguments, only the steps that they name are run.
step() {
    if [ "${#selected[@]}" -gt 0 ] && [[ " ${selected[*]} " != *" $1 "* ]]; then
        return
    fi
    printf '\n== %s: %s\n' "$1" "$2"
    current=$1
    started=$SECONDS
    if [[ " ${background_steps[*]} " = *" $1 "* ]]; then wait_for_step "$1"; else "$1"; fi
    record ok
}

# start_in_background NAME...: runs steps in order at the lowest priority, so that they use the CPU
# time during which other steps wait. They must not depend on real time. `step` later waits for
# each and prints its output. This function has no effect if the script has arguments.
start_in_background() {
    [ "${#selected[@]}" -eq 0 ] || return 0
    background_steps=("$@")
    rm -rf "$background_logs"
    mkdir -p "$background_logs"
    # Linux may schedule each session as a group, which has a priority of its own.
    LOGS=$background_logs setsid bash -c '
        echo 19 2>/dev/null >/proc/self/autogroup
        for name; do
            chrt --idle 0 "$0" "$name" >"$LOGS/$name" 2>&1 && touch "$LOGS/$name.passed"
            touch "$LOGS/$name.ended"
        done' "$script" "$@" &
    background_group=$!
}

wait_for_step() {
    while [ ! -e "$background_logs/$1.ended" ] && kill -0 "$background_group"; do sleep 1; done
    cat "$background_logs/$1"
    [ -e "$background_logs/$1.passed" ]
}

record() {
    durations+=("$(printf '%-18s %5d s  %s' "$current" $((SECONDS - started)) "$1")")
    printf -- '-- %s\n' "${durations[-1]}"
    current=
}

summary() {
    local status=$?
    [ -z "${current:-}" ] || record FAILED
    [ -z "${background_group:-}" ] || kill -- "-$background_group" 2>/dev/null || true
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
    # A step in the background may be installing packages too.
    flock /etc/apt $sudo apt-get update -qq
    flock /etc/apt $sudo apt-get install -qqy --no-install-recommends "$@" >/dev/null
}

# require TOOLCHAIN...: makes the required version of each toolchain, or a newer one, the default.
# If the one in PATH is missing or too old, it is installed in target/toolchains.
require() {
    local name
    for name; do
        case $name in
            python) require_version Python "$python_version" python python3 --version ;;
            node) require_version Node.js "$node_version" nodejs node --version ;;
            go) require_version Go 1.27 go-nocgo go version ;;
            java) require_version Java 25 openjdk javac --version ;;
            maven) require_version Maven 3.10 maven mvn --batch-mode --version ;;
            gcc) require_version GCC 16 gxx cc -dumpversion ;;
            *) echo "unknown toolchain $name" >&2 && return 2 ;;
        esac
    done
}

# require_version TITLE VERSION CONDA-PACKAGE COMMAND...: the command prints the version in use.
require_version() {
    local title=$1 version=$2 package=$3
    shift 3
    has_version "$version" "$@" && return
    local prefix=$PWD/target/toolchains/$package-$version
    mkdir -p target/toolchains
    # A step in the background may need the same toolchain.
    if command -v micromamba >/dev/null; then
        flock target/toolchains bash -c '[ -x "$1/bin/$3" ] ||
            micromamba create -qy -p "$1" -c conda-forge "$2" >/dev/null' \
            install "$prefix" "$package=$version" "$1" || true
    fi
    PATH=$prefix/bin:$PATH
    has_version "$version" "$@" && return
    local found="no $1"
    if command -v "$1" >/dev/null; then found=$("$@" 2>&1 | sed -n 1p) || true; fi
    echo "error: $title $version or newer is required, but found: $found" >&2
    echo "  hint: add it to PATH, or install micromamba, which downloads it if conda-forge has it" >&2
    return 1
}

# has_version MINIMUM COMMAND...: succeeds if the first version that the command prints is at least
# MINIMUM.
has_version() {
    local output
    output=$("${@:2}" 2>/dev/null) || return 1
    [[ $output =~ (^|[ a-z])([0-9]+(\.[0-9]+)*) ]] || return 1
    printf '%s\n' "$1" "${BASH_REMATCH[2]}" | sort --version-sort --check=quiet
}

# Installs the programs that the examples in the documentation use.
install_example_tools() {
    type curl jq redis-cli >/dev/null 2>&1 || install_packages curl jq redis-tools
    install_httpx
}

# Makes the dependency of the Python client available to python3.
install_httpx() {
    require python
    python3 -c 'import httpx' 2>/dev/null && return
    local environment=$PWD/target/python-$python_version
    python3 -m venv --system-site-packages "$environment"
    "$environment/bin/pip" install -q httpx
    PATH=$environment/bin:$PATH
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
