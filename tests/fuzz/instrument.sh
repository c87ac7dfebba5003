#!/bin/sh
# Wraps rustc for the workspace's crates (RUSTC_WORKSPACE_WRAPPER), and adds libFuzzer's coverage counters to those
# that the targets exercise. All other dependencies are shared with the ordinary build.
case "$CARGO_CRATE_NAME" in
bellwether_backup | bellwether_fuzz | bellwether_image | bellwether_import | bellwether_memory | \
    bellwether_screen | bellwether_statefile | bellwether_tracking | bellwether_types | bellwether_vmm)
    exec "$@" -C opt-level=1 -C passes=sancov-module \
        -C llvm-args=-sanitizer-coverage-level=3 \
        -C llvm-args=-sanitizer-coverage-inline-8bit-counters \
        -C llvm-args=-sanitizer-coverage-pc-table \
        -C llvm-args=-sanitizer-coverage-trace-compares
    ;;
esac
exec "$@"
