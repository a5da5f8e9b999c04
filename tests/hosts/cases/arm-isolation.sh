#!/bin/sh
# Runs those tests of tests/runtime that depend on the processor: its system calls, its filters and its way into a container.
. ./check.sh

check "the package installs" dpkg -i ./berth_*.deb
export BERTH_TEST_PROBE="$PWD/probe" BERTH_TEST_PROBE_32="$PWD/probe32" BERTH_TEST_SLOWDOWN=10

# A test that skips itself exits with 0 too.
passes() {
    ./isolation --exact "$1" > log 2>&1 && ! grep -q '^skipped:' log && return
    cat log
    return 1
}

tests=$(./isolation --list seccomp:: privileges:: host_visibility:: | sed -n 's/: test$//p')
check "the program has tests" test -n "$tests"
for test in $tests; do
    check "$test" passes "$test"
done
finish
