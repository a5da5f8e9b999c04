#!/bin/sh
# How `cargo xtask check` and `test` compile the workspace's crates (docs/adr/0023-one-process-for-each-test.md).
# Cargo calls it with rustc and its arguments.
rustc=$1
shift
line=" $* "

# One unit of code generation has no duplicates of inlined functions. Without symbols the binary has half the size, and
# tests copy and hash it. Incremental builds keep both their units and their backtraces.
case $line in
*" incremental="*) ;;
*" --crate-type bin "*) set -- "$@" -C codegen-units=1 -C strip=symbols ;;
*) set -- "$@" -C codegen-units=1 ;;
esac

# For libraries, inlining small functions and allocating registers gives much of the speed of level 1 for a fifth of its extra
# time. It needs the single unit. They drop their code for unwinding, which a release lacks too. LLVM's options are not stable,
# so they are tried first.
passes="function(lower-invoke,unreachableblockelim),globaldce,cgscc(inline,function(sroa,early-cse,simplifycfg)),globaldce"
light="-C opt-level=0 -C passes=$passes
    -C llvm-args=-inline-threshold=25 -C llvm-args=-inlinehint-threshold=60 -C llvm-args=-optimize-regalloc"
case ${CARGO_PKG_NAME:-} in
berth-checker | berth-mvcc | berth-replica | berth-sim | berth-store) light= ;; # The simulator repays level 1.
berth-buildkit | berth-compose | berth-registry) light= ;;                      # Tests spend little time in them.
berth-harness) light= ;;                                                        # It cleans up after a failed test.
esac
# shellcheck disable=SC2086 # Several arguments.
case $line in
*" incremental="*) ;;
*" --crate-name berth_"*" --crate-type lib "*)
    "$rustc" - --crate-type lib --emit asm -o - $light </dev/null >/dev/null 2>&1 && set -- "$@" $light
    ;;
esac

# A panic aborts the binary, as in a release. Without code for unwinding, LLVM needs half the time.
case $line in *" --crate-name berth "*" --crate-type bin "*) set -- "$@" -C panic=abort ;; esac

# A crate's unit tests contain all of its code, so clippy lints the crate while it compiles them.
case $line in
*" --test "*)
    # Optimizing the tests of a simulator's crates takes longer than running them.
    set -- "$@" -C opt-level=0
    exec clippy-driver "$rustc" "$@"
    ;;
*" --cfg test "* | *" --crate-name build_script_"*) exec clippy-driver "$rustc" "$@" ;;
*) exec "$rustc" "$@" ;;
esac
