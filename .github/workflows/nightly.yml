name: Nightly # see docs/internals/releases.md

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests/released runs released versions from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: mamba-org/setup-micromamba@v2 # the scripts in .ci install Redis 8 and other tools with it
      - name: Allow the user namespaces in which the fault tests and the tests of the systemd units run
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Run the tests as root, which the installations and some tests need
        run: sudo --preserve-env env "PATH=$PATH" make test-nightly PYTHON=python3 # the one from setup-python
