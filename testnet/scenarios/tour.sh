#!/bin/sh
# Runs four introductory scenarios. On a terminal it waits for Enter before each step, unless
# --no-pause is given. --short selects the shortened versions.
set -eu

scenarios=$(dirname -- "$0")
step='' short=''
if [ -t 0 ] && [ -t 1 ]; then step=--step; fi
for option do
    case $option in
        --no-pause) step='' ;;
        --short) short=--short ;;
        *) echo "Usage: $0 [--no-pause] [--short]" && [ "$option" = --help ] && exit 0 || exit 2 ;;
    esac
done

# With a trap, the shell waits for the running scenario to clean up.
trap 'exit 130' INT TERM HUP

cat <<'END'
Welcome to Atoll. Each key is stored on three nodes, its owners, and each request specifies how
many of them must respond. This tour demonstrates the trade-offs by injecting faults into real
nodes on this machine. Every line that begins with $ is a command that you can run yourself.
Ctrl-C stops the tour and cleans up.
END

number=0
for scenario in stale-read sloppy-quorum shopping-cart kill-all; do
    number=$((number + 1))
    printf '\nScenario %s of 4\n' "$number"
    if [ -n "$step" ]; then printf 'Press Enter to begin' && read -r _ || step=''; fi
    "$scenarios/$scenario.sh" $step $short
done

cat <<END

The tour is complete. Next steps:
  $scenarios/README.md lists more scenarios: zone outages, wiped disks, clock jumps
  atoll testnet up             start your own testnet
  atoll explain cart -r 1      show how a request would be routed and what it guarantees
END
