name: Libraries

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

env:
  PYTHON: python3 # the one from setup-python; make would prefer the system's
  CI: "true" # a missing tool is then a failure

jobs:
  libraries:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: mamba-org/setup-micromamba@v2 # .ci/toolchain uses it where the runner's Go, Java or Rust is too old
      - name: Install the packages that make installs only as root
        run: |
          sudo apt-get update
          sudo apt-get install -y --no-install-recommends haproxy ruby-redis ruby-sidekiq php-cli php-redis php-predis
          sudo systemctl stop haproxy
      - run: make libraries
