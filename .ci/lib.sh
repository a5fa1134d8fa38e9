# Functions shared by .ci/run, .ci/full and .ci/soak. Sourced from the repository root.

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
