# shellcheck shell=bash
# Functions shared by the scripts that consist of steps. Sourced from the repository root.

selected=("$@")
python_version=$(<.python-version)
node_version=26
# The process of each function that runs in the background.
declare -A background_jobs=()

# group NAME: makes the following steps part of a group.
group() {
    current_group=$1
}

# step NAME DESCRIPTION [PREREQUISITE...]: runs the function NAME and prints how long it took. If
# the script has arguments, only the steps and groups that they name are run.
#
# A failure ends the script, unless the script has set `keep_going`. In that case each step runs in
# a subshell, and is left out if one of its prerequisites, which are earlier steps, did not pass.
step() {
    is_selected "$1" || is_selected "${current_group:-$1}" || return 0
    start_results
    printf '\n== %s: %s\n' "$1" "$2"
    current=$1
    started=$SECONDS
    local prerequisite status
    for prerequisite in "${@:3}"; do
        if grep -qE "^$prerequisite .* (FAILED|NOT RUN)" "$results"; then
            record "NOT RUN: $prerequisite did not pass"
            return
        fi
    done
    if [ -z "${keep_going:-}" ]; then
        "$1"
        record ok
        return
    fi
    # As a condition of `if`, the function would continue after a command that fails.
    set +e
    (
        set -e
        "$1"
    )
    status=$?
    set -e
    if [ "$status" = 0 ]; then record ok; else record FAILED; fi
}

is_selected() {
    [ "${#selected[@]}" -eq 0 ] || [[ " ${selected[*]} " = *" $1 "* ]]
}

# start_in_background FUNCTION: runs the steps in a function at the lowest priority, so that they
# use the CPU time during which other steps wait. They must not depend on real time. If the script
# has arguments, the function runs in the foreground instead.
start_in_background() {
    if [ "${#selected[@]}" -gt 0 ]; then
        "$1"
        return
    fi
    start_results
    mkdir -p target
    set -m # The job gets its own process group, which `summary` can end.
    {
        set +m
        chrt --idle --pid 0 "$BASHPID"
        keep_going=1 # so that the summary names a step that fails
        "$1"
    } </dev/null >"target/$1.log" 2>&1 &
    set +m
    background_jobs[$1]=$!
}

# finish_background FUNCTION: waits for the function and prints its output.
finish_background() {
    [ -n "${background_jobs[$1]:-}" ] || return 0
    current=$1
    started=$SECONDS
    wait "${background_jobs[$1]}" || record "FAILED: the job ended before its last step"
    current=
    unset "background_jobs[$1]"
    cat "target/$1.log"
}

# Creates the file that has a line for each finished step, and arranges for the summary.
start_results() {
    [ -z "${results:-}" ] || return 0
    results=$(mktemp)
    trap summary EXIT
}

record() {
    local line
    line=$(printf '%-18s %5d s  %s' "$current" $((SECONDS - started)) "$1")
    echo "$line" >>"$results"
    echo "-- $line"
    current=
}

summary() {
    local status=$? job failures
    [ -z "${current:-}" ] || record FAILED
    for job in "${background_jobs[@]}"; do kill -- "-$job" 2>/dev/null || true; done
    printf '\n== summary\n'
    cat "$results"
    printf '%-18s %5d s\n' total "$SECONDS"
    if failures=$(grep -v ' ok$' "$results"); then
        printf '\n== failures\n%s\n' "$failures"
        [ "$status" != 0 ] || status=1
    fi
    rm "$results"
    exit "$status"
}

for name in "${selected[@]}"; do
    names=$(awk '$1 == "step" || $1 == "group" { if (!seen[$2]++) printf " %s", $2 }' "${script:?}")
    if [[ "$names " != *" $name "* ]]; then
        echo "unknown step $name; the steps and groups are:$names" >&2
        exit 2
    fi
done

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
