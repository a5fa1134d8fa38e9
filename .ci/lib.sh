# Functions shared by .ci/run, .ci/full and .ci/soak. Sourced from the repository root.

durations=()
selected=("$@")
# The process group of each step that `start_early` has started.
declare -A early=()

is_selected() {
    [ "${#selected[@]}" -eq 0 ] || [[ " ${selected[*]} " == *" $1 "* ]]
}

# start_early NAME: starts the function NAME in the background at the lowest priority, so that it
# uses the CPU time that the following steps leave idle. `step NAME` waits for it.
start_early() {
    is_selected "$1" || return 0
    mkdir -p target
    set -m
    (renice -n 19 -p "$BASHPID" >/dev/null; "$1") >"target/ci-$1.log" 2>&1 </dev/null &
    set +m
    early[$1]=$!
}

# step NAME DESCRIPTION: runs the function NAME and prints how long it took. A failure ends the
# script. If the script has arguments, only the steps that they name are run.
step() {
    is_selected "$1" || return 0
    printf '\n== %s: %s\n' "$1" "$2"
    current=$1
    started=$SECONDS
    if [ -n "${early[$1]:-}" ]; then
        local status=0
        wait "${early[$1]}" || status=$?
        unset "early[$1]"
        cat "target/ci-$1.log"
        [ "$status" -eq 0 ] || exit "$status"
    else
        "$1"
    fi
    record ok
}

record() {
    durations+=("$(printf '%-18s %5d s  %s' "$current" $((SECONDS - started)) "$1")")
    printf -- '-- %s\n' "${durations[-1]}"
    current=
}

summary() {
    local status=$? group
    for group in "${early[@]}"; do kill -- "-$group" 2>/dev/null || true; done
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
}
