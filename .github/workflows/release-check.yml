name: Release check # see docs/internals/releases.md

on:
  workflow_dispatch:
  workflow_call: # from release.yml

permissions:
  contents: read

jobs:
  release-check:
    runs-on: ubuntu-24.04
    timeout-minutes: 200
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
      - name: Restore the record of this run's previous attempt
        uses: actions/cache/restore@v4
        with:
          path: build/release-check
          key: release-check-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: release-check-${{ github.run_id }}-
      - name: Run the check as root, which the installations and some tests need
        run: sudo --preserve-env env "PATH=$PATH" make release-check PYTHON=python3 # the one from setup-python
        timeout-minutes: 180 # leaves time to save the record
      - name: Save the record, so that a rerun resumes
        if: ${{ !success() }}
        uses: actions/cache/save@v4
        with:
          path: build/release-check
          key: release-check-${{ github.run_id }}-${{ github.run_attempt }}
