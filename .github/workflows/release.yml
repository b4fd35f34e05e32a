name: Release # see docs/internals/releases.md

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

concurrency: release-${{ github.ref }}

defaults:
  run:
    shell: bash # naming it enables pipefail

jobs:
  check:
    uses: ./.github/workflows/release-check.yml

  build:
    runs-on: ubuntu-24.04 # includes Docker and Helm
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - name: Check the versions
        run: |
          .ci/release check "$GITHUB_REF_NAME"
          echo "VERSION=${GITHUB_REF_NAME#v}" >>"$GITHUB_ENV"
      - name: Build the sdist, the wheel from it, and PySyncObj's wheel
        run: |
          python -m pip install 'build>=1.2,<2'
          python -m build
          .ci/pysyncobj python dist
      - name: Build the chart
        run: |
          helm package conf/chart --destination dist
          helm template respkv "dist/respkv-$VERSION.tgz" --set image.repository=respkv | grep -F "respkv:$VERSION"
      - name: Build the image
        run: |
          docker build -f conf/Dockerfile -t "respkv:$VERSION" .
          docker save "respkv:$VERSION" | gzip >"dist/respkv-image-$VERSION-amd64.tar.gz"
      - name: Check that the image serves a SET
        run: |
          docker run --detach --name respkv --pull never -p 127.0.0.1:6379:6379 -e RESPKV_PROTECTED_MODE=no "respkv:$VERSION"
          trap 'docker logs respkv; docker rm --force --volumes respkv' EXIT
          .ci/release smoke 6379
      - uses: actions/upload-artifact@v6
        with:
          name: dist
          path: dist
          if-no-files-found: error
          overwrite: true

  publish: # a separate job, so that no dependency of the build runs with write access
    needs: [check, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          name: dist
          path: dist
      - run: .ci/release publish "$GITHUB_REF_NAME"
        env:
          GH_TOKEN: ${{ github.token }}
