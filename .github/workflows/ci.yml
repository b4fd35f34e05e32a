name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

env:
  PYTHON: python3 # the one from setup-python; make would prefer the system's

jobs:
  ci:
    name: ${{ matrix.targets }}
    strategy:
      fail-fast: false
      matrix:
        targets: # together, the tests that .ci/run runs without arguments, `lowest` and `test-mutations`
          - lint test-unit test-contract lowest
          - test-scenarios
          - test-sim test-fuzz test-property test-models test-mutations
          - test-compat test-rocksdb
          - test-crash test-released test-integration
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests/released runs released versions from the history
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: mamba-org/setup-micromamba@v2 # .ci/redis installs Redis 8 and Valkey with it
      - name: Install Redis, which .ci/run does only as root
        run: |
          sudo apt-get update
          sudo apt-get install -y --no-install-recommends redis-server redis-tools prometheus-redis-exporter
          sudo systemctl stop redis-server prometheus-redis-exporter
      - name: Allow the user namespaces in which the fault tests and the tests of the systemd units run
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run ${{ matrix.targets }}
      - name: Show the CPU time of each test file
        run: cat build/times.txt

  image-python:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13" # as in conf/Dockerfile
      - run: make test test-quick
