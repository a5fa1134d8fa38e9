# The functions that the scenarios share; see README.md. This file is sourced, not run.
set -eu

name=$(basename -- "$0" .sh)
short=no step=no keep=no
for option do
    case $option in
        --short) short=yes ;;
        --step) step=yes ;;
        --keep) keep=yes ;;
        *)
            cat <<END
Usage: $0 [--step] [--keep] [--short]
  --step   wait for Enter before each step
  --keep   leave the testnet running for inspection
  --short  run a shortened version, for automated tests
END
            [ "$option" = --help ] && exit 0 || exit 2
            ;;
    esac
done

bold='' dim='' green='' red='' plain=''
if [ -t 1 ] && [ -z "${NO_COLOR:-}" ]; then
    escape=$(printf '\033')
    bold="${escape}[1m" dim="${escape}[2m" green="${escape}[1;32m"
    red="${escape}[1;31m" plain="${escape}[0m"
fi

# Narration

# Prints the text $2 wrapped, with $1 before its first line.
paragraph() {
    printf '%s\n' "$(printf %s "$2" | tr -s ' \n' ' ')" | fold -s -w 92 |
        awk -v prefix="$1" '{ sub(/ $/, ""); print prefix $0; prefix = "   " }'
}

# Prints the title and the introduction.
title() {
    printf '\n%s%s: %s%s\n\n' "$bold" "$name" "$1" "$plain"
    paragraph '   ' "$2"
}

# Begins a step.
say() {
    if [ "$step" = yes ]; then
        printf '\n   %sPress Enter to continue%s' "$dim" "$plain"
        read -r _ || step=no
    fi
    steps=$((steps + 1))
    echo
    paragraph "$bold$steps.$plain " "$1"
}

# States what the previous command has shown. It is reached only if the expectations were met.
claim() { paragraph "   ${green}✓$plain " "$1"; }

note() { paragraph '   note: ' "$1"; }

# Succeeds unless --short was given.
is_long() { [ "$short" = no ]; }

# Commands

# Exits unless the program $1 is installed. $2 says how to get it.
require() {
    command -v "$1" >/dev/null 2>&1 && return
    printf '%s\n' "error: $name needs $1, which was not found" "  hint: $2" >&2
    exit 2
}

# Starts the testnet, with these options of `atoll testnet up`, in a temporary directory.
up() {
    work=$(mktemp -d "${TMPDIR:-/tmp}/atoll-$name.XXXXXX")
    trap cleanup EXIT
    trap 'exit 130' INT TERM HUP PIPE
    cd "$work"
    work=$PWD
    export ATOLL_HOME="$work/home"
    echo
    expect --show 'is up'
    run atoll testnet up --base-port "${BASE_PORT:-7901}" "$@"
    note "to use this testnet in another terminal, run:"
    echo "     export ATOLL_HOME=$(quote "$ATOLL_HOME")"
}

# Sets the expectations for the next `run`, `stop` or `await`. Without them, the command must exit
# with 0, or with 130 if it is stopped.
#
#   --exit 6,7              the accepted exit codes
#   --equals TEXT           the standard output
#   --contains TEXT         a part of the standard output or the standard error
#   --excludes TEXT         the opposite
#   --field PATH OP VALUE   `test` succeeds for each JSON value at PATH, and there is at least one
#   --count PATH N          the number of JSON values at PATH
#   --within SECONDS        repeat the command until the expectations are met
#   --show REGEX            print only the matching lines of the output
expect() { expectations=$(quote "$@"); }

# Prints a command, runs it, prints its output and checks the expectations.
run() {
    printf '   %s$ %s%s\n' "$bold" "$(quote "$@")" "$plain"
    started=$(date +%s)
    until
        spawn command "$@"
        collect command
        meets_expectations 0 || [ $(($(date +%s) - started)) -ge "$within" ]
    do
        sleep 0.2
    done
    # JSON is for the script, which prints the values that it uses.
    case " $* " in *' -o json '*) show=${show:-'^$'} ;; esac
    conclude
}

# Starts a command in the background under the name $1.
start() {
    printf '   %s$ %s &%s\n' "$bold" "$(shift && quote "$@")" "$plain"
    spawn "$@"
}

# Sends SIGINT to a background command, which must still be running, and checks the expectations.
stop() {
    printf '   %s(stopping %s)%s\n' "$dim" "$1" "$plain"
    was_running=yes
    kill -INT "$(cat "$1.pid")" 2>/dev/null || was_running=no
    collect "$1"
    meets_expectations 130 || true
    [ "$was_running" = yes ] || problem="$1 exited before the scenario stopped it"
    conclude
}

# Waits for a background command to exit, and checks the expectations.
await() {
    printf '   %s(waiting for %s)%s\n' "$dim" "$1" "$plain"
    collect "$1"
    meets_expectations 0 || true
    conclude
}

# Prints the values at a path in the JSON output of the last command, such as `owners.0` or
# `nodes.*.hints`. An array element whose first field is "node" or "key" goes by the value of that
# field, as in `nodes.n3.hints`. Fails if there is no such value.
field() {
    json_values "$1" | grep . || { echo "error: the JSON output has no $1" >&2 && exit 1; }
}

# Internals

# Implements `field`. It relies on the layout in which `atoll` prints JSON, so that the scenarios
# need no jq.
json_values() {
    awk -v wanted="$1" '
        BEGIN { length_wanted = split(wanted, want, ".") }
        { sub(/^ +/, ""); sub(/,$/, "") }
        /^[]}]$/ { depth--; next }
        {
            value = $0
            if (is_array[depth]) path[depth] = count[depth]
            else if (match($0, /^"[^"]*": /)) {
                path[depth] = substr($0, 2, RLENGTH - 4)
                value = substr($0, RLENGTH + 1)
            }
            count[depth]++
        }
        value == "{" || value == "[" { is_array[++depth] = (value == "["); count[depth] = 0; next }
        { gsub(/^"|"$/, "", value) }
        count[depth] == 1 && is_array[depth - 1] && path[depth] ~ /^(node|key)$/ {
            path[depth - 1] = value
        }
        depth == length_wanted {
            for (i = 1; i <= depth; i++) if (want[i] != "*" && want[i] != path[i]) next
            print value
        }' "$last.out"
}

# Prints the arguments as they would be typed.
quote() {
    separator=''
    for word do
        case $word in
            '' | *[!A-Za-z0-9_./:=,@%+-]*)
                word="'$(printf '%s\n' "$word" | sed "s/'/'\\\\''/g")'"
                ;;
        esac
        printf %s "$separator$word"
        separator=' '
    done
}

spawn() {
    job=$1
    shift
    "$@" </dev/null >"$job.out" 2>"$job.err" &
    echo $! >"$job.pid"
}

# Waits up to $2 seconds for the process $1 to exit, and kills it otherwise.
wait_or_kill() {
    polls=$(($2 * 10))
    while kill -0 "$1" 2>/dev/null; do
        [ $((polls -= 1)) -gt 0 ] || { kill -KILL "$1" 2>/dev/null || true; break; }
        sleep 0.1
    done
}

# Waits for the command named $1, for at most three minutes, and makes it the last command.
collect() {
    last=$1 pid=$(cat "$1.pid") status=0
    wait_or_kill "$pid" 180
    wait "$pid" || status=$?
    rm "$1.pid"
}

# Checks the last command. $1 are the default exit codes. Sets $problem, $within and $show.
meets_expectations() {
    codes=$1 problem='' within=0 show=''
    eval "set -- $expectations"
    while [ $# -gt 0 ]; do
        case $1 in
            --exit) codes=$2 ;;
            --within) within=$2 ;;
            --show) show=$2 ;;
            --equals)
                actual=$(cat "$last.out")
                [ "$actual" = "$2" ] || problem="the output is '$actual', expected '$2'"
                ;;
            --contains) has_printed "$2" || problem="the output does not contain '$2'" ;;
            --excludes) ! has_printed "$2" || problem="the output unexpectedly contains '$2'" ;;
            --count)
                actual=$(json_values "$2" | grep -c '' || true)
                [ "$actual" = "$3" ] || problem="there are $actual values at $2, expected $3"
                shift
                ;;
            --field)
                json_values "$2" >values
                [ -s values ] || problem="the JSON output has no $2"
                while read -r actual; do
                    test "$actual" "$3" "$4" || problem="$2 is $actual, expected $3 $4"
                done <values
                shift 2
                ;;
            *) echo "error: unknown expectation $1" >&2 && exit 2 ;;
        esac
        shift 2
    done
    case ",$codes," in *",$status,"*) ;; *) problem="exit code $status, expected $codes" ;; esac
    [ -z "$problem" ]
}

has_printed() { grep -qF -e "$1" "$last.out" "$last.err"; }

# Prints the output of the last command, and ends the scenario if it did not meet the expectations.
conclude() {
    expectations=''
    [ -z "$problem" ] || show=''
    grep -hE -e "${show:-.}" "$last.out" "$last.err" | awk '
        NF && ++lines <= 40 { print "     " $0 }
        END { if (lines > 40) print "     ... and " lines - 40 " more lines" }'
    [ -n "$problem" ] || return 0
    paragraph "   ${red}✗$plain " "$problem"
    # 11 is the exit code of `atoll testnet check` for a violated guarantee.
    [ "$status" = 11 ] && exit 11 || exit 1
}

# Ends the background commands and removes the testnet, however the scenario ends.
cleanup() {
    outcome=$?
    trap '' INT TERM HUP PIPE
    set +e
    pids=$(cat "$work"/*.pid 2>/dev/null)
    for pid in $pids; do kill "$pid" && kill -CONT "$pid"; done 2>/dev/null
    for pid in $pids; do wait_or_kill "$pid" 15; done 2>/dev/null
    if [ "$keep" = no ]; then
        atoll testnet logs >"$work/nodes.log" 2>&1
        atoll testnet down --all --remove >"$work/down.log" 2>&1 || cat "$work/down.log" >&2
    fi
    case $outcome in
        0) printf '\n%s%s passed%s\n' "$green" "$name" "$plain" ;;
        130) printf '\n%s was interrupted\n' "$name" ;;
        *) printf '\n%s%s failed%s; its files are in %s\n' "$red" "$name" "$plain" "$work" ;;
    esac
    if [ "$keep" = yes ]; then
        echo "the testnet is still running; to remove it:"
        echo "  ATOLL_HOME=$(quote "$ATOLL_HOME") atoll testnet down --remove"
    elif [ "$outcome" = 0 ] || [ "$outcome" = 130 ]; then
        rm -rf "$work"
    fi
    exit "$outcome"
}

steps=0 expectations=''

# Use $ATOLL, else the build of this repository, else the installed `atoll`.
atoll=${ATOLL:-$(dirname -- "$0")/../../target/release/atoll}
if [ -x "$atoll" ]; then
    PATH=$(CDPATH='' cd -- "$(dirname -- "$atoll")" && pwd):$PATH
elif [ -n "${ATOLL:-}" ]; then
    echo "error: ATOLL must be the path of the atoll executable, but is $ATOLL" >&2
    exit 2
fi
require atoll "build it with cargo build --release, or set ATOLL to its path"
require awk "install it with the system's package manager"

# The user's settings could direct the commands at another cluster or change their output.
for variable in $(env | sed -n 's/^\(ATOLL_[A-Z0-9_]*\)=.*/\1/p'); do
    case $variable in ATOLL_LOG | ATOLL_THREADS) ;; *) unset "$variable" ;; esac
done
unset CLICOLOR_FORCE
