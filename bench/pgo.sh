#!/bin/sh
# Builds atolld, atoll and atoll-tools in target/pgo with profile-guided optimization: it builds
# instrumented executables, runs bench/train.sh on them, and builds again with the recorded profile.
# It needs `rustup component add llvm-tools` and redis-benchmark. Arguments are passed to
# `cargo build`. TARGET selects another target that runs on this machine, such as a musl target.
set -eu

die() {
    echo "error: $*" >&2
    exit 2
}

root=$(CDPATH='' cd -- "$(dirname -- "$(realpath -- "$0")")/.." && pwd)
host=$(rustc -vV | sed -n 's/^host: //p')
profdata=$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata
[ -x "$profdata" ] || die "llvm-profdata was not found; run \`rustup component add llvm-tools\`"
command -v redis-benchmark >/dev/null || die "redis-benchmark was not found; install redis-tools"
target=${TARGET:-$host}
built=$root/target/$target/dist
profiles=$root/target/pgo/profiles

# With an explicit target, the flag does not apply to build scripts and macros.
build_with_flag() {
    flag=$1
    shift
    separator=$(printf '\037')
    CARGO_ENCODED_RUSTFLAGS=$(printf '%s' "${RUSTFLAGS:+$RUSTFLAGS }" | tr -s ' ' "$separator")$flag \
        cargo build --profile dist --target "$target" \
        --manifest-path "$root/Cargo.toml" --target-dir "$root/target" "$@"
}

# The compiler inserts its counters before link-time optimization (LTO), so this build needs none.
# Disabling LTO in the Cargo profile would change the symbol names that identify the counters.
(
    RUSTFLAGS="${RUSTFLAGS:+$RUSTFLAGS }-Clto=off -Clinker-plugin-lto=no"
    build_with_flag "-Cprofile-generate=$profiles" "$@"
)
rm -rf "$profiles"
"$root/bench/train.sh" "$built/atoll"
profile=$profiles/merged.profdata
"$profdata" merge --output "$profile" "$profiles"/*.profraw
build_with_flag "-Cprofile-use=$profile" "$@"
install -m 755 "$built/atolld" "$built/atoll" "$built/atoll-tools" "$root/target/pgo"
echo "wrote the executables to $root/target/pgo"
