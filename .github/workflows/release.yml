# Every step is a command of scripts/package, so that it can be run without GitHub.
name: Release

on:
  push:
    tags: ["v[0-9]*"]
  # A trial, which does everything but publish.
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}

env:
  # The image is REGISTRY/muster, and the chart is REGISTRY/charts/muster.
  REGISTRY: ${{ vars.REGISTRY || format('ghcr.io/{0}', github.repository_owner) }}

jobs:
  check-tag:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - if: github.event_name == 'push'
        run: scripts/package check-tag "$GITHUB_REF_NAME"

  build:
    needs: check-tag
    strategy:
      fail-fast: false
      matrix:
        # Debian 12, as in CI: a binary that is built on a newer system may need its newer glibc.
        include:
          - runner: ubuntu-24.04
            container: rust:1.100-bookworm
            formats: wheel npx tar deb oci python npm crate
          - runner: ubuntu-24.04-arm
            container: rust:1.100-bookworm
            formats: wheel npx tar deb oci
          - runner: macos-15
            formats: wheel npx tar
          - runner: macos-15-intel
            formats: wheel npx tar
    runs-on: ${{ matrix.runner }}
    container: ${{ matrix.container }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      # The checkout belongs to the runner's user, and the packages are made from `git ls-files`.
      - if: matrix.container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update
          apt-get install -y --no-install-recommends debhelper jq python3-venv umoci
      - run: scripts/package ${{ matrix.formats }}
      - uses: actions/upload-artifact@v6
        with:
          name: packages-${{ matrix.runner }}
          path: target/packages
          if-no-files-found: error
          retention-days: 7

  combine:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # Each into a folder of its own, because the npm packages have the same name.
      - uses: actions/download-artifact@v7
        with:
          pattern: packages-*
          path: target/platforms
      - run: scripts/package install-tools >>"$GITHUB_PATH"
      - run: scripts/package combine --registry "$REGISTRY" target/assets target/platforms/*
      - uses: actions/upload-artifact@v6
        with:
          name: assets
          path: target/assets
          if-no-files-found: error
          retention-days: 7

  smoke-test:
    needs: combine
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          name: assets
          path: target/assets
      - run: scripts/package smoke-test target/assets

  # Only this job and the next may write. They run no code of Muster's dependencies.
  push:
    if: github.event_name == 'push'
    needs: smoke-test
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: read
      packages: write
    # Two releases at once could each find that they are the newest, and move `latest`.
    concurrency: push-to-registry
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          name: assets
          path: target/assets
      - run: scripts/package install-tools >>"$GITHUB_PATH"
      - run: scripts/package push "$GITHUB_REF_NAME" target/assets "$REGISTRY"
        env:
          REGISTRY_USERNAME: ${{ vars.REGISTRY_USERNAME || github.actor }}
          # GitHub's token is sent to no other registry.
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD || (startsWith(env.REGISTRY, 'ghcr.io/') && github.token) || '' }}

  # The release is announced only once its image and chart can be pulled.
  publish:
    if: github.event_name == 'push'
    needs: push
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
          name: assets
          path: target/assets
      - run: scripts/package publish "$GITHUB_REF_NAME" target/assets
        env:
          GH_TOKEN: ${{ github.token }}
